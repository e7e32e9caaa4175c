// The table handle.

import { type ChangesOptions, changes, durationMs, readCursor } from "./changes.js";
import { type CountOptions, count, type IndexCountOptions } from "./counts.js";
import { type Delivery, pause, type Request } from "./delivery.js";
import type { FieldConflict, MergePatch, PatchOperation } from "./documents.js";
import { Rejected } from "./errors.js";
import { type HotKeys, type HotKeysOptions, readHotKeys } from "./hotkeys.js";
import {
  type IndexValue,
  type QueryOptions,
  type QueryPageOptions,
  queryIndex,
  queryPage,
} from "./indexes.js";
import { Change, type Entry, HistoryRecord, Item, parseItem } from "./items.js";
import { itemPath, type Key, type KeyPart, partitionKey, query } from "./keys.js";
import { type ListOptions, list } from "./lists.js";
import {
  CONDITIONS,
  type ConditionalOperateOptions,
  type Conditions,
  checkOptionNames,
  conditionHeaders,
  contextToken,
  DELETE,
  type DeleteOptions,
  formatExpiry,
  GET,
  type GetOptions,
  OPERATE,
  type OperateOptions,
  type OptionNames,
  PUT,
  type PutOptions,
  READ,
  type ReadOptions,
  toEtag,
  type Unconditional,
  type WatchOptions,
  writeHeaders,
} from "./options.js";
import { type Page, type PageOptions, page } from "./pages.js";
import { errorFromReply, jsonBody, type Reply, SORT_KEY_HINT } from "./replies.js";
import { type Encoded, encode, encodeOperation, encodeUpdate, readBody, toJson } from "./values.js";
import { parseWriteResult, type Written } from "./written.js";
import { createToken, type YjsAccess, type YjsTokenOptions } from "./yjs.js";

/** Maximum read-modify-write attempts in an eventual table. A retry is needed when concurrent
 * writers reach the table's `max_siblings`. */
export const MAX_UPDATE_ATTEMPTS = 10;
/** Maximum read-modify-write attempts in a strict table. Enough for dozens of competing writers. */
const MAX_STRICT_UPDATE_ATTEMPTS = 100;
/** Maximum random delay between update attempts, to spread out competing writers. The delays add up
 * to more than the one second for which an expired item can remain visible. */
export const MAX_UPDATE_BACKOFF_MS = 400;

export interface UpdateOptions<T>
  extends Omit<PutOptions, "context" | "idempotencyKey" | "replace"> {
  /** Merges the values of concurrent writes (siblings) into one. */
  fold?: ((versions: T[]) => T | Promise<T>) | undefined;
}

const UPDATE: OptionNames<UpdateOptions<unknown>> = {
  signal: true,
  quorum: true,
  timeoutMs: true,
  w: true,
  expires: true,
  contentType: true,
  fold: true,
};

/** A handle to a table with values of type `T`. */
export class Table<T = unknown> {
  readonly #delivery: Delivery;

  /** @internal */
  constructor(
    delivery: Delivery,
    readonly name: string,
  ) {
    this.#delivery = delivery;
  }

