// Tells browsers from API clients, and orders requests by when they give way.

import { createHmac } from "node:crypto";

// The order in which requests give up their checkpoints. The field `g` has these numbers.
export const [PAGE, READ, WRITE, FIRM] = [0, 1, 2, 3];

export const mayWrite = (method) => !["GET", "HEAD", "OPTIONS"].includes(method?.toUpperCase());

/** Returns whether a browser has made a request, and would have added the site's cookies. */
export function isBrowser(headers) {
  const site = headers["sec-fetch-site"];
  if (!site) return Boolean(headers["upgrade-insecure-requests"]);
  if (headers["sec-fetch-dest"] === "document") return true;
  if (site === "none" && headers["sec-fetch-mode"] !== "cors") return true;
  if (site === "same-origin" && !headers.authorization && !headers["x-api-key"]) return true;
  return site !== "cross-site" && Boolean(headers.cookie);
}

/** Returns the key under which an API client's writes leave records. */
export function callerKey(secret, headers, peer = "") {
  if (!secret) return "0".repeat(16); // a plain hash could reveal a password
  const changesWithCall = /idempoten|[cx]srf|websocket|rendezvous|continuation|page/;
  const names = Object.keys(headers).filter((x) => /key|token/.test(x) && !changesWithCall.test(x));
  const cookies = (headers.cookie ?? "").split(";").map((one) => one.trim());
  const ownCookies = cookies.filter((one) => one && !one.startsWith("rendezvous")).sort();
  const keys = names.length > 0 ? names.sort().map((name) => headers[name]) : ownCookies;
  const fromProxies = ["forwarded", "x-forwarded-for", "x-real-ip"].map((name) => headers[name]);
  const address = [...fromProxies, peer.replace(/^::ffff:(?=\d+\.)/, "")]
    .map((text = "") => text.slice(0, 128).toLowerCase())
    .map((text) => /\d+\.\d+\.\d+\.\d+|[0-9a-f]*:[0-9a-f:]*:[0-9a-f]*/.exec(text)?.[0])
    .find(Boolean);
  const text = `rendezvous-caller-1:${headers.authorization || keys.join("\n") || address || ""}`;
  return createHmac("sha256", secret).update(text).digest("hex").slice(0, 16);
}
