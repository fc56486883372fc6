// The ids of markers, and the origins of their databases.

import { randomBytes } from "node:crypto";
import { crc32 } from "node:zlib";

const DIGITS = "0123456789ABCDEFGHJKMNPQRSTVWXYZ";
export const TIMED_ID = /-[0-7][0-9A-HJKMNP-TV-Z]{25}$/;

export function digitsOf(timeMs) {
  const digits = [...Math.floor(timeMs).toString(32).padStart(10, "0")];
  return digits.map((digit) => DIGITS[parseInt(digit, 32)]).join("");
}

function timeOf(digits) {
  return [...digits].reduce((timeMs, digit) => timeMs * 32 + DIGITS.indexOf(digit), 0);
}

export function ulid(timeMs) {
  return digitsOf(timeMs) + [...randomBytes(16)].map((byte) => DIGITS[byte % 32]).join("");
}

export function prefixOf(service) {
  return `${service.replace(/[^\w.:/@-]/gu, "_").slice(0, 101)}-`;
}

export function horizonMs(rows) {
  const horizons = rows.filter((row) => row.startsWith("=horizon:"));
  return Math.max(-1, ...horizons.map((row) => timeOf(row.slice(-10))));
}

/** Returns whether a server with these markers and notes has a write. */
export function proves(rows, id) {
  return rows.includes(id) || (TIMED_ID.test(id) && timeOf(id.slice(-26, -16)) <= horizonMs(rows));
}

export const checksum = (name) => (name ? crc32(name).toString(16).padStart(8, "0") : "");

export function originOf(server, database, rows) {
  const [note = ""] = rows.filter((row) => row.startsWith("=origin:")).sort();
  return `p.${checksum(server)}.${checksum(database)}.${note.slice(-10)}`;
}

/** Returns what a server is that lacks an origin's marker: "lagging", "foreign" or "unknown". */
export function verdictOn(origin, identity) {
  const [kind, server, database, stored, ...rest] = origin.split(".");
  if (stored === undefined || rest.length > 0 || origin.includes("/")) return "unknown";
  if (kind !== "p") return "foreign";
  if (!identity) return "unknown";
  const { rows, isCopy } = identity;
  const own = originOf(identity.server, identity.database, rows).split(".");
  const [isSameServer, isSameDatabase] = [server && server === own[1], database === own[2]];
  if (isSameServer && isSameDatabase) return "lagging";
  if (isSameServer && !isCopy) return "foreign";
  const isStored = (row) => row.startsWith("=origin:") && row.endsWith(stored);
  if (stored && rows.some(isStored)) return "lagging";
  const differs = !isSameDatabase || (server && own[1]) || (stored && own[3]);
  return differs && !isCopy ? "foreign" : "unknown";
}
