// Chooses the server of each read.

import { setTimeout as sleep } from "node:timers/promises";

import { FREE_MS } from "./budget.js";
import { FIRM, PAGE } from "./callers.js";
import { finish } from "./postgres.js";
import { ignore, now, within } from "./time.js";

const PAUSE_MS = 250; // after a longer time without a read, a request may have heard of a write

/** The checkpoint that no replica reaches. */
const ONLY_PRIMARY = { checkpoint: {} };

/**
 * Chooses the server for each read of one request.
 *
 * A read needs the request's markers, and a *checkpoint*: a position or a row of the primary, which
 * stands for all earlier commits. Reads share a checkpoint until the request may have heard of a
 * later write. If the budget refuses it, the request *gives way*, and needs its caller's records.
 */
export class Reads {
  hasNews = false; // whether it has seen data that its caller's checkpoint may not cover
  #settings;
  #context;
  #kind;
  #need = null; // a promise of `{ checkpoint, takenMs }`, or of `{ records, reason }`
  #isPaid = null; // whether the budget has paid for a fallback, if it was asked
  #newsCount = 0;
  #activeMs = now();
  #deadlineMs; // the end of `waitMs`, which begins when the first read has to wait
  #failedPools = new Set(); // a request pays for each only once

  constructor(settings, context, kind) {
    this.#settings = settings;
    this.#context = context;
    this.#kind = kind;
  }

  /** Makes later reads take a new checkpoint. With `isFirm`, they and all calls never give way. */
  noteNews({ isFirm = false } = {}) {
    this.#need = this.#isPaid = null;
    this.#newsCount += 1;
    this.hasNews ||= isFirm;
    if (isFirm) this.#context.raise(FIRM);
  }

  /** Awaits a new marker, which then saves later reads their checkpoint. */
  async follow(marking) {
    const newsCount = this.#newsCount;
    const marker = await marking;
    this.#activeMs = now();
    const need = { checkpoint: { id: marker.id }, takenMs: now() };
    this.#need = newsCount === this.#newsCount ? need : null;
    return marker;
  }

  async run(work) {
    const { service, replica, count, reasons } = this.#settings;
    if (now() - this.#activeMs > PAUSE_MS || this.#kind.hasAnswered?.()) {
      this.noteNews();
      this.#deadlineMs = undefined;
      this.#failedPools.clear();
    }
    this.#activeMs = now();
    const chosen = await this.#chooseServer();
    // No checkpoint covers a write that has no id and commits later.
    const isVague = this.#context.open && !this.#context.isComplete(service);
    const reason = isVague ? "cannot_know" : chosen.reason;
    const counted = (client) => {
      if (reason) reasons[reason] = (reasons[reason] ?? 0) + 1;
      if (reason) count("read_without_evidence", undefined, reason);
      else if (chosen.isPrimary) count("moved_read");
      return work(client);
    };
    try {
      return await (chosen.client ? finish(chosen.client, counted) : counted(replica));
    } finally {
      this.#activeMs = now();
      if (chosen.isPrimary) {
        this.noteNews({ isFirm: true }); // the request's data must not go back in time
        this.#need = ONLY_PRIMARY;
      }
    }
  }

  /** Whether the request's context or cookie is known to lack writes. */
  get #lacksWrites() {
    const context = this.#context;
    const isCut = context.claims.length > 0 || context.requests.includes("+");
    return isCut || !context.isComplete(this.#settings.service);
  }

