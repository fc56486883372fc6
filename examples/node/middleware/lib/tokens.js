// The format of the cookie and the token.

import { createHmac, randomBytes, randomInt, timingSafeEqual } from "node:crypto";

import { Context } from "./context.js";

function signature(secret, payload) {
  return createHmac("sha256", secret).update(`rendezvous-cookie-1:${payload}`).digest("hex");
}

export function signToken(secret, lines) {
  const payload = Buffer.from(lines.join("\n")).toString("base64url");
  return `${payload}.${signature(secret, payload)}`;
}

/** Returns the lines that have not expired. A damaged or foreign value has none. */
export function readToken(secret, value, nowMs) {
  if (value.length > 4096) return [];
  const [, payload, given] = /^([\w-]+)\.([0-9a-f]{64})$/.exec(value) ?? [];
  if (!given || !timingSafeEqual(Buffer.from(given), Buffer.from(signature(secret, payload)))) {
    return [];
  }
  const lines = Buffer.from(payload, "base64url").toString().split("\n");
  return lines.flatMap((text) => {
    const [, expiresS, rest = "", finished] = /^(\d+) (.*?)(;s=1)?$/.exec(text) ?? [];
    const isCut = rest === "cut";
    const context = Context.parse(isCut ? "1;r=cut;m=;b=+" : rest);
    const line = { text, context, expiresS: Number(expiresS), isCut, isFinished: !!finished };
    return context && expiresS * 1000 > nowMs ? [line] : [];
  });
}

// Stamps, which show that a response has overwritten the cookie of a parallel one

function stampsIn(header) {
  return [...header.matchAll(/rendezvous-[a-p]=([0-9a-f]{6})/g)].map((match) => match[1]);
}

function signList(secret, text) {
  const hash = createHmac("sha256", secret).update(`rendezvous-seen-1:${text}`);
  return hash.digest("hex").slice(0, 16);
}

/** Returns when the writes expire that the cookie lacks. 0: it has all. */
export function lostUntilS(secret, header, nowMs) {
  const list = /rendezvous-seen=((\d{1,12})\.(\d{1,12})\.([0-9a-f-]{0,128}))\.([0-9a-f]{16})/;
  const [, text, expiresS, lostS, seen, given] = list.exec(header) ?? [];
  if (!text) return 0;
  const lossEndS = Number(stampsIn(header).every((one) => seen.includes(one)) ? lostS : expiresS);
  if (lossEndS * 1000 <= nowMs) return 0;
  return timingSafeEqual(Buffer.from(given), Buffer.from(signList(secret, text))) ? lossEndS : 0;
}

export function newStamps(secret, header, expiresS) {
  const stamp = randomBytes(3).toString("hex");
  const seen = [stamp, ...new Set(stampsIn(header).slice(-16))];
  const text = `${expiresS}.${lostUntilS(secret, header, Date.now())}.${seen.join("-")}`;
  const stamps = new Set();
  while (stamps.size < 4) stamps.add(`rendezvous-${"abcdefghijklmnop"[randomInt(16)]}=${stamp}`);
  return [`rendezvous-seen=${text}.${signList(secret, text)}`, ...stamps];
}
