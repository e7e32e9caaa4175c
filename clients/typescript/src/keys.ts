// Item keys and their encoding in URLs.

import { KinfoldError } from "./errors.js";

/** A partition key or sort key: a string or arbitrary bytes. */
export type KeyPart = string | Uint8Array;
/** The key of an item; in tables with sort keys `[partition key, sort key]`. */
export type Key = KeyPart | readonly [KeyPart, KeyPart];

export function partitionKey(key: Key): KeyPart {
  return isPair(key) ? key[0] : key;
}

export function sortKey(key: Key): KeyPart | undefined {
  return isPair(key) ? key[1] : undefined;
}

function isPair(key: Key): key is readonly [KeyPart, KeyPart] {
  if (!Array.isArray(key)) return false;
  if (key.length !== 2) {
    throw new TypeError(
      `a key must be text or bytes, or [partition key, sort key]; got ${show(key)}`,
    );
  }
  return true;
}

export function tablePath(table: string): string {
  return `/v1/tables/${segment(table)}`;
}

export function itemPath(table: string, key: Key): string {
  const sort = sortKey(key);
  const path = `${tablePath(table)}/items/${segment(partitionKey(key))}`;
  return sort === undefined ? path : `${path}/${segment(sort)}`;
}

/** Encodes a path segment. Throws for `.` and `..`, which fetch would normalize away. */
export function segment(part: KeyPart): string {
  const encoded = quote(part);
  if (encoded === "." || encoded === "..") {
    throw new KinfoldError(
      `cannot request "${encoded}": fetch removes dot segments, even if percent-encoded. ` +
        "Use another key, or access this one with client.batch()",
    );
  }
  return encoded;
}

/** Percent-encodes text or bytes, for paths and queries. */
export function quote(part: KeyPart): string {
  if (part instanceof Uint8Array) {
    return Array.from(part, (byte) => {
      const character = String.fromCharCode(byte);
      return /[\w.~-]/.test(character)
        ? character
        : `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
    }).join("");
  }
  if (typeof part !== "string") {
    throw new TypeError(
      `a key must be text or bytes, got ${show(part)}: convert it with String(…)`,
    );
  }
  try {
    return encodeURIComponent(part);
  } catch {
    throw new KinfoldError(`invalid Unicode in ${show(part)}: unpaired surrogate`);
  }
}

/** Builds a query string, omitting undefined parameters. */
export function query(parameters: Record<string, KeyPart | number | boolean | undefined>): string {
  const pairs: string[] = [];
  for (const name of Object.keys(parameters)) {
    const value = parameters[name];
    if (value === undefined) continue;
    pairs.push(`${name}=${quote(value instanceof Uint8Array ? value : String(value))}`);
  }
  return pairs.length === 0 ? "" : `?${pairs.join("&")}`;
}

function show(key: unknown): string {
  return JSON.stringify(key) ?? String(key);
}
