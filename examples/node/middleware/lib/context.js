// The format of the context, and its signature.

import { createHmac, timingSafeEqual } from "node:crypto";
import { unescape } from "node:querystring";

import { FIRM, PAGE, READ } from "./callers.js";
import { TIMED_ID, checksum, prefixOf, verdictOn } from "./markers.js";

const LOST = "a-context-of-this-request-was-lost";
const NO_ROOM = "more-registrations-in-flight-than-a-context-can-carry";
const isId = (text) => /^[\w.:/@-]{1,128}$/.test(text);
const belongsTo = (service, id) => id.slice(0, id.lastIndexOf("-") + 1) === prefixOf(service);
export const split = (text) => (text ? text.split(",") : []);

export class Context {
  /** What `learn` returns for writes that nobody can name. */
  static UNKNOWN = { hasWrites: true, hasUnknown: true, hasNews: true };

  revision = 0n; // v
  cluster = ""; // c
  unacknowledged = new Set(); // q
  markers = new Map(); // m: the origin of each id
  earlier = new Map(); // e
  unnamed = new Set(); // u
  replaced = []; // x
  open = null; // o: null if no marker may be uncommitted
  claims = []; // d
  requests = []; // b
  priority = null; // k and g: null if the context asks for no checkpoint
  caller = ""; // w
  isForOthers = false; // whether that checkpoint stands only for the writes of other users
  others = []; // fields that are only passed on, each as `name=value`

  constructor(request) {
    this.request = request;
  }

  /** Returns null for a damaged text. */
  static parse(text) {
    if (text.length > 2048) return null;
    const [version, ...pairs] = text.split(";");
    const fields = new Map(pairs.map((pair) => /^([^=]*)=(.*)$/.exec(pair)?.slice(1) ?? []));
    const isReadable = version === "1" && /^[ -~]*$/.test(text);
    if (!isReadable || fields.has(undefined) || fields.size < pairs.length) return null;
    const { r = "", v = "0", c = "", q, ...rest } = Object.fromEntries(fields);
    const { m, z = "" } = rest;
    if (Buffer.byteLength(unescape(z)) > 128 || /\p{Cc}/u.test(unescape(z))) return null;
    const context = new Context(unescape(r));
    const branches = split(q).filter(Boolean).map((id) => unescape(id));
    if (![context.request, ...branches].every(isId) || branches.length > 16) return null;
    if (!/^\d+$/.test(v) || BigInt(v) >= 2n ** 63n || !/^([0-9a-f]{16})?$/.test(c)) return null;
    context.revision = BigInt(v);
    context.cluster = c;
    context.unacknowledged = new Set(branches);
    context.others = pairs.filter((pair) => !/^[rvcqmuexodbkgwh]=/.test(pair)); // h: only this text

    if (m !== undefined) context.#parseLineage(rest);
    else if (context.revision > 1n) context.unnamed.add("*");
    const hasGap = ["+", "?"].some((sign) => context.unnamed.has(sign));
    if (hasGap || context.requests.includes("+") || context.unacknowledged.has(LOST)) {
      context.raise(FIRM);
      context.isForOthers = false;
    }
    for (const id of context.unacknowledged) {
      const isPlaceholder = id === NO_ROOM || id.startsWith("rendezvous-summary");
      if (context.markers.has(id) || (isPlaceholder && m !== undefined)) continue;
      context.unnamed.add(TIMED_ID.test(id) && !isPlaceholder ? id.slice(0, -26) : "*");
    }
    return context;
  }

