// A service that stores items in PostgreSQL and reads them from a replica. See README.md.

import express from "express";
import pg from "pg";

import { rendezvous } from "./rendezvous.js";

const { PRIMARY_URL, REPLICA_URL, NEXT_URL, PORT = 3000, SERVICE = "shop" } = process.env;
const primary = new pg.Pool({ connectionString: PRIMARY_URL });
const replica = new pg.Pool({ connectionString: REPLICA_URL });
for (const pool of [primary, replica]) pool.on("error", (error) => console.error(error.message));

const events = {};
function count(event, error) {
  events[event] = (events[event] ?? 0) + 1;
  if (error) console.error(event, error.message);
}

const app = express();
app.get("/events", (req, res) => res.json(events));

const ITEM = "SELECT id FROM items WHERE id = $1";

// For comparison: this read does not use the middleware, and misses new items.
app.get("/unprotected/items/:id", async (req, res) => {
  const { rowCount } = await replica.query(ITEM, [req.params.id]);
  res.sendStatus(rowCount ? 200 : 404);
});

const { RENDEZVOUS_COOKIE_SECRET: secret, WAIT_MS = 500, TIMEOUT_MS = 2000 } = process.env;
const limits = { waitMs: Number(WAIT_MS), timeoutMs: Number(TIMEOUT_MS) };
const optOut = process.env.FRESH === "false" ? { fresh: false } : {};
const options = { service: SERVICE, primary, replica, secret, count, ...limits, ...optOut };
const protect = rendezvous(options);
app.get("/reads-without-evidence", (req, res) => res.json(protect.readsWithoutEvidence()));

async function exists(request, id) {
  const { rowCount } = await request.read((db) => db.query(ITEM, [id]));
  return rowCount > 0;
}

// Stands for the consumer of a queue. The body is the context that came with the message.
app.post("/messages/items/:id", express.text({ type: () => true }), async (req, res) => {
  res.sendStatus((await exists(protect.message(req.body), req.params.id)) ? 200 : 404);
});

app.use(protect);

app.post("/items/:id", async (req, res) => {
  await req.rendezvous.write((db) => db.query("INSERT INTO items VALUES ($1)", [req.params.id]));
  res.sendStatus(201);
});

app.get("/items/:id", async (req, res) => {
  res.sendStatus((await exists(req.rendezvous, req.params.id)) ? 200 : 404);
});

// Reads twice, as a page that lists items and then shows one. 409: the item has vanished.
app.get("/twice/items/:id", async (req, res) => {
  const isListed = await exists(req.rendezvous, req.params.id);
  const isShown = await exists(req.rendezvous, req.params.id);
  res.sendStatus(isShown ? 200 : isListed ? 409 : 404);
});

// Lets the next service do the work. Later reads, here and in the caller, see its writes.
app.all("/next/items/:id", async (req, res) => {
  const url = `${NEXT_URL}/items/${encodeURIComponent(req.params.id)}`;
  const response = await fetch(url, { method: req.method, headers: req.rendezvous.headers() });
  req.rendezvous.learn(response.headers, req.method);
  res.status(response.status).send(await response.text());
});

const server = app.listen(PORT, "127.0.0.1", (error) => {
  if (error) throw error;
  console.log(`http://127.0.0.1:${server.address().port}`);
});
