// The SQL: positions, markers and records.

import { split } from "./context.js";
import { TIMED_ID, digitsOf, horizonMs, originOf, prefixOf, proves, ulid } from "./markers.js";
import { ignore, now, within } from "./time.js";

const TIDY_EVERY_MS = 60_000;
const DELETED_AT_ONCE = 250;
const RETRY_MS = 1000; // how long a primary that has not answered is left alone
const REMEMBERED_MS = 10_000; // how long the replica's identity, or its lack of positions, counts

// A snapshot lists no open subtransactions, and that of a standby lists nothing at all.
const positionQuery = (columns, condition) => `
  SELECT (SELECT system_identifier::text FROM pg_control_system()) AS system,
    extract(epoch FROM pg_postmaster_start_time())::text AS started, xmax::text,
    CASE WHEN xmax - xmin > 256 THEN 'many' ELSE array_to_string(ARRAY(
      SELECT id FROM generate_series(xmin, xmax - 1) id WHERE txid_status(id) = 'in progress'), ',')
    END AS running, ${columns}
  FROM txid_current_snapshot() snapshot,
    txid_snapshot_xmin(snapshot) xmin, txid_snapshot_xmax(snapshot) xmax
  WHERE ${condition}`;
// An asynchronous commit waits 0.2 s for its flush, which a row brings at once.
const OF_PRIMARY = positionQuery(
  `array_to_string(ARRAY(SELECT (pg_stat_get_wal_senders()).pid), ',') AS peers,
   (pg_current_wal_insert_lsn() - '0/0')::text AS lsn`,
  "current_setting('synchronous_commit') <> 'off'",
);
// A transaction that keeps its snapshot would read older data than the position suggests.
const OF_REPLICA = positionQuery(
  `(pg_stat_get_wal_receiver()).pid AS peers, (pg_last_wal_replay_lsn() - '0/0')::text AS lsn,
   (greatest(pg_last_wal_replay_lsn(), pg_last_wal_receive_lsn()) - '0/0')::text AS received,
   pg_is_in_recovery() AS is_standby`,
  "current_setting('transaction_isolation') = 'read committed'",
);

/** The primary and the replica. All requests of a process share its questions to the primary. */
export class Database {
  #settings;
  #retryAtMs = 0; // 0 while the primary answers
  #rowsUntilMs = 0; // until then, positions prove nothing, so checkpoints are rows
  #feeds = new Set(); // the connections over which a standby is known to get the primary's log
  #identity;
  #identityUntilMs = 0;
  #tidyAtMs = 0;

  constructor(settings) {
    this.#settings = settings;
  }

  /** Returns false while the primary is silent, apart from one probe at a time. */
  mayAskPrimary() {
    if (now() < this.#retryAtMs) return false;
    if (this.#retryAtMs) this.#retryAtMs = now() + this.#settings.timeoutMs + RETRY_MS;
    return true;
  }

  /** Returns a `position`, or the `id` of a new row. `isRefused`: the primary gives neither. */
  checkpoint = inRounds(async () => {
    const beganMs = now();
    const checkpoint = await this.#askPrimary(async (client) => {
      if (now() >= this.#rowsUntilMs) {
        const [position] = await unlessRefused(client.query(OF_PRIMARY));
        if (position) return { position };
        this.#rowsUntilMs = now() + REMEMBERED_MS;
      }
      const id = `rendezvous-checkpoint-${ulid(Date.now())}`;
      await client.query(
        `INSERT INTO rendezvous_branches (branch_id)
         SELECT $1::text FROM set_config('synchronous_commit', 'local', true)`,
        [id],
      );
      this.#tidy();
      return { id };
    }).catch((error) => (isRefusal(error) ? { isRefused: true } : Promise.reject(error)));
    this.#settings.budget.noteCheckpoint(now() - beganMs);
    return checkpoint;
  });

  /** Returns the newest records of a caller. Parallel writes commit in any order. */
  async records(caller) {
    const rows = await this.#recordsOf(caller);
    return rows.map((row) => row.branch_id).filter((id) => id.startsWith(`caller${caller}-`));
  }

