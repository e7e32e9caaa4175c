// Secondary index queries.

import type { Delivery } from "./delivery.js";
import { Entry } from "./items.js";
import { type KeyPart, query, segment, tablePath } from "./keys.js";
import { FIRST_PAGE_SIZE, type ListOptions, readPage } from "./lists.js";
import { checkOptionNames, type OptionNames } from "./options.js";
import type { Page, PageOptions } from "./pages.js";
import { toJson } from "./values.js";

/** The value of an indexed field. An index of a DynamoDB table also takes an attribute value, such
 * as `{ B: "AP8=" }`, or an array for a multi-attribute key. */
export type IndexValue =
  string | number | bigint | boolean | Readonly<Record<string, string>> | readonly IndexValue[];

export interface QueryOptions
  extends Pick<
    ListOptions,
    "reverse" | "page" | "keysOnly" | "background" | "timeoutMs" | "signal"
  > {
  /** Required for a local index. */
  partitionKey?: KeyPart | undefined;
  /** Restricts the sort field to strings with this prefix. */
  prefix?: IndexValue | undefined;
  /** Inclusive lower bound of the sort field. */
  start?: IndexValue | undefined;
  /** Exclusive upper bound of the sort field. */
  end?: IndexValue | undefined;
}

export type QueryPageOptions = Omit<QueryOptions, "page"> & Pick<PageOptions, "size" | "cursor">;

const OPTIONS: OptionNames<Omit<QueryOptions, "page">> = {
  partitionKey: true,
  prefix: true,
  start: true,
  end: true,
  reverse: true,
  keysOnly: true,
  background: true,
  timeoutMs: true,
  signal: true,
};

export async function* queryIndex<T>(
  delivery: Delivery,
  table: string,
  index: string,
  value: IndexValue | undefined,
  { page: size, ...options }: QueryOptions,
): AsyncGenerator<Entry<T>, void, undefined> {
  checkOptionNames(options, { ...OPTIONS, page: true });
  let cursor: string | undefined;
  do {
    const page: Page<T> = await queryPage(delivery, table, index, value, {
      ...options,
      size,
      cursor,
    });
    yield* page.entries;
    cursor = page.next;
  } while (cursor !== undefined);
}

export async function queryPage<T>(
  delivery: Delivery,
  table: string,
  index: string,
  value: IndexValue | undefined,
  options: QueryPageOptions,
): Promise<Page<T>> {
  checkOptionNames(options, { ...OPTIONS, size: true, cursor: true });
  const { partitionKey, reverse, background, signal, size = FIRST_PAGE_SIZE } = options;
  const [json, prefix, start, end] = [value, options.prefix, options.start, options.end].map(
    encodeValue,
  );
  const suffix = json === undefined ? "" : `/${segment(json)}`;
  const indexPath = `${tablePath(table)}/indexes/${segment(index)}${suffix}`;
  const parameters = {
    partition_key: partitionKey,
    prefix,
    start,
    end,
    reverse,
    background,
    keys_only: options.keysOnly,
    timeout_ms: options.timeoutMs,
  };
  const routingKey = partitionKey === undefined ? undefined : ([table, partitionKey] as const);
  const entries: Entry<T>[] = [];
  let { cursor } = options;
  // The server may return a short or empty page before the end.
  do {
    const path = indexPath + query({ ...parameters, limit: size - entries.length, cursor });
    const page = await readPage(delivery, table, { method: "GET", path, routingKey, signal });
    entries.push(...page.items.map((item) => new Entry<T>(item)));
    cursor = page.cursor;
  } while (cursor !== undefined && entries.length < size);
  return { entries, next: cursor, previous: undefined };
}

function encodeValue(value: IndexValue | undefined): string | undefined {
  if (value === undefined) return undefined;
  if (Array.isArray(value)) return `[${value.map(encodeValue).join(",")}]`;
  return typeof value === "bigint" ? String(value) : toJson(value);
}
