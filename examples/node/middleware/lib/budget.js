// Bounds the price of checkpoints.

import { now } from "./time.js";

/** Lag up to this time is ordinary, and so is such an answer of the primary. */
export const FREE_MS = 100;

/**
 * Bounds what a process pays for the checkpoints that nobody has asked for.
 *
 * In steady trouble, a share of the requests may fall back, and the process may wait for its
 * primary for the same share of the time. Shares bound a fleet of any size, which rates would not.
 * For example, a replica begins to lag. The first 12 requests fall back, the next 48 give way, and
 * from then on every fifth falls back. Each priority leaves a reserve to the higher ones.
 */
export class Budget {
  static SHARE = 0.2;
  static BURST = 12;
  static FULL_MS = 3000; // the time that a rested process may spend at once
  static RESERVES_MS = [2000, 800, 600]; // by priority
  static RECORDS_RESERVE_MS = 400;
  static DISTANT_MS = 30;

  #debt = 0; // the paid requests that the share has not covered yet
  #spentBurst = 0;
  #troubleUntilMs = 0; // until then, a request that could not pay tries no checkpoint either
  #savedMs = Budget.FULL_MS;
  #chargedMs = 0;
  #slowCount = 0;
  #nearUntilMs = 0;
  #measuredMs = 0;

  /** Adds a request's share, and returns whether that request may take a checkpoint. */
  admits(priority) {
    this.#debt = Math.max(this.#debt - Budget.SHARE, 0);
    return this.#hasTime(priority) && (now() >= this.#troubleUntilMs || this.#hasShare(priority));
  }

  admitsRecords() {
    return this.#leftMs(now()) >= Budget.RECORDS_RESERVE_MS;
  }

  /** Returns whether a request whose checkpoint is late may fall back. */
  pays(priority) {
    this.#troubleUntilMs = now() + 3000;
    if (!this.#hasTime(priority) || !this.#hasShare(priority)) return false;
    this.#debt += 1;
    this.#spentBurst = Math.min(this.#spentBurst + 1, Budget.BURST);
    return true;
  }

  /** Notes that a checkpoint has arrived in ordinary time. Only that renews the burst. */
  noteArrival() {
    this.#troubleUntilMs = 0;
    if (this.#debt === 0) this.#spentBurst = Math.max(this.#spentBurst - Budget.SHARE, 0);
  }

  /** Returns how long a request that may give way waits for the primary. */
  limitMs() {
    return FREE_MS + Math.min(this.#leftMs(now()), 1000);
  }

  /** Pays for the time that an answer of the primary takes. Delays that overlap count once. */
  async charge(answering) {
    const freeUntilMs = now() + FREE_MS;
    const answer = await answering;
    const fromMs = Math.max(freeUntilMs, this.#chargedMs);
    if (fromMs < now()) {
      this.#savedMs = Math.max(this.#leftMs(fromMs) - (1 - Budget.SHARE) * (now() - fromMs), 0);
      this.#chargedMs = now();
    }
    return answer;
  }

  noteCheckpoint(tookMs) {
    this.#measuredMs = now();
    this.#slowCount = tookMs < Budget.DISTANT_MS ? 0 : this.#slowCount + 1;
    if (this.#slowCount === 0) this.#nearUntilMs = now() + 600_000; // overload is no distance
  }

  /** Returns whether a checkpoint would cost the round trip that the replica should save. */
  isDistant() {
    return this.#slowCount >= 5 && this.#nearUntilMs <= now() && now() < this.#measuredMs + 60_000;
  }

  #leftMs(atMs) {
    return Math.min(this.#savedMs + Budget.SHARE * (atMs - this.#chargedMs), Budget.FULL_MS);
  }

  #hasTime(priority) {
    return this.#leftMs(now()) >= Budget.RESERVES_MS[priority];
  }

  #hasShare(priority) {
    return this.#spentBurst + 1 <= Budget.BURST || this.#debt < priority + Budget.SHARE / 2;
  }
}
