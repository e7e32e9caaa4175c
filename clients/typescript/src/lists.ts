// Table scans and range queries, and the pagination that they share with index queries.

import type { Delivery, Request } from "./delivery.js";
import { Rejected } from "./errors.js";
import { Entry, JsonItem } from "./items.js";
import { itemPath, type KeyPart, query, tablePath } from "./keys.js";
import type { ReadOptions } from "./options.js";
import { errorFromReply, jsonBody, type Reply } from "./replies.js";
import { toJsonParameter } from "./values.js";

/** Default size of the first page. It is small because many callers stop early. */
export const FIRST_PAGE_SIZE = 100;
/** Default size of later pages. This is the server's maximum. */
const MAX_PAGE_SIZE = 1_000;

export interface FilterOptions {
  /** A PartiQL condition that the items must meet, such as "value.total > ?". Its paths start at
   * `value`, `partition_key` or `sort_key`. */
  filter?: string | undefined;
  /** One JSON value for each `?` in `filter`. They are sent apart from it and need no escaping. A
   * BigInt or a `JSON.rawJSON` number keeps all its digits. */
  params?: readonly unknown[] | undefined;
}

export interface ListOptions extends ReadOptions, FilterOptions {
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
  /** Returns siblings without merging them. Eventual tables only. Excludes `filter`. */
  siblings?: boolean | undefined;
  /** One part of a parallel table scan: "2/8" is the second of eight. */
  segment?: string | undefined;
}

/** The items that a scan, range query or index query selects. */
export interface Selection {
  table: string;
  partition: KeyPart | undefined;
  path: string;
  /** The query parameters that all pages have in common. */
  parameters: Parameters<typeof query>[0];
  signal: AbortSignal | undefined;
}

/** Selects a range of a partition key's items, or without a key the whole table. */
export function selectRange(
  table: string,
  partition: KeyPart | undefined,
  { signal, keysOnly, timeoutMs, params, ...others }: Omit<ListOptions, "page">,
): Selection {
  const path = partition === undefined ? `${tablePath(table)}/items` : itemPath(table, partition);
  const parameters = {
    keys_only: keysOnly,
    timeout_ms: timeoutMs,
    ...others,
    params: toJsonParameter(params),
  };
  return { table, partition, path, parameters, signal };
}

export function list<T>(
  delivery: Delivery,
  table: string,
  partition: KeyPart | undefined,
  { page, ...options }: ListOptions,
): AsyncGenerator<Entry<T>, void, undefined> {
  return iterate(delivery, () => selectRange(table, partition, options), page);
}

/** Yields the selected items as their pages arrive. `select` runs when iteration starts, so that
 * invalid arguments reject a promise, as in other calls. */
export async function* iterate<T>(
  delivery: Delivery,
  select: () => Selection,
  pageSize: number | undefined,
): AsyncGenerator<Entry<T>, void, undefined> {
  const selection = select();
  let limit = pageSize ?? FIRST_PAGE_SIZE;
  let cursor: string | undefined;
  do {
    const page = await fetchPage(delivery, selection, { limit }, cursor);
    // `yield*` would wrap the array in an async iterator, which costs more promises per item.
    for (const item of page.items) yield new Entry<T>(item);
    cursor = page.cursor;
    limit = pageSize ?? MAX_PAGE_SIZE;
  } while (cursor !== undefined);
}

/** Fetches `size` items from `cursor`, or all that remain. The returned cursor is undefined at the
 * end. */
export async function fillPage<T>(
  delivery: Delivery,
  selection: Selection,
  size: number,
  cursor: string | undefined,
): Promise<{ entries: Entry<T>[]; cursor: string | undefined }> {
  const entries: Entry<T>[] = [];
  // The server may return a short or empty page before the end, as when few items match.
  do {
    const page = await fetchPage(delivery, selection, { limit: size - entries.length }, cursor);
    entries.push(...page.items.map((item) => new Entry<T>(item)));
    cursor = page.cursor;
  } while (cursor !== undefined && entries.length < size);
  return { entries, cursor };
}

/** Sums the counts of all pages. */
export async function countPages(delivery: Delivery, selection: Selection): Promise<number> {
  let total = 0;
  let cursor: string | undefined;
  do {
    const page = await fetchPage(delivery, selection, { count: true }, cursor);
    total += page.count;
    cursor = page.cursor;
  } while (cursor !== undefined);
  return total;
}

async function fetchPage(
  delivery: Delivery,
  { table, partition, path, parameters, signal }: Selection,
  limitOrCount: { limit: number } | { count: true },
  cursor: string | undefined,
): Promise<Page> {
  const reply = await delivery.send({
    method: "GET",
    path: path + query({ ...limitOrCount, ...parameters, cursor }),
    routingKey: partition === undefined ? undefined : [table, partition],
    signal,
  });
  if (partition !== undefined && isItemRead(reply)) {
    const detail = `"${table}" has no sort keys: use get() for one item, or list() to scan the table`;
    throw new Rejected(400, "bad_request", detail, false, table);
  }
  return parsePage(reply, table);
}

/** Returns whether the server treated a range query as a single-item read, as it does in a table
 * without sort keys. It then rejects the first parameter. */
function isItemRead(reply: Reply): boolean {
  return (
    reply.status === 400 && ["limit", "count"].includes(jsonBody(reply).unknown_parameter ?? "")
  );
}

export interface Page {
  items: JsonItem[];
  /** The number of items that the page has counted instead of returning them. */
  count: number;
  /** Cursor of the next page, if there is one. */
  cursor: string | undefined;
}

export async function readPage(delivery: Delivery, table: string, request: Request): Promise<Page> {
  return parsePage(await delivery.send(request), table);
}

function parsePage(reply: Reply, table: string): Page {
  const page = JsonItem.parse(reply);
  if (reply.status !== 200 || !("cursor" in page.fields)) throw errorFromReply(reply, table);
  return {
    items: page.list("items") ?? [],
    count: page.number("count") ?? 0,
    cursor: page.text("cursor"),
  };
}
