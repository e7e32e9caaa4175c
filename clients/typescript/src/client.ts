// The client's entry point.

import {
  type BatchOptions,
  type BatchRequest,
  type BatchResults,
  batch,
  type TransactionRequest,
} from "./batch.js";
import { Cart, Counter, LwwMap, OrSet } from "./datatypes.js";
import { dropTable, ensureTable, makeTable, readTables } from "./definitions.js";
import { Delivery } from "./delivery.js";
import { authorization, toEndpoints } from "./endpoints.js";
import { type CallOptions, checkOptionNames, type OptionNames } from "./options.js";
import { type RawResponse, type RequestOptions, sendRaw } from "./raw.js";
import { Table } from "./table.js";
import {
  type AtomicBatchOptions,
  atomicBatch,
  type Transaction,
  type TransactionResults,
  transact,
} from "./transactions.js";
import { type Fetch, type Message, Transport } from "./transport.js";

/** Default timeout per attempt. It exceeds the 5-second timeout between nodes, so that the server's
 * error arrives first. */
const TIMEOUT_MS = 10_000;

export interface ClientOptions {
  /** The access key (`kf_…`), if authentication is on. */
  key?: string | undefined;
  /** Timeout per attempt; defaults to 10,000. A call fails after three times this duration. */
  timeoutMs?: number | undefined;
  /** Sends all requests, instead of the platform's HTTP client. */
  fetch?: Fetch | undefined;
}

const OPTIONS: OptionNames<ClientOptions> = { key: true, timeoutMs: true, fetch: true };

/** A kinfold client. Creating a table handle does not check that the table exists. */
export class Client {
  readonly #delivery: Delivery;

  /** @param endpoints Node or load balancer URLs, as an array or a comma-separated string. */
  constructor(endpoints: string | readonly string[], options: ClientOptions = {}) {
    checkOptionNames(options, OPTIONS);
    const { key, timeoutMs = TIMEOUT_MS, fetch } = options;
    this.#delivery = new Delivery({
      endpoints: toEndpoints(endpoints),
      headers: authorization(key),
      timeoutMs,
      transport: new Transport(fetch),
    });
  }

  /** Returns a handle to a table with values of type `T`. */
  table<T = unknown>(name: string): Table<T> {
    return new Table(this.#delivery, name);
  }

  /** Returns a handle to an `or-cart` table. */
  cart(name: string): Cart {
    return new Cart(this.table(name));
  }

  /** Returns a handle to a `pn-counter` table or a strict `counter` table. */
  counter(name: string): Counter {
    return new Counter(this.table(name));
  }

  /** Returns a handle to an `or-set` table. */
  set<T = unknown>(name: string): OrSet<T> {
    return new OrSet(this.table(name));
  }

  /** Returns a handle to an `lww-map` table. */
  map<T extends object = Record<string, unknown>>(name: string): LwwMap<T> {
    return new LwwMap(this.table(name));
  }

  /** Returns the settings of all tables, by name. */
  tables(): Promise<Record<string, Record<string, unknown>>> {
    return readTables(this.#delivery);
  }

  /** Creates a table, or changes only the given settings of an existing one and keeps the indexes
   * that they do not list. Any number of services can call this at startup.
   *
   * Example settings: `{ reconciler: "lww", sort_keys: true }`. See docs/config.md for the full
   * list. `null` resets a setting. With `json_schema: { required: ["id"] }` or `validator: "name"`,
   * an invalid write throws `Rejected` with the code `value_refused`. `confirm` accepts a change
   * that would fail with `needs_confirm`. The server's warnings go to `console.warn`. */
  ensureTable(
    name: string,
    settings: Readonly<Record<string, unknown>> = {},
    options: { confirm?: boolean | undefined } = {},
  ): Promise<void> {
    return ensureTable(this.#delivery, name, settings, options.confirm);
  }

  /** Like `ensureTable`, but replaces the whole definition of an existing table. The items are
   * kept. Without `confirm`, resetting a setting or dropping an index throws `Rejected` with the
   * code `needs_confirm`. A table with `deletion_protection` keeps omitted ones. */
  makeTable(
    name: string,
    settings: Readonly<Record<string, unknown>> = {},
    options: { confirm?: boolean | undefined } = {},
  ): Promise<void> {
    return makeTable(this.#delivery, name, settings, options.confirm);
  }

  /** Drops a table and all its items. Succeeds if the table does not exist.
   * @throws Rejected with the code `deletion_protected` if the table has `deletion_protection`. */
  dropTable(name: string): Promise<void> {
    return dropTable(this.#delivery, name);
  }

  /** Sends any number of requests for distinct items, split into batches within the server's
   * limits. A batch is not atomic: the result of a failed request is a `Rejected`.
   * @throws Rejected if the server rejects the batch itself. Earlier chunks may have been
   * applied. */
  batch<const A extends readonly BatchRequest[]>(
    asks: A,
    options: BatchOptions = {},
  ): Promise<BatchResults<A>> {
    // The cast is safe because results are in request order.
    return batch(this.#delivery, asks, options) as Promise<BatchResults<A>>;
  }

  /** Runs `work` as an atomic transaction on strict tables and returns its result.
   *
   * `work(t)` reads with `await t.get(table, key)` and writes with `t.put`, `t.delete` and
   * `t.operate`. The transaction commits only if the items it read are unchanged. Otherwise `work`
   * runs again, up to five times in total, so it should have no side effects.
   * @throws PreconditionFailed if every attempt conflicts or an `ifAbsent` item exists.
   * @throws OperationRefused if an item's state does not allow an operation. */
  transact<T>(
    work: (transaction: Transaction) => T | Promise<T>,
    options: Pick<CallOptions, "signal"> = {},
  ): Promise<T> {
    return transact(this.#delivery, work, options);
  }

  /** Executes up to 100 requests on strict tables as one transaction, and returns their results in
   * order. Either all requests are gets, which read a consistent snapshot, or none is.
   * @throws Rejected with the error of a rejected request. Nothing is applied in that case. */
  atomicBatch<const R extends readonly TransactionRequest[]>(
    requests: R,
    options: AtomicBatchOptions = {},
  ): Promise<TransactionResults<R>> {
    // The cast is safe because results are in request order.
    return atomicBatch(this.#delivery, requests, options) as Promise<TransactionResults<R>>;
  }

  /** Sends any HTTP API request and returns the response, whatever its status. `path` is
   * percent-encoded and includes the query string. Only a GET is retried. Other requests fail over
   * only if they were not sent. */
  request(
    method: Message["method"],
    path: string,
    options: RequestOptions = {},
  ): Promise<RawResponse> {
    return sendRaw(this.#delivery, method, path, options);
  }
}