  #recordsOf = inRounds(async (callers) => {
    const query = `SELECT branch_id FROM unnest($1::text[]) key, LATERAL (
      SELECT branch_id FROM rendezvous_branches
      WHERE branch_id > 'caller' || key || '-0' AND branch_id < 'caller' || key || '-8'
      ORDER BY branch_id DESC LIMIT 16) newest`;
    return (await this.#askPrimary((client) => client.query(query, [callers]))).rows;
  });

  /** Returns the replica's `server`, `database`, `rows` and `isCopy`, or null if it is silent. */
  identity() {
    if (now() >= this.#identityUntilMs) {
      this.#identityUntilMs = now() + REMEMBERED_MS;
      const asking = this.#use(this.#settings.replica, identityOf).then(released);
      this.#identity = asking.catch(() => null); // the marker check reports the failure
    }
    return this.#identity;
  }

  /**
   * Looks for markers and a checkpoint in a new transaction, and leaves that open in `client`.
   *
   * The `state` of the checkpoint is "reached", "behind", "hidden" if the server has no position to
   * compare, or "detached" if the server follows another primary.
   */
  async check(pool, ids, { position, id } = {}) {
    const { client, result } = await this.#use(pool, async (client) => {
      await client.query("BEGIN READ ONLY");
      let [state, rows] = ["reached", []];
      if (position) state = await this.#compare(client, position);
      if (state === "hidden") return { state };
      if (ids.length > 0 || !position) {
        // A logical replica that is still copying its tables may have a marker without the data.
        const { rows: facts } = await client.query(`SELECT pg_is_in_recovery() AS is_standby,
          EXISTS (SELECT FROM pg_subscription_rel WHERE srsubstate <> 'r') AS is_copying`);
        const { primary, replica } = this.#settings;
        if (pool === primary && pool !== replica && facts[0].is_standby) {
          throw new Error("the pool `primary` leads to a standby");
        }
        const wanted = id ? [...ids, id] : ids;
        if (wanted.length > 0 && !facts[0].is_copying) rows = await markersAndNotes(client, wanted);
      }
      if (id && !rows.includes(id)) state = "behind";
      return { state, hasMarkers: ids.every((one) => proves(rows, one)) };
    });
    return { client, ...result };
  }

  /** Writes a marker, and a record for the caller. It replaces markers that its server has. */
  async insertMarker(client, context) {
    const { service } = this.#settings;
    const earlier = context.idsOf(service);
    const rows = await markersAndNotes(client, earlier);
    const facts = await client.query(
      `SELECT system_identifier::text AS server, current_database() AS database,
         extract(epoch FROM clock_timestamp()) * 1000 AS now_ms FROM pg_control_system()`,
    );
    const { server, database, now_ms: nowMs } = facts.rows[0];
    const origin = originOf(server, database, rows);
    const end = ulid(Math.max(Number(nowMs), horizonMs(rows) + 1));
    const id = prefixOf(service) + end;
    await client.query("INSERT INTO rendezvous_branches (branch_id) SELECT unnest($1::text[])", [
      context.caller ? [id, `caller${context.caller}-${end}`] : [id],
    ]);
    this.#retryAtMs = 0;
    this.#tidy();
    const isHere = (one) => (context.markers.get(one) ?? context.earlier.get(one)) === origin;
    return { id, origin, replaces: earlier.filter((one) => isHere(one) && proves(rows, one)) };
  }

  /**
   * A standby has all that the primary had committed if it has replayed the log up to `wanted`. The
   * end of the log may wait long for its flush, so it also suffices that the same transactions have
   * ended. A former primary has positions too, but it has lost its standbys, or they are ahead.
   */
  async #compare(client, wanted) {
    const [standby] = await unlessRefused(client.query(OF_REPLICA));
    const isRelated = standby?.system === wanted.system;
    const isSame = isRelated && standby.started === wanted.started;
    if (isSame && !wanted.peers) return "reached"; // there is only one server
    if (isRelated && !isSame && !standby.is_standby && !(await isSubscriber(client))) {
      return "detached";
    }
    if (!isRelated || !standby.peers) {
      this.#rowsUntilMs = now() + REMEMBERED_MS;
      return "hidden";
    }
    if (!wanted.peers) return "detached";
    const isExcused = split(standby.running).every((id) => split(wanted.running).includes(id));
    const isLevel = standby.xmax === wanted.xmax && isExcused && standby.running !== "many";
    if (!isLevel && BigInt(standby.lsn) < BigInt(wanted.lsn)) return "behind";
    const feed = [wanted, standby].map((one) => `${one.started} ${one.peers}`).join();
    const isNotAhead = (primary) => BigInt(standby.received) <= BigInt(primary.lsn);
    if (this.#feeds.has(feed)) return "reached";
    if (!isNotAhead(wanted)) {
      const { position } = await this.checkpoint();
      if (position?.started !== wanted.started) return "hidden";
      if (!isNotAhead(position)) return "detached";
    }
    if (this.#feeds.size >= 64) this.#feeds.clear();
    this.#feeds.add(feed);
    return "reached";
  }

  async #askPrimary(work) {
    try {
      return released(await this.#use(this.#settings.primary, work));
    } catch (error) {
      this.#settings.count("failed_checkpoint", error);
      throw error;
    }
  }

  /** Runs `work(client)` within the timeout. Returns its `result`, and the `client` to release. */
  async #use(pool, work) {
    const connecting = connect(pool);
    let isSilent = false;
    try {
      const working = connecting.then(async (client) => ({ client, result: await work(client) }));
      return await within(this.#settings.timeoutMs, working);
    } catch (error) {
      connecting.then((client) => client.release(true), ignore);
      isSilent = !isRefusal(error);
      throw error;
    } finally {
      if (pool === this.#settings.primary) this.#retryAtMs = isSilent ? now() + RETRY_MS : 0;
    }
  }

  #tidy() {
    if (now() < this.#tidyAtMs) return;
    this.#tidyAtMs = now() + TIDY_EVERY_MS;
    tidy(this.#settings.primary).catch((error) => this.#settings.count("failed_cleaning", error));
  }
}

/**
 * Returns a function whose callers share calls of `ask(keys)`, of which one runs at a time. Nobody
 * joins a call that has begun, because its answer could lack a commit from before that caller.
 */
function inRounds(ask) {
  let last = Promise.resolve();
  let next = null;
  return (key) => {
    if (!next) {
      const keys = new Set();
      const answer = last.then(() => {
        next = null;
        return ask([...keys]);
      });
      [next, last] = [{ keys, answer }, answer.catch(ignore)];
    }
    next.keys.add(key);
    return next.answer;
  };
}

/** Returns whether a server answers, but lacks a function, a table, a privilege or the role. */
const isRefusal = (error) => /^(0A|25|42|55)...$/.test(error.code ?? "");

/** Returns the rows of a query, or none if the server refuses it. */
function unlessRefused(querying) {
  const none = (error) => (isRefusal(error) ? [] : Promise.reject(error));
  return querying.then(({ rows }) => rows, none);
}

export async function connect(pool) {
  const client = await pool.connect();
  // Without a listener, a lost connection ends the process. Its queries report the error too.
  return client.off("error", ignore).on("error", ignore);
}

function released({ client, result }) {
  client.release();
  return result;
}

/** Reads in the marker check's transaction, because a pooler may send the next one elsewhere. */
export async function finish(client, work) {
  let ending = "ROLLBACK";
  try {
    const result = await work(client);
    ending = "COMMIT";
    return result;
  } finally {
    client.release(!(await client.query(ending).catch(ignore)));
  }
}

async function identityOf(client) {
  const naming = client.query("SELECT system_identifier::text AS server FROM pg_control_system()");
  const [{ server = "" } = {}] = await unlessRefused(naming);
  const [{ database }] = (await client.query("SELECT current_database() AS database")).rows;
  const rows = await markersAndNotes(client, []);
  return { server, database, rows, isCopy: !server || (await isSubscriber(client)) };
}

async function isSubscriber(client) {
  return (await client.query("SELECT FROM pg_subscription_rel LIMIT 1")).rowCount > 0;
}

async function markersAndNotes(client, ids) {
  const { rows } = await client.query(
    `SELECT branch_id FROM rendezvous_branches
     WHERE branch_id = ANY($1) OR (branch_id > '=' AND branch_id < '>')`,
    [ids],
  );
  return rows.map((row) => row.branch_id);
}

/** Raises the horizon, and deletes the markers behind it. */
async function tidy(pool) {
  const { rows } = await pool.query(
    `SELECT extract(epoch FROM least(now() - interval '1 hour',
       (SELECT min(xact_start) - interval '2 minutes' FROM pg_stat_activity
        WHERE backend_xid IS NOT NULL AND datname = current_database()),
       (SELECT min(prepared) - interval '2 minutes' FROM pg_prepared_xacts
        WHERE database = current_database()))) * 1000 AS ms
     WHERE obj_description('rendezvous_branches'::regclass, 'pg_class')
       = 'Rendezvous: writers replace old markers by a horizon'`,
  );
  for (let isDue = rows.length > 0; isDue; ) {
    const { rowCount } = await pool.query(
      `WITH note AS (
         INSERT INTO rendezvous_branches VALUES ('=horizon:' || $1, '2037-12-31')
         ON CONFLICT DO NOTHING)
       DELETE FROM rendezvous_branches WHERE branch_id = ANY(ARRAY(
         SELECT branch_id FROM rendezvous_branches
         WHERE (branch_id > '=horizon:' AND branch_id < '=horizon:' || $1)
           OR (written_at < now() - interval '1 hour' AND branch_id ~ $2
             AND left(right(branch_id, 26), 10) <= $1)
         LIMIT ${DELETED_AT_ONCE}))`,
      [digitsOf(Number(rows[0].ms)), TIMED_ID.source],
    );
    isDue = rowCount === DELETED_AT_ONCE;
  }
}