  #parseLineage({ m, e, u, x, o, d, b, k, g = "", w = "" }) {
    const [unnamed, replaced, claims, requests] = [u, x, d, b].map(split);
    const [markers, earlier] = [m, e].map((text) =>
      split(text).flatMap((group) => {
        const [origin, first = "", ...rest] = group.split("!");
        return [first, ...rest].map((id) => [id, origin]);
      }),
    );
    const claimed = claims.filter((one) => one !== "*").map((one) => one.replace(/^!/, ""));
    const ids = [...[...markers, ...earlier].map(([id]) => id), ...split(o), ...claimed];
    ids.push(...requests.filter((one) => !/^[+?]$/.test(one)).flatMap((one) => one.split("!")));
    if ([...ids, ...replaced, ...unnamed.filter((one) => !/^[*+?]$/.test(one))].every(isId)) {
      this.markers = new Map(markers);
      this.earlier = new Map(earlier);
      this.unnamed = new Set(unnamed);
      this.open = o === undefined ? null : split(o);
      this.claims = claims;
      this.requests = requests.filter((one) => one !== "+" || claims.length === 0);
      this.caller = /^[0-9a-f]{16}$/.test(w) ? w : "";
      this.isForOthers = k !== undefined && /^[0-3]$/.test(g);
      if (k !== undefined) this.raise(this.isForOthers ? Number(g) : FIRM);
      this.#drop(replaced);
    } else {
      this.unnamed.add("*");
      this.raise(FIRM);
    }
  }

  toString(ending = "") {
    const claims = this.claims.length > 0 ? ["*"] : [];
    const sign = this.requests.includes("+") ? "+" : "?";
    const shorter = { replaced: [], claims, requests: this.requests.length > 0 ? [sign] : [] };
    const cut = { ...shorter, earlier: new Map(), requests: ["+"], priority: FIRM };
    for (const without of [{}, shorter, cut]) {
      const text = this.with(without).#encode() + ending;
      if (text.length <= 2048) return text;
    }
    // Leaving a marker out would hide a write, so the text says that the writes are unknown.
    return `1;r=${this.request};q=${LOST};m=;u=*;k=1${this.caller && `;w=${this.caller}`}`;
  }

  #encode() {
    const list = (markers) => {
      const groups = new Map();
      for (const [id, origin] of markers) {
        groups.set(origin, `${groups.get(origin) ?? origin}!${id}`);
      }
      return [...groups.values()].join(",");
    };
    let branches = [...this.unacknowledged];
    if (branches.length > 16) branches = [this.unacknowledged.has(LOST) ? LOST : NO_ROOM];
    const optional = {
      v: this.revision || "",
      c: this.cluster,
      q: branches.join(","),
      u: [...this.unnamed].join(","),
      e: list(this.earlier),
      x: this.replaced.join(","),
      d: this.claims.join(","),
      b: this.requests.join(","),
      k: this.priority === null ? "" : "1", // not `m`: the markers may have changed
      g: this.priority === FIRM ? "" : (this.priority ?? ""),
      w: this.caller,
    };
    const fields = Object.entries(optional).filter(([, value]) => value !== "");
    const own = [["r", this.request], ["m", list(this.markers)], ...fields];
    if (this.open) own.push(["o", this.open.join(",")]);
    return ["1", ...own.map((pair) => pair.join("=")), ...this.others].join(";");
  }

  with(fields) {
    return Object.assign(new Context(this.request), this, fields);
  }

  /** Returns what remains of a context that a visitor may have invented. */
  unverified() {
    const inFlight = [...this.unacknowledged];
    const ids = [...this.markers.keys(), ...this.earlier.keys()];
    const unnamed = [...this.unnamed].filter((one) => one !== "?");
    const claims = new Set([
      ...this.claims,
      ...unnamed.map((one) => (one === "+" ? "*" : one)),
      ...(this.requests.includes("+") ? ["*"] : []),
      ...ids.filter((id) => !inFlight.includes(id)),
      ...inFlight.map((id) => `!${id}`),
    ]);
    const others = this.others.filter((field) => field.startsWith("z="));
    return new Context(this.request).with({ claims: [...claims], others, priority: READ });
  }

  /** Returns the header for a caller that has sent the branches in `known`. */
  response(known, hasUnknown, hasNews) {
    const unacknowledged = new Set([...this.unacknowledged].filter((id) => !known.has(id)));
    const own = this.#own(hasUnknown || hasNews).with({ unacknowledged, claims: [] });
    return own.toString(hasNews && !hasUnknown ? `;g=${FIRM}` : "");
  }

  /** Returns the text for the cookie. */
  line(hasUnknown) {
    return this.#own(hasUnknown).with({ replaced: [], others: [] }).toString();
  }

  #own(needsCheckpoint) {
    const priority = needsCheckpoint ? FIRM : null;
    return this.with({ earlier: new Map(), requests: [], caller: "", priority });
  }

  /** Merges the header of a response. Returns which kinds of news it has, as in `UNKNOWN`. */
  learn(text) {
    const answer = Context.parse(text);
    if (answer && answer.request !== this.request) return {};
    this.cluster ||= answer?.cluster ?? "";
    if (!answer || (answer.cluster && answer.cluster !== this.cluster)) {
      this.lose();
      return Context.UNKNOWN;
    }
    const hasNews = answer.priority === FIRM;
    const isNew = [...answer.markers.keys()].some((id) => !this.markers.has(id));
    const hasWrites = !answer.isForOthers || isNew || answer.unacknowledged.size > 0;
    if (answer.priority !== null) this.raise(answer.priority);
    if (answer.revision > this.revision) this.revision = answer.revision;
    if (answer.revision === 0n && answer.unacknowledged.size === 0) {
      this.revision = 0n;
      this.unnamed.add("?");
    }
    for (const id of answer.unacknowledged) this.unacknowledged.add(id);
    for (const [id, origin] of answer.markers) this.markers.set(id, origin);
    for (const one of answer.unnamed) this.unnamed.add(one);
    if (answer.open) this.open ??= []; // its transactions wait for no call of this service
    this.#drop(answer.replaced);
    return { hasWrites, hasNews, hasUnknown: hasNews && !answer.isForOthers };
  }

  /** Adds an earlier request of the user. */
  follow(line) {
    for (const [id, origin] of line.markers) this.earlier.set(id, origin);
    if (line.open) this.open ??= [];
    if (line.requests.includes("+")) this.cut();
    if (line.lacksWrites()) this.raise(FIRM);
  }

  /** Makes the request and its calls need a checkpoint, with at least this priority. */
  raise(priority) {
    this.priority = Math.max(this.priority ?? PAGE, priority);
  }

  /** Notes that the user's cookie lacks writes. */
  cut() {
    this.requests = ["+"];
    this.raise(FIRM);
  }

  /** Returns whether a cookie's line stands for more than its markers. */
  lacksWrites() {
    return this.priority !== null || this.unnamed.size > 0 || this.claims.length > 0;
  }

  add({ id, origin, replaces }) {
    this.markers.set(id, origin);
    this.unacknowledged.add(id);
    this.#drop(replaces);
  }

  /** Notes that the request has writes which the context cannot name. */
  lose() {
    this.unacknowledged.add(LOST);
    this.unnamed.add("*");
    this.raise(FIRM);
  }

  /** Returns whether the reader's identity could decide about a marker. */
  hasOrigins() {
    const origins = [...this.earlier.values(), ...this.markers.values()];
    return origins.some((origin) => origin.startsWith("p."));
  }

  /** Returns the markers that a server needs: those of its database, and those of its service. */
  idsOf(service, identity = null) {
    const isNeeded = ([id, origin]) => {
      if (verdictOn(unescape(origin), identity) === "foreign") return false;
      if (belongsTo(service, id)) return true;
      // One database can have several marker tables. Only their stored ids differ.
      const [, , database, stored] = origin.split(".");
      const verdict = identity && verdictOn(`p..${database}.${stored}`, identity);
      if (verdict !== "unknown") return verdict === "lagging";
      return database === checksum(identity.database);
    };
    return [...new Map([...this.earlier, ...this.markers])].filter(isNeeded).map(([id]) => id);
  }

  /** Returns whether the markers stand for all writes of a service. */
  isComplete(service) {
    return !["*", "+", prefixOf(service)].some((one) => this.unnamed.has(one));
  }

  #drop(ids) {
    for (const id of ids) {
      if (this.markers.delete(id)) this.unacknowledged.delete(id);
      this.earlier.delete(id);
    }
    this.replaced = [...new Set([...this.replaced, ...ids])].slice(-16);
  }
}

/** Adds the signature that tells a service's call from a visitor's, if it can. */
export function signContext(secret, text) {
  if (!secret) return text;
  const hash = createHmac("sha256", secret).update(`rendezvous-context-1:${text}`);
  const signed = `${text};h=${hash.digest("hex").slice(0, 32)}`;
  return signed.length <= 2048 ? signed : text;
}

export function isSigned(secret, text) {
  const [, plain] = /^([ -~]*);h=[0-9a-f]{32}$/.exec(text) ?? [];
  const expected = plain === undefined ? "" : signContext(secret, plain);
  if (plain === undefined || expected.length !== text.length) return false;
  return timingSafeEqual(Buffer.from(expected), Buffer.from(text));
}

export function fromBaggage(header = "") {
  const member = /(?:^|,)\s*rendezvous\s*=\s*([^,;\s]+)/.exec(header);
  return member ? unescape(member[1]) : undefined;
}
