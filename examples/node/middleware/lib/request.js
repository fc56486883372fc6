// What one request has written, and how it tells its callers and the services that it calls.

import { FIRM, READ, WRITE, callerKey, isBrowser, mayWrite } from "./callers.js";
import { Context, fromBaggage, isSigned, signContext, split } from "./context.js";
import { ulid } from "./markers.js";
import { connect } from "./postgres.js";
import { Reads } from "./reads.js";
import { within } from "./time.js";
import { lostUntilS, newStamps, readToken, signToken } from "./tokens.js";

const HEADER = "rendezvous-context";
const TOKEN_HEADER = "rendezvous-token";
const TOKEN_LIFETIME_S = 60;
const TOKENS_MAX = 64; // of one call
const PROXY_BUFFER_BYTES = 4096; // nginx answers 502 if the headers of a response have more
const RESERVED_BYTES = 384; // for the server's headers, and the names and attributes of ours
const STAMPS_BYTES = 600; // the five headers with the stamps of a response

export class Request {
  #settings;
  #context;
  #reads;
  #method; // of the call
  #lines = []; // of the cookie and the token
  #hasWritten = false;
  #hasUnknown = false; // whether it has caused writes that its context does not name
  #hasLeft = false; // whether another service knows of the request

  constructor(settings, context, kind) {
    this.#settings = settings;
    this.#context = context;
    this.#reads = new Reads(settings, context, kind);
  }

  static ofMessage(settings, text) {
    const received = text ? Context.parse(String(text)) : null; // nobody signs a message
    const context = received ?? new Context(ulid(Date.now()));
    if (text && !received) {
      settings.count("context_lost");
      context.lose();
    }
    context.raise(FIRM);
    return new Request(settings, context, { isMessage: true });
  }

  static ofCall(settings, req, res) {
    const { secret, count } = settings;
    const text = req.headers[HEADER] ?? fromBaggage(req.headers.baggage);
    let received = text === undefined ? null : Context.parse(text);
    const isBelieved = received && (!secret || isSigned(secret, text));
    if (received && !isBelieved) received = received.unverified();
    const context = received ?? new Context(ulid(Date.now()));
    const request = new Request(settings, context, { hasAnswered: () => res.headersSent });
    request.#method = req.method;
    if (!received && text !== undefined) {
      count("context_lost");
      if (secret) context.claims = ["*"]; // a stranger's header must not fail other services
      else context.lose();
    } else if (!received && !secret) {
      count("no_context");
    }
    const hasToken = !received && secret && request.#readTokens(req);
    const keepsCookie = text === undefined && isBrowser(req.headers);
    if (!received && mayWrite(req.method)) context.raise(WRITE);
    else if (!received && !keepsCookie && !hasToken) context.raise(READ);
    if (!isBelieved && !keepsCookie) {
      context.caller = callerKey(secret, req.headers, req.socket?.remoteAddress);
    }
    request.#answer(req, res, received && new Set(received.unacknowledged));
    return request;
  }

