// Optimistic transactions on strict tables.
//
// A transaction records its reads and buffers its writes. The commit sends the writes in one
// request, with the reads as preconditions, so nothing is applied if an item has changed since it
// was read.

import {
  argumentsOf,
  type BatchOptions,
  type EncodedRequest,
  encodeRequest,
  isNoOp,
  keyFields,
  parseResult,
  type RequestResult,
  requestText,
  type TransactionRequest,
} from "./batch.js";
import { type Delivery, pause } from "./delivery.js";
import { PreconditionFailed, Rejected } from "./errors.js";
import { type Item, JsonItem } from "./items.js";
import { type Key, query } from "./keys.js";
import {
  type CallOptions,
  checkOptionNames,
  type Ends,
  type WriteOptions,
  writeHeaders,
} from "./options.js";
import { errorFromReply, type Reply } from "./replies.js";
import { Table } from "./table.js";
import { JSON_TYPE, toJson } from "./values.js";
import type { Written } from "./written.js";

/** Maximum number of times that a transaction function runs. */
const MAX_RUNS = 5;
/** Maximum random backoff, multiplied by the attempt number, to spread out conflicts. */
const RETRY_BACKOFF_MS = 100;
/** Status of a request that was aborted because another request in the transaction failed. */
const FAILED_DEPENDENCY = 424;

export interface PutInTransaction {
  /** TTL or expiry time: "30d", "never" or a date. */
  expires?: Ends | undefined;
  /** The media type of a string or bytes value, returned to readers. */
  contentType?: string | undefined;
  /** Makes `transact` throw `PreconditionFailed` if the item exists. */
  ifAbsent?: boolean | undefined;
}

export type AtomicBatchOptions = BatchOptions & Pick<WriteOptions, "idempotencyKey">;

/** The result of a request in a transaction that committed. */
export type TransactionResult<R> = R extends { get: object } | { operate: object }
  ? Item<unknown>
  : Written;

export type TransactionResults<R> = { -readonly [At in keyof R]: TransactionResult<R[At]> };

/** The result of a write in a transaction. Reading `result` before the commit throws. */
export interface PendingResult<T> {
  readonly result: T;
}

/** One request of a transaction, with its JSON fields and, after the commit, its result. */
interface CommitEntry extends EncodedRequest {
  request: TransactionRequest;
  result?: RequestResult;
}

interface ItemAccess {
  table: string;
  key: Key;
  read?: Item<unknown>;
  write?: CommitEntry;
}

/** The handle that `transact` passes to the transaction function. */
export class Transaction {
  readonly #delivery: Delivery;
  readonly #signal: AbortSignal | undefined;
  readonly #accesses = new Map<string, ItemAccess>();

  /** @internal */
  constructor(delivery: Delivery, signal: AbortSignal | undefined) {
    this.#delivery = delivery;
    this.#signal = signal;
  }

  /** Reads an item. If the item does not exist, its `value` is undefined. */
  async get<T = unknown>(table: string, key: Key): Promise<Item<T>> {
    const access = this.#access(table, key);
    if (access.write)
      throw new TypeError("cannot read an item after it was written in this transaction");
    if (!access.read) {
      const item = await new Table(this.#delivery, table).get(key, { signal: this.#signal });
      if (item.exists && item.version === undefined) {
        const detail = "this is an eventual table: transactions require strict tables";
        throw new Rejected(400, "not_strict", detail, false, table);
      }
      access.read = item;
    }
    // The caller chooses `T`; it is not checked at run time.
    return access.read as Item<T>;
  }

  /** Writes a value on commit. An item that the transaction has read keeps its TTL and content
   * type, unless the options name others. */
  put(table: string, key: Key, value: unknown, options: PutInTransaction = {}): void {
    const { expires, contentType } = options;
    const ifAbsent = options.ifAbsent || undefined;
    this.write({ put: { table, key, value, expires, contentType, ifAbsent } });
  }

  /** Deletes an item on commit. */
  delete(table: string, key: Key): void {
    this.write({ delete: { table, key } });
  }

  /** Applies a data type operation on commit. If the item's state does not allow it, the
   * transaction aborts and `transact` throws `OperationRefused`. Use `write` to set a condition or
   * get the result. */
  operate(table: string, key: Key, operation: unknown): void {
    this.write({ operate: { table, key, operation } });
  }

  /** Executes a request on commit, with its conditions and TTL. Return the `PendingResult` from the
   * transaction function to read the result after the commit. */
  write<R extends Exclude<TransactionRequest, { get: object }>>(
    request: R,
  ): PendingResult<TransactionResult<R>> {
    const { table, key } = argumentsOf(request);
    const access = this.#access(table, key);
    if (access.write) throw new TypeError("cannot write an item twice in one transaction");
    const entry = toEntry(request, access.read);
    access.write = entry;
    return {
      get result() {
        if (entry.result) return entry.result as TransactionResult<R>;
        throw new TypeError("this write has not committed: read `result` after transact()");
      },
    };
  }

  #access(table: string, key: Key): ItemAccess {
    const name = toJson(keyFields({ table, key }));
    const access = this.#accesses.get(name) ?? { table, key };
    this.#accesses.set(name, access);
    return access;
  }

