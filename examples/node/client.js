// Calls one node, and retries as docs/grpc.md describes.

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
export class Node {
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
        if (!isRetryable(error)) throw error;
        pauseMs = Math.max(pauseMs, requestedPauseMs(error));
        if (Date.now() + pauseMs > deadline) throw error;
        await sleep(pauseMs);
      }
    }
  }

  close() {
    this.#client.close();
  }
}

/** Returns the pause that an overloaded cluster asks for, or 0. */
function requestedPauseMs(error) {
  const [text] = error.metadata.get("rendezvous-detail-retry_after_ms");
  return Number(text) || 0;
}

/** Returns whether the same call may succeed later. */
function isRetryable(error) {
  if (error.metadata === undefined) return false; // a mistake in this program, not a status
  const [answer] = error.metadata.get("rendezvous-retryable");
  if (answer !== undefined) return answer === "true";
  // No node has answered. One that shuts down, for example, ends its newest calls with CANCELLED.
  // The write may have happened, but with the same ids, a retry is safe.
  const { UNAUTHENTICATED, PERMISSION_DENIED, UNIMPLEMENTED } = grpc.status;
  return ![UNAUTHENTICATED, PERMISSION_DENIED, UNIMPLEMENTED].includes(error.code);
}
