// The reader of the change feed and the history.

import type { Delivery } from "./delivery.js";
import type { JsonItem } from "./items.js";
import { query, tablePath } from "./keys.js";
import { type Page, readPage } from "./lists.js";
import { checkOptionNames, type OptionNames } from "./options.js";

/** Changes per request. This is the server's maximum. */
const PAGE_SIZE = 1_000;
/** The server's maximum long-poll duration. */
const MAX_WAIT_MS = 60_000;

export interface ChangesOptions {
  /** The position to resume from, or "start" for the oldest retained change. Defaults to now. */
  cursor?: string | undefined;
  /** The long-poll duration, such as "30s", up to one minute. If set, iteration continues
   * indefinitely; otherwise it stops once it has caught up. */
  wait?: string | undefined;
  /** Changes per request, up to 1,000. */
  page?: number | undefined;
  /** Aborts the iteration with an error. */
  signal?: AbortSignal | undefined;
}

const CHANGES_OPTIONS: OptionNames<ChangesOptions> = {
  cursor: true,
  wait: true,
  page: true,
  signal: true,
};

/** Iterates over the change feed, or over the history if `every` is set. */
export async function* changes<C>(
  delivery: Delivery,
  table: string,
  options: ChangesOptions,
  ChangeType: new (parsed: JsonItem, cursor: string) => C,
  every?: true,
): AsyncGenerator<C, void, undefined> {
  checkOptionNames(options, CHANGES_OPTIONS);
  const { wait, signal } = options;
  let cursor = options.cursor ?? (await readCursor(delivery, table, signal, every));
  for (;;) {
    const page = await read(delivery, table, { ...options, cursor }, every);
    const next = page.cursor ?? cursor;
    for (const [index, item] of page.items.entries()) {
      // Cursors have page granularity, so resuming mid-page redelivers the whole page.
      yield new ChangeType(item, index < page.items.length - 1 ? cursor : next);
    }
    cursor = next;
    if (wait === undefined && page.items.length === 0) return;
  }
}

/** Returns the current position of a table's change feed or history. */
export async function readCursor(
  delivery: Delivery,
  table: string,
  signal: AbortSignal | undefined,
  every?: true,
): Promise<string> {
  return (await read(delivery, table, { signal }, every)).cursor ?? "";
}

function read(
  delivery: Delivery,
  table: string,
  options: ChangesOptions,
  every?: true,
): Promise<Page> {
  const { cursor, wait, signal, page = PAGE_SIZE } = options;
  const path = `${tablePath(table)}/changes${query({ cursor, wait, limit: page, every })}`;
  return readPage(delivery, table, {
    method: "GET",
    path,
    feedTable: table,
    waitMs: wait === undefined ? 0 : durationMs(wait),
    signal,
  });
}

/** Returns an upper bound for a long-poll duration. The server parses the exact value. */
export function durationMs(duration: string): number {
  const seconds = /^\s*(\d+(?:\.\d+)?)\s*s\s*$/.exec(duration)?.[1];
  return seconds === undefined ? MAX_WAIT_MS : Number(seconds) * 1000;
}
