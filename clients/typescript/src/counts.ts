// Counts of the items that a scan, range query or index query selects.

import type { Delivery } from "./delivery.js";
import { type IndexValue, type QueryOptions, selectIndex } from "./indexes.js";
import type { KeyPart } from "./keys.js";
import { countPages, type ListOptions, selectRange } from "./lists.js";
import { checkOptionNames, type OptionNames } from "./options.js";

/** Options of a count of what `list` would return. */
export interface CountOptions
  extends Omit<ListOptions, "reverse" | "page" | "keysOnly" | "siblings"> {
  index?: undefined;
}

/** Options of a count of what `query` would return. */
export interface IndexCountOptions
  extends Omit<QueryOptions, "reverse" | "page" | "keysOnly" | "partitionKey"> {
  /** The name of a secondary index. */
  index: string;
  /** The lookup value. Optional for a local index with a single field. */
  value?: IndexValue | undefined;
}

const COMMON: OptionNames<CountOptions | IndexCountOptions> = {
  index: true,
  prefix: true,
  start: true,
  end: true,
  filter: true,
  params: true,
  background: true,
  timeoutMs: true,
  signal: true,
};
const RANGE: OptionNames<CountOptions> = { ...COMMON, segment: true, r: true, quorum: true };
const INDEX: OptionNames<IndexCountOptions> = { ...COMMON, value: true };

export async function count(
  delivery: Delivery,
  table: string,
  partitionKey: KeyPart | undefined,
  options: CountOptions | IndexCountOptions,
): Promise<number> {
  checkOptionNames(options, options.index === undefined ? RANGE : INDEX);
  const selection =
    options.index === undefined
      ? selectRange(table, partitionKey, options)
      : selectIndex(table, options.index, options.value, { ...options, partitionKey });
  return countPages(delivery, selection);
}
