// Checks the middleware against the test vectors of the format, and its headers.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";

import * as format from "./rendezvous.js";

const { Context } = format;
const vectors = JSON.parse(
  readFileSync(new URL("../../../docs/format-vectors.json", import.meta.url)),
);

const unchecked = new Set(Object.keys(vectors));

function each(kind, check) {
  unchecked.delete(kind);
  assert.ok(vectors[kind].length > 0);
  for (const [at, vector] of vectors[kind].entries()) {
    test(`${kind}: ${vector.name ?? at}`, () => check(vector));
  }
}

/** Returns a context as the vectors describe it. */
function described(context) {
  const origins = (markers) =>
    Object.fromEntries([...markers].map(([id, origin]) => [id, decodeURIComponent(origin)]));
  const fields = {
    r: context.request,
    v: String(context.revision || ""),
    c: context.cluster,
    q: [...context.unacknowledged].sort(),
    m: origins(context.markers),
    e: origins(context.earlier),
    u: [...context.unnamed].sort(),
    x: context.replaced.toSorted(),
    o: context.open ? `[${context.open.toSorted()}]` : "",
    d: context.claims.toSorted(),
    b: context.requests.toSorted(),
    k: context.priority === null ? "" : "1",
    g: String(context.priority ?? "").replace("3", ""),
    w: context.caller,
    z: decodeURIComponent(context.others.find((field) => field.startsWith("z="))?.slice(2) ?? ""),
  };
  return Object.fromEntries(Object.entries(fields).filter(([, one]) => Object.keys(one).length));
}

each("contexts", ({ text, context }) => {
  const parsed = Context.parse(text);
  assert.deepEqual(parsed && described(parsed), context);
  if (parsed) assert.deepEqual(described(Context.parse(parsed.toString())), context);
});

each("responses", ({ text, response, context }) => {
  const caller = Context.parse(text);
  caller.learn(response);
  assert.deepEqual(described(caller), context);
});

each("unverified", ({ text, context }) => {
  const passedOn = Context.parse(text).unverified().toString();
  assert.deepEqual(described(Context.parse(passedOn)), context);
  assert.ok(!passedOn.includes(";b="));
});

each("signatures", ({ secret, text, value }) => {
  assert.equal(format.signContext(secret, text), value);
  assert.ok(format.isSigned(secret, value));
  assert.ok(![text, value.replace("r=", "r=x")].some((one) => format.isSigned(secret, one)));
});

each("reads", ({ text, service, ids, complete }) => {
  const context = Context.parse(text);
  assert.deepEqual([context.idsOf(service).sort(), context.isComplete(service)], [ids, complete]);
});

each("evidence", ({ rows, id, proven }) => assert.equal(format.proves(rows, id), proven));
each("times", ({ ms, digits }) => assert.equal(format.digitsOf(ms), digits));
each("baggage", ({ header, text }) => assert.equal(format.fromBaggage(header) ?? null, text));

each("origins", ({ server, database, rows, origin }) => {
  assert.equal(format.originOf(server, database, rows), origin);
});

each("identities", ({ server, database, rows, copy, origin, verdict }) => {
  assert.equal(format.verdictOn(origin, { server, database, rows, isCopy: copy }), verdict);
});

each("callers", ({ secret, headers, address, key, browser }) => {
  assert.equal(format.callerKey(secret, headers, address), key);
  assert.equal(format.isBrowser(headers), browser);
});

each("tokens", ({ secret, now, value, lines, firm }) => {
  const context = new Context("r9");
  for (const line of format.readToken(secret, value, now * 1000)) context.follow(line.context);
  assert.equal(/;k=1(?!;g=)/.test(context), firm);
  const texts = (nowS) => format.readToken(secret, value, nowS * 1000).map((line) => line.text);
  assert.deepEqual(texts(now), lines);
  if (lines.length > 0) assert.equal(format.signToken(secret, texts(0)), value);
});

test("each kind of vector is checked", () => assert.deepEqual([...unchecked], []));

test("a context that has no room for the markers of a cookie says so", () => {
  const earlier = Array.from({ length: 100 }, (_, at) => [`shop-${1e20 + at * 1e6}`, "p..."]);
  const received = Context.parse(new Context("r1").with({ earlier: new Map(earlier) }).toString());
  assert.deepEqual(described(received), { r: "r1", b: ["+"], k: "1" });
});

test("a context that has no room for its markers says so", () => {
  const context = new Context("r1");
  for (let count = 1; count <= 100; count++) {
    context.add({ id: `shop-${String(count).padStart(26, "0")}`, origin: "p...", replaces: [] });
    const received = Context.parse(context.toString());
    assert.equal(received.isComplete("shop"), received.markers.size === count);
    if (count <= 40) assert.ok(received.isComplete("shop"));
  }
});

/** Serves requests that have written, and returns a function that fetches their headers. */
async function serve(t, respond) {
  const options = { service: "shop", primary: {}, replica: {}, secret: "s".repeat(16), count() {} };
  const middleware = format.rendezvous(options);
  const server = createServer((req, res) =>
    middleware(req, res, () => {
      req.rendezvous.learn("damaged"); // counts as a write, and needs no database
      respond(res).end();
    }),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const url = `http://127.0.0.1:${server.address().port}`;
  return async (headers) => (await fetch(url, { headers })).headers;
}

for (const [form, rest] of Object.entries({
  object: [{ "Set-Cookie": ["a=1", "b=2"], "Cache-Control": "no-cache" }],
  list: ["Saved", ["Set-Cookie", "a=1", "Set-Cookie", "b=2", "Cache-Control", "no-cache"]],
  pairs: [undefined, [["Set-Cookie", ["a=1", "b=2"]], ["Cache-Control", "no-cache"]]],
})) {
  test(`writeHead keeps the headers of both sides: ${form}`, async (t) => {
    const call = await serve(t, (res) => res.writeHead(200, ...rest));
    for (const headers of [await call(), await call()]) {
      const names = headers.getSetCookie().map((cookie) => cookie.split("=")[0]);
      assert.match(names.join(), /^a,b,rendezvous,rendezvous-seen(,rendezvous-[a-p]){4}$/);
      assert.equal(headers.get("cache-control"), "no-cache, private");
    }
  });
}

test("a token that drops a request says so", async (t) => {
  const call = await serve(t, (res) => res);
  for (let count = 1, token = ""; count <= 10; count++) {
    token = (await call({ "rendezvous-token": token })).get("rendezvous-token");
    const lines = format.readToken("s".repeat(16), token, Date.now());
    assert.equal(lines.at(-1).text.endsWith(" cut"), count > 8);
  }
});

for (const own of [0, 1800, 3000, 3850]) {
  test(`the headers fit into the buffer of nginx beside ${own} bytes`, async (t) => {
    const call = await serve(t, (res) => res.writeHead(200, { link: "x".repeat(own) }));
    for (let count = 0, cookie = ""; count < 10; count++) {
      const headers = await call({ cookie });
      [cookie = ""] = headers.getSetCookie();
      assert.ok([...headers].flat().join("  ").length < 4050);
      assert.equal(cookie === "", own === 3850);
    }
  });
}