  /** Commits the transaction. Returns false after a conflict if the caller should retry. `runs` is
   * the number of attempts so far.
   * @internal */
  async commit(runs: number): Promise<boolean> {
    const all = [...this.#accesses.values()];
    // An unmet condition is final only if the reads are still current, so validate them alone.
    const unmet = all.map(unmetCondition).find(Boolean);
    const accesses = all.filter(({ read, write }) => read || (write && !unmet));
    if (accesses.length === 0) return true;
    const entries = accesses.map(({ table, key, read, write }) => {
      const entry = write && !unmet ? write : toEntry({ check: { table, key } });
      if (read)
        Object.assign(entry.fields, read.exists ? { if_match: read.etag } : { if_none_match: "*" });
      if (read?.exists && entry.verb === "put") entry.fields.expires ??= "keep";
      return entry;
    });
    const { reply, errors } = await send(this.#delivery, entries, { signal: this.#signal });
    if (reply.status === 200) {
      if (unmet) throw unmet;
      return true;
    }
    // A stale read takes precedence, because it may have caused the other rejections.
    const conflict = errors.find((error, index) => error?.status === 412 && accesses[index]?.read);
    const cause = conflict ?? errors.find(Boolean);
    if ((cause && !conflict) || runs >= MAX_RUNS) throw cause ?? errorFromReply(reply);
    await pause(Math.random() * RETRY_BACKOFF_MS * runs, this.#signal);
    return false;
  }
}

function toEntry(request: TransactionRequest, read?: Item<unknown>): CommitEntry {
  if (isNoOp(request))
    throw new TypeError("a delete in a transaction has an empty context: pass that of a read");
  return { request, ...encodeRequest(request, read) };
}

/** Returns the error for a write whose condition is false for the item read, if any. */
function unmetCondition({ table, read, write }: ItemAccess): PreconditionFailed | undefined {
  if (!read || !write) return undefined;
  const { if_match: etag, if_none_match: mustBeAbsent } = write.fields;
  const matches = !etag || etag === "*" || String(etag).includes(read.etag);
  if (read.exists ? matches && !mustBeAbsent : !etag) return undefined;
  const detail = "an item that the transaction read does not meet its write's condition";
  const error = new PreconditionFailed(412, "precondition_failed", detail, false, table);
  return Object.assign(error, { etag: read.etag, version: read.version, item: read });
}

/** Sends a transaction, and stores the results in `entries` if it commits. `errors` has the
 * rejection of each entry that aborted the transaction. A transient abort has none. */
async function send(
  delivery: Delivery,
  entries: readonly CommitEntry[],
  options: AtomicBatchOptions,
): Promise<{ reply: Reply; errors: (Rejected | undefined)[] }> {
  const reply = await delivery.send({
    method: "POST",
    path: `/v1/transaction${query({ timeout_ms: options.timeoutMs })}`,
    headers: { "content-type": JSON_TYPE, ...writeHeaders(options) },
    hasGeneratedKey: options.idempotencyKey === undefined,
    body: `{"requests":[${(await Promise.all(entries.map(requestText))).join(",")}]}`,
    signal: options.signal,
  });
  const answers = JsonItem.parse(reply).list("answers");
  if (!answers) throw errorFromReply(reply);
  const errors = entries.map((entry, index) => {
    const result = parseResult(entry.request, answers[index] ?? JsonItem.EMPTY);
    if (reply.status === 200) entry.result = result;
    const isCause =
      result instanceof Rejected && ![FAILED_DEPENDENCY, 404, 503].includes(result.status);
    return isCause ? result : undefined;
  });
  return { reply, errors };
}

/** Executes the requests as one transaction and returns their results. */
export async function atomicBatch(
  delivery: Delivery,
  requests: readonly TransactionRequest[],
  options: AtomicBatchOptions,
): Promise<unknown> {
  checkOptionNames(options, { signal: true, timeoutMs: true, idempotencyKey: true });
  if (requests.length === 0) return [];
  const entries = requests.map((request) => toEntry(request));
  const { reply, errors } = await send(delivery, entries, options);
  if (reply.status !== 200) throw errors.find(Boolean) ?? errorFromReply(reply);
  return entries.map(({ result }) => result);
}

export async function transact<T>(
  delivery: Delivery,
  work: (transaction: Transaction) => T | Promise<T>,
  { signal }: Pick<CallOptions, "signal">,
): Promise<T> {
  for (let runs = 1; ; runs++) {
    const transaction = new Transaction(delivery, signal);
    const result = await work(transaction);
    if (await transaction.commit(runs)) return result;
  }
}
