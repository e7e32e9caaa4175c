// Table scans and range queries.

import type { Delivery, Request } from "./delivery.js";
import { Rejected } from "./errors.js";
import { Entry, JsonItem } from "./items.js";
import { itemPath, type KeyPart, query, tablePath } from "./keys.js";
import type { ReadOptions } from "./options.js";
import { errorFromReply, jsonBody, type Reply } from "./replies.js";

/** Default size of the first page. It is small because many callers stop early. */
export const FIRST_PAGE_SIZE = 100;
/** Default size of later pages. This is the server's maximum. */
const MAX_PAGE_SIZE = 1_000;
/** Parameters that a range query accepts, and a single-item read does not. */
const RANGE_PARAMETERS = ["limit", "prefix", "start", "end", "reverse", "keys_only"];

export interface ListOptions extends ReadOptions {
  /** Returns only sort keys with this prefix. */
  prefix?: KeyPart | undefined;
  /** Inclusive lower bound of the sort key. */
  start?: KeyPart | undefined;
  /** Exclusive upper bound of the sort key. */
  end?: KeyPart | undefined;
  /** Returns items in descending order. */
  reverse?: boolean | undefined;
  /** Items per request, up to 1,000. */
  page?: number | undefined;
  /** Omits the values, so that each entry's `versions` is empty. */
  keysOnly?: boolean | undefined;
  /** Gives other requests priority, for exports. */
  background?: boolean | undefined;
  /** Returns siblings without merging them. Eventual tables only. */
  siblings?: boolean | undefined;
  /** One part of a parallel table scan: "2/8" is the second of eight. */
  segment?: string | undefined;
}

export async function* list<T>(
  delivery: Delivery,
  table: string,
  partition: KeyPart | undefined,
  { page, ...options }: ListOptions,
): AsyncGenerator<Entry<T>, void, undefined> {
  let limit = page ?? FIRST_PAGE_SIZE;
  let cursor: string | undefined;
  do {
    const result = await listPage<T>(delivery, table, partition, options, limit, cursor);
    // `yield*` would wrap the array in an async iterator, which costs more promises per item.
    for (const entry of result.entries) yield entry;
    cursor = result.cursor;
    limit = page ?? MAX_PAGE_SIZE;
  } while (cursor !== undefined);
}

/** Fetches up to `limit` items from `cursor`. The returned cursor is undefined at the end. */
export async function listPage<T>(
  delivery: Delivery,
  table: string,
  partition: KeyPart | undefined,
  { signal, keysOnly, timeoutMs, ...parameters }: ListOptions,
  limit: number,
  cursor: string | undefined,
): Promise<{ entries: Entry<T>[]; cursor: string | undefined }> {
  const path = partition === undefined ? `${tablePath(table)}/items` : itemPath(table, partition);
  const routingKey = partition === undefined ? undefined : ([table, partition] as const);
  const pathWithQuery =
    path + query({ keys_only: keysOnly, timeout_ms: timeoutMs, ...parameters, limit, cursor });
  const request = { method: "GET", path: pathWithQuery, routingKey, signal } as const;
  const reply = await delivery.send(request);
  if (partition !== undefined && isItemRead(reply)) {
    const detail = `"${table}" has no sort keys: use get() for one item, or list() to scan the table`;
    throw new Rejected(400, "bad_request", detail, false, table);
  }
  const result = parsePage(reply, table);
  return {
    entries: result.items.map((item) => new Entry<T>(item)),
    cursor: result.cursor,
  };
}

/** Returns whether the server treated a range query as a single-item read, as it does in a table
 * without sort keys. */
function isItemRead(reply: Reply): boolean {
  return reply.status === 400 && RANGE_PARAMETERS.includes(jsonBody(reply).unknown_parameter ?? "");
}

export interface Page {
  items: JsonItem[];
  /** Cursor of the next page, if there is one. */
  cursor: string | undefined;
}

export async function readPage(delivery: Delivery, table: string, request: Request): Promise<Page> {
  return parsePage(await delivery.send(request), table);
}

function parsePage(reply: Reply, table: string): Page {
  const page = JsonItem.parse(reply);
  if (reply.status !== 200 || !("cursor" in page.fields)) throw errorFromReply(reply, table);
  return { items: page.list("items") ?? [], cursor: page.text("cursor") };
}
