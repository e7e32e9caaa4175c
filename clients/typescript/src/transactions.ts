// Optimistic transactions on strict tables.
//
// A transaction records its reads and buffers its writes. The commit sends the writes in one
// request, with the reads as preconditions, so nothing is applied if an item has changed since it
// was read.

import { keyFields, valueFields } from "./batch.js";
import { type Delivery, pause } from "./delivery.js";
import { OperationRefused, PreconditionFailed, Refused } from "./errors.js";
import type { Item } from "./items.js";
import type { Key } from "./keys.js";
import { type CallOptions, type Ends, formatExpiry, newIdempotencyKey } from "./options.js";
import { errorFromReply, jsonBody, type Problem, type Reply } from "./replies.js";
import { Table } from "./table.js";
import { JSON_TYPE, toJson } from "./values.js";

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

interface ItemAccess {
  table: string;
  address: object;
  read?: Item<unknown>;
  verb?: "put" | "delete" | "operation";
  fields?: object;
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
    if (access.verb)
      throw new TypeError("cannot read an item after it was written in this transaction");
    if (!access.read) {
      const item = await new Table(this.#delivery, table).get(key, { signal: this.#signal });
      if (item.exists && item.version === undefined) {
        const detail = "this is an eventual table: transactions require strict tables";
        throw new Refused(400, "not_strict", detail, false, table);
      }
      access.read = item;
    }
    // The caller chooses `T`; it is not checked at run time.
    return access.read as Item<T>;
  }

  /** Writes a value on commit. */
  put(table: string, key: Key, value: unknown, options: PutInTransaction = {}): void {
    this.#write(table, key, "put", {
      ...valueFields(value, options.contentType),
      expires: formatExpiry(options.expires),
      if_none_match: options.ifAbsent ? "*" : undefined,
    });
  }

  /** Deletes an item on commit. */
  delete(table: string, key: Key): void {
    this.#write(table, key, "delete", {});
  }

  /** Applies a data type operation on commit. If the item's state does not allow it, the
   * transaction aborts and `transact` throws `OperationRefused`. */
  operate(table: string, key: Key, operation: unknown): void {
    this.#write(table, key, "operation", { body: operation });
  }

  #access(table: string, key: Key): ItemAccess {
    const address = keyFields({ table, key });
    const name = toJson(address);
    const access = this.#accesses.get(name) ?? { table, address };
    this.#accesses.set(name, access);
    return access;
  }

  #write(table: string, key: Key, verb: NonNullable<ItemAccess["verb"]>, fields: object): void {
    const access = this.#access(table, key);
    if (access.verb) throw new TypeError("cannot write an item twice in one transaction");
    Object.assign(access, { verb, fields });
  }

  /** Commits the transaction. Returns false after a conflict if the caller should retry. `runs` is
   * the number of attempts so far.
   * @internal */
  async commit(runs: number): Promise<boolean> {
    const accesses = [...this.#accesses.values()];
    if (accesses.length === 0) return true;
    const reply = await this.#delivery.send({
      method: "POST",
      path: "/v1/transaction",
      headers: { "content-type": JSON_TYPE, "idempotency-key": newIdempotencyKey() },
      hasGeneratedKey: true,
      body: toJson({ requests: accesses.map(request) }),
      signal: this.#signal,
    });
    if (reply.status === 200) return true;
    const cause = abortCause(reply, accesses);
    const isRetryable = !cause || (cause.error.status === 412 && cause.access.read !== undefined);
    if (!isRetryable || runs >= MAX_RUNS) throw cause?.error ?? errorFromReply(reply);
    await pause(Math.random() * RETRY_BACKOFF_MS * runs, this.#signal);
    return false;
  }
}

/** Builds the commit request for one item, with a precondition if the item was read. */
function request({ address, read, verb, fields }: ItemAccess): object {
  const condition = read?.exists ? { if_match: read.etag } : read && { if_none_match: "*" };
  return { [verb ?? "check"]: { ...address, ...omitUndefined(fields ?? {}), ...condition } };
}

function omitUndefined(fields: object): object {
  return Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== undefined));
}

/** Returns the error and item that aborted the transaction, or undefined if it was transient. */
function abortCause(
  reply: Reply,
  accesses: readonly ItemAccess[],
): { error: Refused; access: ItemAccess } | undefined {
  const body = jsonBody(reply) as Problem & { answers?: (Problem & CurrentVersion)[] };
  if (body.code !== "transaction_refused") throw errorFromReply(reply);
  for (const [index, result] of (body.answers ?? []).entries()) {
    const { status = 0, code = "", detail = "" } = result;
    const access = accesses[index];
    if (!access || status < 400 || [FAILED_DEPENDENCY, 404, 503].includes(status)) continue;
    if (code !== "precondition_failed") {
      const ErrorType = code === "operation_refused" ? OperationRefused : Refused;
      return { error: new ErrorType(status, code, detail, false, access.table), access };
    }
    const error = new PreconditionFailed(status, code, detail, false, access.table);
    error.etag = result.etag ?? "";
    error.version = result.version;
    return { error, access };
  }
  return undefined;
}

interface CurrentVersion {
  etag?: string;
  version?: number;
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