  get #priority() {
    return this.#lacksWrites ? FIRM : (this.#context.priority ?? PAGE);
  }

  /** Returns the `client` of an open transaction, and the `reason` if it lacks evidence. */
  async #chooseServer() {
    const { service, replica, database, budget, waitMs } = this.#settings;
    const identity = this.#context.hasOrigins() ? await database.identity() : null;
    for (let pauseMs = 2; ; pauseMs = Math.min(2 * pauseMs, 50)) {
      const pending = (this.#need ??= this.#takeCheckpoint());
      const need = await pending;
      const { checkpoint, takenMs, records = [], reason } = need;
      const ids = [...this.#context.idsOf(service, identity), ...records];
      if (!checkpoint && ids.length === 0) return { reason };
      if (need === ONLY_PRIMARY && this.#mayFallBack()) return this.#fallBack(ids, "no_checkpoint");
      if (need === ONLY_PRIMARY) {
        this.#need = this.#giveWay();
        continue;
      }
      const check = await this.#check(replica, ids, checkpoint);
      if (check?.hasMarkers && check.state === "reached") {
        if (now() <= takenMs + FREE_MS) budget.noteArrival();
        return { client: check.client, reason };
      }
      if (check) finish(check.client, ignore).catch(ignore);
      if (check?.state === "detached") return { reason: "no_checkpoint" };
      if (check?.state === "hidden") {
        if (this.#need === pending) this.#need = null; // the next checkpoint is a row
        continue;
      }

      const hasMarkers = check ? check.hasMarkers : ids.length === 0;
      const mayGiveWay = hasMarkers && this.#priority !== FIRM;
      const endMs = mayGiveWay ? 0 : (this.#deadlineMs ??= now() + waitMs);
      const leftMs = Math.max(endMs, hasMarkers ? takenMs + FREE_MS : 0) - now();
      if (check && leftMs > 0) {
        await sleep(Math.min(pauseMs, leftMs));
      } else if (!hasMarkers || this.#mayFallBack()) {
        return this.#fallBack(ids, check ? "timeout" : "cannot_know");
      } else if (this.#need === pending) {
        this.#need = this.#giveWay();
      }
    }
  }

  #mayFallBack() {
    return this.#priority === FIRM || (this.#isPaid ??= this.#settings.budget.pays(this.#priority));
  }

  /** The primary needs evidence too: it lacks open transactions, and what a failover has lost. */
  async #fallBack(ids, reason) {
    const { primary, database, budget } = this.#settings;
    if (!this.#kind.isMessage && !database.mayAskPrimary()) return { reason };
    const check = await budget.charge(this.#check(primary, ids));
    if (!check) return { reason };
    return { client: check.client, isPrimary: true, reason: check.hasMarkers ? "" : "timeout" };
  }

  async #takeCheckpoint() {
    const { database, budget, fresh } = this.#settings;
    if (fresh === false && !this.#lacksWrites) return {};
    const priority = this.#priority;
    if (priority === PAGE && budget.isDistant()) return { reason: "distant_primary" };
    if (priority !== FIRM && !budget.admits(priority)) return this.#giveWay();
    const checkpoint = await this.#ask(() => database.checkpoint());
    if (checkpoint?.isRefused) return ONLY_PRIMARY;
    if (checkpoint) return { checkpoint, takenMs: now() };
    return priority === FIRM ? { reason: "no_checkpoint" } : this.#giveWay({ isSilent: true });
  }

  async #giveWay({ isSilent = false } = {}) {
    const { database, budget } = this.#settings;
    const { caller } = this.#context;
    // A browser, and a caller with the token, have named their writes themselves.
    if (!caller || this.#priority === PAGE) return { reason: "own_writes" };
    const mayAsk = !isSilent && budget.admitsRecords();
    const records = mayAsk && (await this.#ask(() => database.records(caller)));
    return records ? { records, reason: "own_writes" } : { reason: "no_checkpoint" };
  }

  /** Returns the primary's answer, or null if that would take too long. */
  async #ask(question) {
    const { database, budget } = this.#settings;
    if (!this.#kind.isMessage && !database.mayAskPrimary()) return null;
    const answer = this.#priority === FIRM ? question() : within(budget.limitMs(), question());
    return budget.charge(answer.catch(() => null));
  }

  /** Returns the result of `Database.check`, or null after a failure. */
  async #check(pool, ids, checkpoint) {
    if (this.#failedPools.has(pool)) return null;
    try {
      return await this.#settings.database.check(pool, ids, checkpoint);
    } catch (error) {
      this.#failedPools.add(pool);
      this.#settings.count("failed_look", error);
      return null;
    }
  }
}