  /** Reads an item. If the item does not exist, its `exists` is false. With `ifNoneMatch`, returns
   * undefined if the item still has that ETag, after waiting up to `wait` for a change. */
  get(key: Key, options: WatchOptions): Promise<Item<T> | undefined>;
  get(key: Key, options?: GetOptions): Promise<Item<T>>;
  async get(key: Key, options: Partial<WatchOptions> = {}): Promise<Item<T> | undefined> {
    checkOptionNames(options, GET);
    const { r, quorum, timeoutMs, stale, siblings, ifNoneMatch, wait, signal } = options;
    const headers = conditionHeaders(options, 0);
    if (ifNoneMatch !== undefined) headers["if-none-match"] = toEtag(ifNoneMatch, "ifNoneMatch");
    const reply = await this.#send(key, {
      method: "GET",
      kind: "read",
      path: query({ r, quorum, timeout_ms: timeoutMs, stale: stale || undefined, siblings, wait }),
      headers,
      waitMs: wait === undefined ? 0 : durationMs(wait),
      signal,
    });
    return reply.status === 304 ? undefined : parseItem(reply, this.name, siblings);
  }

  /** Explains a read: which replicas responded, and how their siblings were merged. */
  async explain(key: Key, options: ReadOptions = {}): Promise<Record<string, unknown>> {
    checkOptionNames(options, READ);
    const { r, quorum, timeoutMs, signal } = options;
    const path =
      itemPath(this.name, key) + query({ explain: true, r, quorum, timeout_ms: timeoutMs });
    const reply = await this.#delivery.send({ method: "GET", path, signal });
    if (reply.status !== 200) throw errorFromReply(reply, this.name);
    return { ...jsonBody(reply) };
  }

  /** Returns the partition keys that got at least 1% of the table's recent requests. `timeoutMs`
   * limits the wait for each node. */
  hotKeys(options: HotKeysOptions = {}): Promise<HotKeys> {
    return readHotKeys(this.#delivery, this.name, options);
  }

  /** Returns a token with which `y-websocket` opens one room. */
  yjsToken(room: string, access: YjsAccess, options: YjsTokenOptions = {}): Promise<string> {
    return createToken(this.#delivery, this.name, { room, access }, options);
  }

  /** Returns a Yjs document for `Y.applyUpdate`. It is empty if the item does not exist. */
  async yjsDocument(room: string, options: ReadOptions = {}): Promise<Uint8Array> {
    const { value = Uint8Array.of(0, 0) } = await this.get(room, options);
    if (value instanceof Uint8Array) return value;
    throw new TypeError("the item is not a Yjs document: the table's reconciler must be yjs");
  }

  /** Stores a Yjs update, which then reaches the room's clients. */
  async yjsApply(room: string, update: Uint8Array, options: OperateOptions = {}): Promise<void> {
    await this.operate(room, update, { ...options, minimal: true });
  }

  /** Writes a value and returns the causal context for the next write. Without a `context`, the
   * write replaces nothing and becomes a sibling of existing values until they are merged.
   *
   * Without a `context`, a write to an existing text or list, or one that omits a field of a JSON
   * document, is rejected with the code `precondition_required`. `replace` overwrites the version
   * that the node reads.
   *
   * In a text or list, the error code `stored_before` means that the edit was stored but has no
   * context to continue from. Do not repeat the edit: read the item for a new context.
   *
   * In a strict table, the write replaces the current value. `ifMatch` requires the item to have
   * the given ETag, and `ifAbsent` requires that it does not exist. A conditional write returns the
   * context, ETag and version.
   * @throws PreconditionFailed if the condition does not hold. */
  put(key: Key, value: T, options?: PutOptions & Unconditional): Promise<string>;
  put(key: Key, value: T, options: PutOptions & Conditions): Promise<Written>;
  async put(key: Key, value: T, options: PutOptions & Conditions = {}): Promise<string | Written> {
    const reply = await this.#put(key, value, options);
    return writeReturnValue(options, parseWriteResult(reply, this.name));
  }

  /** Writes like `put`, and returns the item merged with any concurrent writes. */
  async putAndGet(key: Key, value: T, options: PutOptions & Conditions = {}): Promise<Item<T>> {
    return parseItem(await this.#put(key, value, options, "return=representation"), this.name);
  }

  async #put(
    key: Key,
    value: unknown,
    options: PutOptions & Conditions,
    prefer?: string,
  ): Promise<Reply> {
    checkOptionNames(options, { ...PUT, ...CONDITIONS });
    const { expires, w, quorum, timeoutMs, signal } = options;
    const replace = options.replace || undefined;
    if (value instanceof Item) throw new TypeError("cannot store an Item: write its `value`");
    const encoded = encode(value, options.contentType);
    const body = await readBody(encoded.body);
    const request: Request = {
      method: "PUT",
      kind: "write",
      path: query({ expires: formatExpiry(expires), w, quorum, timeout_ms: timeoutMs, replace }),
      headers: {
        ...writeHeaders(options),
        ...conditionHeaders(options, body.length),
        ...(prefer && { prefer }),
        "content-type": encoded.contentType,
      },
      hasGeneratedKey: options.idempotencyKey === undefined,
      body,
      signal,
    };
    return this.#send(key, request);
  }

  /** Deletes the siblings that `context` covers, or the current item if no context is given.
   * Deleting a missing item succeeds unless `ifMatch` is set; see `put`. */
  delete(key: Key, options?: DeleteOptions & Unconditional): Promise<string>;
  delete(key: Key, options: DeleteOptions & Omit<Conditions, "ifAbsent">): Promise<Written>;
  async delete(
    key: Key,
    options: DeleteOptions & Omit<Conditions, "ifAbsent"> = {},
  ): Promise<string | Written> {
    const { ifAbsent: _, ...conditions } = CONDITIONS;
    checkOptionNames(options, { ...DELETE, ...conditions });
    const { context, w, quorum, timeoutMs, signal } = options;
    // An empty context covers no writes. Omitting it would delete unread values.
    if (contextToken(context) === "")
      return writeReturnValue(options, { context: "", etag: "", version: undefined });
    const request: Request = {
      method: "DELETE",
      kind: "write",
      path: query({ w, quorum, timeout_ms: timeoutMs }),
      headers: { ...writeHeaders(options), ...conditionHeaders(options, 0) },
      hasGeneratedKey: options.idempotencyKey === undefined,
      signal,
    };
    return writeReturnValue(options, parseWriteResult(await this.#send(key, request), this.name));
  }

  /** Performs a read-modify-write and returns the new value. Concurrent writes become siblings,
   * which the next update merges with `fold`.
   *
   * In an `lww` table, concurrent updates can overwrite each other. Use a table without a
   * reconciler, or `json`, which merges by field, to avoid lost updates.
   *
   * The item keeps its expiry time and content type unless the options name others, and the numbers
   * that `change` leaves alone keep their digits.
   *
   * @param change Receives undefined if the item does not exist. May be called more than once.
   * @throws Conflict if the item has siblings and `fold` is not given.
   * @throws TypeError if a number could stand for several stored ones that JavaScript has rounded,
   * or if a string or JSON would replace a value whose charset is not UTF-8. */
  async update(
    key: Key,
    change: (value: T | undefined) => T | Promise<T>,
    options: UpdateOptions<T> = {},
  ): Promise<T> {
    checkOptionNames(options, UPDATE);
    if (typeof change !== "function") {
      throw new TypeError("`change` must be a function; use put() to write a value");
    }
    const { fold, ...putOptions } = options;
    const { quorum, timeoutMs, signal, expires = "keep" } = putOptions;
    for (let tries = 1; ; tries++) {
      const item = await this.get(key, { quorum, timeoutMs, signal });
      const skipMerge = item.versions.length < 2 || fold === undefined;
      const value = await change(skipMerge ? item.value : await fold([...item.versions]));
      if (value instanceof Item) throw new TypeError("cannot store an Item: write its `value`");
      const { body, contentType } = encodeUpdate(value, item, putOptions.contentType);
      try {
        const write = { ...putOptions, contentType, expires, context: item.context };
        parseWriteResult(await this.#put(key, body, write), this.name);
        return value;
      } catch (error) {
        const code = error instanceof Rejected ? error.code : "";
        // The edit of a text or list is stored, and the caller needs no new context.
        if (code === "stored_before") return value;
        // Another read could return this change, which would then be applied twice.
        if (error instanceof Rejected && error.mayBeStored) throw error;
        const isRetryable = code === "too_many_siblings" || code === "version_too_old";
        const limit = isRetryable ? MAX_UPDATE_ATTEMPTS : 0;
        if (tries >= (code === "precondition_failed" ? MAX_STRICT_UPDATE_ATTEMPTS : limit))
          throw error;
      }
      await pause(Math.random() * MAX_UPDATE_BACKOFF_MS, signal);
    }
  }

  /** Applies a data type operation and returns the updated item. The item has no value if
   * `minimal` is set or the access key lacks read permission.
   *
   * With `minimal`, the item's context describes the caller's edited text or list; see `put` for
   * `stored_before`. For other data types, it covers nothing that the caller has not read, so read
   * the item before a `clear` or `delete`.
   * @throws PreconditionFailed if a condition does not hold. */
  async operate(
    key: Key,
    operation: unknown,
    options: ConditionalOperateOptions & { minimal?: boolean | undefined } = {},
  ): Promise<Item<T>> {
    return this.#operate(key, "POST", encodeOperation(operation), options);
  }

  /** Changes a JSON document and returns the result. An array is a JSON Patch (RFC 6902), whose
   * indexes refer to the version of `context`. An object is a merge patch (RFC 7396). */
  async patch(
    key: Key,
    patch: MergePatch<T> | readonly PatchOperation[],
    options: ConditionalOperateOptions & { minimal?: boolean | undefined } = {},
  ): Promise<Item<T>> {
    const contentType = `application/${Array.isArray(patch) ? "json" : "merge"}-patch+json`;
    return this.#operate(key, "PATCH", { body: toJson(patch), contentType }, options);
  }

  /** Returns the conflicts of a JSON document. An absent item has none. */
  async conflicts(key: Key, options: ReadOptions = {}): Promise<FieldConflict[]> {
    checkOptionNames(options, READ);
    const { r, quorum, timeoutMs, signal } = options;
    const path = query({ view: "conflicts", r, quorum, timeout_ms: timeoutMs });
    const reply = await this.#send(key, { method: "GET", kind: "read", path, signal });
    return parseItem<FieldConflict[]>(reply, this.name).value ?? [];
  }

  async #operate(
    key: Key,
    method: "POST" | "PATCH",
    { body, contentType }: Encoded,
    options: ConditionalOperateOptions & { minimal?: boolean | undefined },
  ): Promise<Item<T>> {
    checkOptionNames(options, { ...OPERATE, minimal: true });
    const { expires, w, quorum, timeoutMs, signal } = options;
    const parameters = query({ expires: formatExpiry(expires), w, quorum, timeout_ms: timeoutMs });
    const request: Request = {
      method,
      kind: "operate",
      path: (method === "POST" ? "/operations" : "") + parameters,
      headers: {
        ...writeHeaders(options),
        ...conditionHeaders(options, 0),
        ...(options.minimal && { prefer: "return=minimal" }),
        "content-type": contentType,
      },
      hasGeneratedKey: options.idempotencyKey === undefined,
      body: await readBody(body),
      signal,
    };
    return parseItem(await this.#send(key, request), this.name);
  }

  /** Iterates over the items of a partition key in sort key order, or over the whole table if no
   * key is given. Fetches pages as needed. With `filter`, the server returns only the items that
   * meet a PartiQL condition: `list("ada", { filter: "value.total > ?", params: [100] })`. */
  list(partition?: KeyPart, options: ListOptions = {}): AsyncGenerator<Entry<T>, void, undefined> {
    return list(this.#delivery, this.name, partition, options);
  }

  /** Returns one page of the items that `list` would return. `cursor` is the `next` or `previous`
   * of a page that was fetched with otherwise identical arguments. */
  page(partition?: KeyPart, options: PageOptions = {}): Promise<Page<T>> {
    return page(this.#delivery, this.name, partition, options);
  }

  /** Iterates over the items that have `value` in a secondary index, ordered by its sort field.
   * Values are typed: "42" does not match 42. A global index is eventually consistent. A local
   * index needs `partitionKey`. If it has a single field, `value` is optional. */
  query(
    index: string,
    value?: IndexValue,
    options: QueryOptions = {},
  ): AsyncGenerator<Entry<T>, void, undefined> {
    return queryIndex(this.#delivery, this.name, index, value, options);
  }

  /** Returns one page of a `query`. `cursor` is the `next` of the previous page. */
  queryPage(index: string, value?: IndexValue, options: QueryPageOptions = {}): Promise<Page<T>> {
    return queryPage(this.#delivery, this.name, index, value, options);
  }

  /** Counts the items that `list` would return, or with `index` those that `query` would. A local
   * index needs `partition`. The server reads the items page by page, so the time grows with their
   * number, and the result is not a snapshot. */
  count(partition?: KeyPart, options: CountOptions | IndexCountOptions = {}): Promise<number> {
    return count(this.#delivery, this.name, partition, options);
  }

  /** Iterates over the current state of the items that changed after a cursor, or from now on. To
   * synchronize a copy of the table, get a `cursor()`, scan the table, then resume from the
   * cursor. */
  changes(options: ChangesOptions = {}): AsyncGenerator<Change<T>, void, undefined> {
    return changes(this.#delivery, this.name, options, Change<T>);
  }

  /** Returns the current position of the change feed, for `changes()`. */
  cursor(options: Pick<ChangesOptions, "signal"> = {}): Promise<string> {
    return readCursor(this.#delivery, this.name, options.signal);
  }

  /** Iterates over every change to a strict table with `history`, in order for each item. The
   * options are those of `changes`, but their cursors are not interchangeable. */
  history(options: ChangesOptions = {}): AsyncGenerator<HistoryRecord<T>, void, undefined> {
    return changes(this.#delivery, this.name, options, HistoryRecord<T>, true);
  }

  /** Returns the current position of the history, for `history()`. */
  historyCursor(options: Pick<ChangesOptions, "signal"> = {}): Promise<string> {
    return readCursor(this.#delivery, this.name, options.signal, true);
  }

  /** Sends a single-item request. `request.path` is appended to the item's path. */
  async #send(key: Key, request: Request): Promise<Reply> {
    const path = itemPath(this.name, key) + request.path;
    const routingKey = [this.name, partitionKey(key)] as const;
    const reply = await this.#delivery.send({ ...request, path, routingKey });
    // Only a read or a delete may find no item. For any other request, 404 is a rejection.
    if (reply.status === 404 && request.method !== "GET" && request.method !== "DELETE") {
      throw errorFromReply(reply, this.name);
    }
    // Every response for an existing item includes a causal context.
    if (reply.status <= 300 && reply.headers.get("kinfold-context") === null) {
      if (!("cursor" in jsonBody(reply))) throw errorFromReply(reply, this.name);
      // Without a sort key, the server treated the request as a range query.
      const detail = `${SORT_KEY_HINT}; use list() to read all items of a partition key`;
      throw new Rejected(400, "bad_request", detail, false, this.name);
    }
    return reply;
  }
}

/** Returns the full result if any of the `Conditions` is set. Otherwise returns only the context,
 * for backward compatibility. */
function writeReturnValue(options: Conditions, written: Written): string | Written {
  const { ifMatch, ifAbsent, version } = options;
  return (ifMatch ?? ifAbsent ?? version) ? written : written.context;
}
