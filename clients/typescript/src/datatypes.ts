// Handles to tables of the built-in data types. Concurrent operations are merged.

import { Rejected } from "./errors.js";
import type { Key } from "./keys.js";
import {
  type ConditionalOperateOptions,
  contextToken,
  type DeleteOptions,
  type GetOptions,
} from "./options.js";
import type { Table } from "./table.js";
import type { Written } from "./written.js";

class DataType<T> {
  /** The underlying table, for lower-level access such as causal contexts. */
  readonly table: Table<T>;
  readonly #empty: () => T;

  /** @internal */
  constructor(table: Table<T>, empty: () => T) {
    this.table = table;
    this.#empty = empty;
  }

  /** Returns the value, or an empty collection or 0 if the item does not exist. */
  async get(key: Key, options?: GetOptions): Promise<T> {
    return (await this.table.get(key, options)).value ?? this.#empty();
  }

  /** Deletes the item. With a `context`, deletes only what its read returned.
   * @throws Rejected with the status 409 if that cannot be separated from later writes. */
  delete(key: Key, options?: DeleteOptions): Promise<Written> {
    return this.table.delete(key, { ...options, version: true });
  }

  protected async operate(
    key: Key,
    operation: unknown,
    options?: ConditionalOperateOptions,
  ): Promise<T> {
    // Override an untyped caller's `minimal`, because an omitted value would look like an empty one.
    const item = await this.table.operate(key, operation, { ...options, minimal: false });
    // Only a clear can have this warning.
    const [, kept] = /^not_deleted: (?!unconfirmed)(.*)/.exec(item.warning ?? "") ?? [];
    if (kept) {
      throw new Rejected(
        200,
        "not_deleted",
        `the clear is stored, but ${kept}`,
        true,
        this.table.name,
      );
    }
    return item.value ?? this.#empty();
  }
}

/** An operation on a cart. */
export type CartOperation =
  | { add: string; quantity?: number }
  | { set: string; quantity: number }
  | { remove: string }
  | { clear: true };

/** An operation on a counter. `set` and `min` need a strict `counter`, and `clear` a `pn-counter`. */
export type CounterOperation =
  { add: number; min?: number | null } | { set: number; min?: number | null } | { clear: true };

/** An operation on a set of `T`. */
export type SetOperation<T = unknown> =
  | { add: T }
  | { remove: T }
  | { add_all: readonly T[] }
  | { remove_all: readonly T[] }
  | { clear: true };

/** An operation on a map with the fields of `T`. */
export type MapOperation<T extends object = Record<string, unknown>> =
  { set: Partial<T> } | { unset: readonly (keyof T & string)[] } | { clear: true };

class Collection<T, Operation> extends DataType<T> {
  /** Applies up to 1,000 operations atomically and in order, and returns the new value. One
   * `idempotencyKey` covers them all. */
  apply(
    key: Key,
    operations: readonly Operation[],
    options?: ConditionalOperateOptions,
  ): Promise<T> {
    return this.operate(key, operations, options);
  }

  /** Removes all contents, or with a `context` only those that its read returned. Returns what
   * remains.
   * @throws Rejected with the code `not_deleted` if a cart may have kept a quantity that was read. */
  async clear(key: Key, options: ConditionalOperateOptions = {}): Promise<T> {
    const { context, quorum, signal, timeoutMs } = options;
    // An empty context covers no writes. Omitting it would remove unread contents.
    if (contextToken(context) === "") return this.get(key, { quorum, signal, timeoutMs });
    return this.operate(key, { clear: true }, options);
  }
}

/** Shopping carts that map products to quantities. Requires the `or-cart` reconciler. */
export class Cart extends Collection<Record<string, number>, CartOperation> {
  /** @internal */
  constructor(table: Table<Record<string, number>>) {
    super(table, () => ({}));
  }

  /** Increases a product's quantity and returns the cart. */
  add(key: Key, thing: string, quantity = 1, options?: ConditionalOperateOptions) {
    return this.operate(key, { add: thing, quantity }, options);
  }

  /** Sets a product's quantity and returns the cart. */
  set(key: Key, thing: string, quantity: number, options?: ConditionalOperateOptions) {
    return this.operate(key, { set: thing, quantity }, options);
  }

  /** Removes a product and returns the cart. */
  remove(key: Key, thing: string, options?: ConditionalOperateOptions) {
    return this.operate(key, { remove: thing }, options);
  }
}

/** Integer counters. Requires the `pn-counter` reconciler, or `counter` in a strict table. */
export class Counter extends Collection<number, CounterOperation> {
  /** @internal */
  constructor(table: Table<number>) {
    super(table, () => 0);
  }

  /** Adds `number`, which may be negative, and returns the new value. */
  add(key: Key, number = 1, options?: ConditionalOperateOptions) {
    return this.operate(key, { add: number }, options);
  }

  /** Sets the counter (strict tables only). `min` sets a lower bound: later operations that would
   * go below it throw `OperationRefused`. */
  set(
    key: Key,
    number: number,
    { min, ...options }: ConditionalOperateOptions & { min?: number } = {},
  ) {
    return this.operate(key, min === undefined ? { set: number } : { set: number, min }, options);
  }
}

/** Sets of JSON values, returned in sorted order. Requires the `or-set` reconciler. */
export class OrSet<T = unknown> extends Collection<T[], SetOperation<T>> {
  /** @internal */
  constructor(table: Table<T[]>) {
    super(table, () => []);
  }

  /** Adds a value and returns the updated set. */
  add(key: Key, value: T, options?: ConditionalOperateOptions) {
    return this.addAll(key, [value], options);
  }

  addAll(key: Key, values: readonly T[], options?: ConditionalOperateOptions) {
    return this.operate(key, { add_all: values }, options);
  }

  /** Removes a value and returns the updated set. */
  remove(key: Key, value: T, options?: ConditionalOperateOptions) {
    return this.removeAll(key, [value], options);
  }

  removeAll(key: Key, values: readonly T[], options?: ConditionalOperateOptions) {
    return this.operate(key, { remove_all: values }, options);
  }
}

/** Maps from field names to JSON values. Requires the `lww-map` reconciler, which resolves
 * concurrent writes per field by last-write-wins. */
export class LwwMap<T extends object = Record<string, unknown>> extends Collection<
  Partial<T>,
  MapOperation<T>
> {
  /** @internal */
  constructor(table: Table<Partial<T>>) {
    super(table, () => ({}));
  }

  /** Sets the given fields and returns the updated map. */
  set(key: Key, fields: Partial<T>, options?: ConditionalOperateOptions) {
    return this.operate(key, { set: fields }, options);
  }

  /** Removes the given fields and returns the updated map. */
  unset(key: Key, names: readonly (keyof T & string)[], options?: ConditionalOperateOptions) {
    return this.operate(key, { unset: names }, options);
  }
}