  /** Returns the header for a call or a message to one of your own services. */
  headers() {
    this.#hasLeft = true;
    return { [HEADER]: signContext(this.#settings.secret, this.#context.toString()) };
  }

  /**
   * Adds what a called service has written.
   *
   * @param answer The headers of the response, or only its context. Nothing: the call has failed.
   * @param method The method of the call. By default, it is that of this request.
   */
  learn(answer, method = this.#method) {
    const isText = typeof answer === "string";
    const header = (name) => answer?.get?.(name) ?? answer?.[name] ?? null;
    const text = isText ? answer : header(HEADER);
    if (text === null && header("rendezvous-writes")) return;
    const silence = mayWrite(method) ? Context.UNKNOWN : {};
    const { hasWrites, hasUnknown, hasNews } = text === null ? silence : this.#context.learn(text);
    this.#hasWritten ||= hasWrites;
    this.#hasUnknown ||= hasUnknown;
    this.#reads.noteNews({ isFirm: hasNews });
  }

  /** Runs `work(client)` in a transaction on the primary, and then writes a marker behind it. */
  async write(work) {
    const client = await connect(this.#settings.primary);
    let isMarked = false;
    try {
      await client.query("BEGIN");
      const result = await work(client);
      try {
        await client.query("COMMIT");
      } finally {
        isMarked = await this.#mark(client); // a commit without an answer may have succeeded
      }
      return result;
    } finally {
      if (!isMarked) this.#reads.noteNews(); // the work has seen the primary
      client.release(!isMarked); // `true` closes the connection, which also rolls back
    }
  }

  /** Runs `work(client)` on a server that has all earlier commits, or counts the read. */
  read(work) {
    return this.#reads.run(work);
  }

  async #mark(client) {
    const { database, timeoutMs, count } = this.#settings;
    this.#hasWritten = true;
    try {
      const marking = within(timeoutMs, database.insertMarker(client, this.#context));
      this.#context.add(await this.#reads.follow(marking));
      return true;
    } catch (error) {
      this.#context.lose();
      count("failed_marker", error);
      return false;
    }
  }

  /** Takes over the user's earlier requests. Returns whether the call has a valid token. */
  #readTokens(req) {
    const { secret, count } = this.#settings;
    const cookie = /(?:^|;)\s*rendezvous=([^;\s]*)/.exec(req.headers.cookie ?? "")?.[1];
    const all = split(req.headers[TOKEN_HEADER]);
    const tokens = all.slice(-TOKENS_MAX).map((token) => token.trim());
    this.#lines = [...tokens, cookie ?? ""].flatMap((one) => readToken(secret, one, Date.now()));
    for (const line of this.#lines) this.#context.follow(line.context);
    if (all.length > TOKENS_MAX) count("no_room");
    const isOverwritten = lostUntilS(secret, req.headers.cookie ?? "", Date.now()) > 0;
    if (isOverwritten || all.length > TOKENS_MAX) this.#context.cut();
    return tokens.some((token) => readToken(secret, token, 0).length > 0);
  }

  /** Adds our headers at the last moment. `known` has the branches that a service has sent. */
  #answer(req, res, known) {
    const writeHead = res.writeHead;
    res.writeHead = (status, ...rest) => {
      const isDue = known
        ? this.#hasWritten || this.#reads.hasNews
        : this.#hasWritten && this.#settings.secret;
      if (!isDue || res.headersSent) return writeHead.call(res, status, ...rest);
      // Headers among the arguments would replace ours, so they go into the response first.
      const message = typeof rest[0] === "string" ? [rest.shift()] : [];
      setHeaders(res, rest[1] ?? rest[0] ?? {});
      if (known) this.#setContext(res, known);
      else this.#setToken(req, res);
      return writeHead.call(res, status, ...message);
    };
  }

  #setContext(res, known) {
    const text = this.#context.response(known, this.#hasUnknown, this.#reads.hasNews);
    const fits = text.length <= roomIn(res);
    if (!fits) this.#settings.count("no_room");
    res.setHeader(HEADER, fits ? text : "cut"); // an unreadable context reports the loss
  }

  #setToken(req, res) {
    const { secret, count } = this.#settings;
    const hasWrites = ({ context }) =>
      context.lacksWrites() ||
      [...context.markers.keys()].some((id) => this.#context.earlier.has(id));
    const expiresS = Math.ceil(Date.now() / 1000) + TOKEN_LIFETIME_S;
    const own = `${expiresS} ${this.#context.line(this.#hasUnknown)}${this.#hasLeft ? "" : ";s=1"}`;
    const lines = new Map([[own, expiresS]]); // with the expiry of each line that has writes
    let cutUntilS = 0;
    for (const line of this.#lines) {
      if (line.isCut) cutUntilS = Math.max(cutUntilS, line.expiresS);
      else if (hasWrites(line)) lines.set(line.text, line.expiresS);
      else if (!line.isFinished) lines.set(line.text, 0);
    }
    const texts = () => [...lines.keys(), ...(cutUntilS ? [`${cutUntilS} cut`] : [])];
    const dropOldest = () => {
      const [text, endS] = [...lines].at(-1);
      lines.delete(text);
      cutUntilS = Math.max(cutUntilS, endS);
    };
    while (lines.size > 8 || [...lines.keys()].join("\n").length > 2100) dropOldest();
    const secure = req.secure ? "; Secure" : "";
    const attributes = `Max-Age=${TOKEN_LIFETIME_S}; Path=/; HttpOnly; SameSite=Lax${secure}`;
    let token = signToken(secret, texts());
    const fitsStamps = token.length + STAMPS_BYTES <= roomIn(res);
    const room = roomIn(res) - (fitsStamps ? STAMPS_BYTES : 0);
    if (!fitsStamps) count("no_room");
    while (token.length > room) {
      if (lines.size > 1) dropOldest();
      else if (lines.delete(own)) lines.set(`${expiresS} 1;r=${this.#context.request};m=;k=1`, 0);
      else return;
      token = signToken(secret, texts());
    }
    addHeader(res, "cache-control", "private"); // a shared cache must not store the token
    const fitsTwice = token.length <= Math.min(1500, room / 2);
    if (fitsTwice || req.headers[TOKEN_HEADER]) res.setHeader(TOKEN_HEADER, token);
    if (!fitsTwice && req.headers[TOKEN_HEADER]) return;
    const stamps = fitsStamps ? newStamps(secret, req.headers.cookie ?? "", expiresS) : [];
    for (const pair of [`rendezvous=${token}`, ...stamps]) {
      addHeader(res, "set-cookie", `${pair}; ${attributes}`);
    }
  }
}

// The headers of a response

/** Takes each form that `writeHead` takes: an object, pairs, or names and values in turn. */
function setHeaders(res, headers) {
  let list = Array.isArray(headers) ? headers : Object.entries(headers);
  if (Array.isArray(list[0])) list = list.flat();
  for (let at = 0; at < list.length; at += 2) res.removeHeader(list[at]);
  for (let at = 0; at < list.length; at += 2) addHeader(res, list[at], list[at + 1]);
}

/** Unlike `appendHeader`, never changes an array that the application uses for other responses. */
function addHeader(res, name, value) {
  res.setHeader(name, res.hasHeader(name) ? [res.getHeader(name), value].flat() : value);
}

/** Returns how many bytes the values of our headers may have together. */
function roomIn(res) {
  let used = 0;
  for (const [name, values] of Object.entries(res.getHeaders())) {
    for (const value of [values].flat()) used += `${name}: ${value}\r\n`.length;
  }
  let limit = PROXY_BUFFER_BYTES;
  while (limit < used) limit *= 2; // the response needs a larger buffer even without us
  return limit - used - RESERVED_BYTES;
}
