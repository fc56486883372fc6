// Registers a write in Europe, and waits in the US until the data has arrived there.
//
// Start `rendezvous dev` in another terminal, and then this program.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { Node } from "./client.js";

/** Registers a write, and returns the context that travels with the notification. */
async function writePost(eu, branchId) {
  // The ids are chosen here and not by the node, so every attempt registers the same branch.
  const answer = await eu.call("registerBranch", {
    requestId: `request:${randomUUID()}`,
    branch: { branchId, service: "post-storage", regions: ["eu", "us"] },
  });
  // Write the data to the datastore here.
  let context = `1;r=${encodeURIComponent(answer.requestId)};v=${answer.revision}`;
  if (answer.clusterIdentity !== "0") {
    context += `;c=${BigInt(answer.clusterIdentity).toString(16).padStart(16, "0")}`;
  }
  return context;
}

/** Waits until the writes of the notification's request are visible in the US. */
async function readPost(us, notification) {
  const wait = parseContext(notification);
  wait.scope = { services: ["post-storage"], region: "us" };

  let result = await us.call("waitRequest", { ...wait, lookOnce: true });
  console.log("without waiting: visible =", isVisible(result));

  result = await us.call("waitRequest", { ...wait, timeout: { seconds: 10 } });
  console.log("after the wait:  visible =", isVisible(result));
}

/** Returns whether it is safe to read after a wait. A timeout is not an error. */
function isVisible(result) {
  // A mistyped name matches no write, so the wait succeeds without protecting the read.
  if (result.unannounced.length > 0) {
    const { service, region, nearest } = result.unannounced[0];
    throw new Error(`unknown name "${region || service}"; the nearest known name is "${nearest}"`);
  }
  return !result.timedOut;
}

/**
 * Returns the wait for a service that a context asks for. Every field except the zone matters: a
 * wait that ignores one of them may end too early.
 */
function parseContext(text) {
  if (!text.startsWith("1;")) throw new Error(`not a context: ${text}`);
  const fields = new URLSearchParams(text.slice(2).replaceAll(";", "&"));
  return {
    requestId: fields.get("r"),
    minRevision: fields.get("v") ?? "0",
    clusterIdentity: BigInt(`0x${fields.get("c") ?? "0"}`).toString(),
    requiredBranches: fields.get("q")?.split(","), // their registration was not confirmed yet
  };
}

const eu = new Node(process.env.EU_NODE ?? "127.0.0.1:7600");
const us = new Node(process.env.US_NODE ?? "127.0.0.1:7610");
const branchId = `post-${randomUUID()}`;

const notification = await writePost(eu, branchId);
console.log("notification:   ", notification);

// In production, a monitor closes the branch when it sees the data in the US.
const arrival = sleep(1_000).then(() =>
  eu.call("closeBranch", { close: { branchId, region: "us" } }),
);
await Promise.all([arrival, readPost(us, notification)]);
eu.close();
us.close();
