// Secondary index queries.

import type { Delivery } from "./delivery.js";
import type { Entry } from "./items.js";
import { type KeyPart, segment, tablePath } from "./keys.js";
import { FIRST_PAGE_SIZE, fillPage, iterate, type ListOptions, type Selection } from "./lists.js";
import { checkOptionNames, type OptionNames } from "./options.js";
import type { Page, PageOptions } from "./pages.js";
import { toJsonParameter } from "./values.js";

/** The value of an indexed field. An index of a DynamoDB table also takes an attribute value, such
 * as `{ B: "AP8=" }`, or an array for a multi-attribute key. */
export type IndexValue =
  string | number | bigint | boolean | Readonly<Record<string, string>> | readonly IndexValue[];

export interface QueryOptions
  extends Pick<
    ListOptions,
    "filter" | "params" | "reverse" | "page" | "keysOnly" | "background" | "timeoutMs" | "signal"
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
  filter: true,
  params: true,
  reverse: true,
  keysOnly: true,
  background: true,
  timeoutMs: true,
  signal: true,
};

export function queryIndex<T>(
  delivery: Delivery,
  table: string,
  index: string,
  value: IndexValue | undefined,
  options: QueryOptions,
): AsyncGenerator<Entry<T>, void, undefined> {
  const select = () => {
    checkOptionNames(options, { ...OPTIONS, page: true });
    return selectIndex(table, index, value, options);
  };
  return iterate(delivery, select, options.page ?? FIRST_PAGE_SIZE);
}

export async function queryPage<T>(
  delivery: Delivery,
  table: string,
  index: string,
  value: IndexValue | undefined,
  options: QueryPageOptions,
): Promise<Page<T>> {
  checkOptionNames(options, { ...OPTIONS, size: true, cursor: true });
  const selection = selectIndex(table, index, value, options);
  const { size = FIRST_PAGE_SIZE } = options;
  const { entries, cursor } = await fillPage<T>(delivery, selection, size, options.cursor);
  return { entries, next: cursor, previous: undefined };
}

/** Selects the items that have `value` in an index. */
export function selectIndex(
  table: string,
  index: string,
  value: IndexValue | undefined,
  options: Omit<QueryOptions, "page">,
): Selection {
  const { partitionKey, filter, reverse, background, signal } = options;
  const json = toJsonParameter(value);
  const suffix = json === undefined ? "" : `/${segment(json)}`;
  const path = `${tablePath(table)}/indexes/${segment(index)}${suffix}`;
  const parameters = {
    partition_key: partitionKey,
    prefix: toJsonParameter(options.prefix),
    start: toJsonParameter(options.start),
    end: toJsonParameter(options.end),
    filter,
    params: toJsonParameter(options.params),
    reverse,
    background,
    keys_only: options.keysOnly,
    timeout_ms: options.timeoutMs,
  };
  return { table, partition: partitionKey, path, parameters, signal };
}
