// Registers a write in Europe, and waits in the US until the data has arrived there.
//
// Start `rendezvous dev` in another terminal, and then this program.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";

import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const protos = fileURLToPath(new URL("../../proto", import.meta.url));
const { rendezvous } = grpc.loadPackageDefinition(
  protoLoader.loadSync("rendezvous/v1/metadata_service.proto", {
    includeDirs: [protos],
    longs: String, // revisions and identities do not fit into a number
    defaults: true,
  }),
);

const CHANNEL_OPTIONS = {
  // A firewall may forget a connection silently. Without pings, a wait would never notice.
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 5_000,
  // Find a restarted node within a second. The default backoff grows to two minutes.
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 1_000,
};

/** A client of one node. It connects when a call first needs it. */
class Node {
  #client;

  constructor(address) {
    const credentials = grpc.credentials.createInsecure();
    this.#client = new rendezvous.v1.MetadataService(address, credentials, CHANNEL_OPTIONS);
  }

  /** Repeats a call with the same ids until it succeeds, a retry cannot help, or time is up. */
  async call(method, request, timeoutMs = 30_000) {
    const deadline = Date.now() + timeoutMs;
    for (let pauseMs = 100; ; pauseMs = Math.min(2 * pauseMs, 1_000)) {
      try {
        return await new Promise((resolve, reject) => {
          this.#client[method](request, { deadline }, (error, answer) =>
            error ? reject(error) : resolve(answer),
          );
        });
      } catch (error) {
        if (!isRetryable(error) || Date.now() + pauseMs > deadline) throw error;
        await sleep(pauseMs);
      }
    }
  }

  close() {
    this.#client.close();
  }
}

/** Returns whether the same call may succeed later. */
function isRetryable(error) {
  const [answer] = error.metadata?.get("rendezvous-retryable") ?? [];
  if (answer !== undefined) return answer === "true";
  // No node has answered, and the write may have happened. With the same ids, a retry is safe.
  return error.code === grpc.status.UNAVAILABLE;
}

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
