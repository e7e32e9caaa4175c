// Batch requests.
//
// Results are returned in request order. Transient failures are retried, and each write has its own
// idempotency key so that retries are deduplicated.

import { toBytes } from "./bytes.js";
import { type Delivery, pause } from "./delivery.js";
import { PreconditionFailed, Rejected } from "./errors.js";
import { Item, JsonItem } from "./items.js";
import { type Key, partitionKey, query, sortKey } from "./keys.js";
import {
  type CallOptions,
  CONDITIONS,
  type Conditions,
  checkOptionNames,
  conditionHeaders,
  contextToken,
  type DeleteOptions,
  formatExpiry,
  newIdempotencyKey,
  type OperateOptions,
  PUT,
  type PutOptions,
  type ReadOptions,
} from "./options.js";
import { isolateOversized, sendIndividually } from "./oversized.js";
import {
  ERRORS_BY_CODE,
  errorFromReply,
  isAbsent,
  jsonBody,
  mayBeStored,
  type Problem,
  type Reply,
} from "./replies.js";
import { isRetryable, MAX_ATTEMPTS } from "./retry.js";
import {
  type Encoded,
  encode,
  encodeOperation,
  encodeUpdate,
  isJson,
  JSON_TYPE,
  kindOf,
  readBody,
  toJson,
} from "./values.js";
import type { Written } from "./written.js";

/** The server's limit on requests per batch. */
const MAX_REQUESTS = 1_000;
/** Maximum encoded size of a batch. Nodes accept 16 MiB, but every retry resends the whole
 * batch. */
const MAX_BYTES = 8 * 1024 * 1024;
/** Delay before transient failures are retried. Matches the server's `Retry-After`. */
const RETRY_DELAY_MS = 1_000;

interface ItemAddress {
  table: string;
  key: Key;
}

type Options<T> = Omit<T, "signal" | "timeoutMs">;
type Preconditions = Omit<Conditions, "version">;

export type BatchOptions = Pick<CallOptions, "signal" | "timeoutMs">;

const { signal: _, timeoutMs: _timeoutMs, ...WRITE } = PUT;
/** The fields that a batch request may have. */
const FIELDS = {
  ...WRITE,
  ...CONDITIONS,
  r: true,
  table: true,
  key: true,
  value: true,
  operation: true,
} as const;

/** One request of a batch. */
export type BatchRequest =
  | { get: ItemAddress & Options<ReadOptions> }
  | { put: ItemAddress & { value: unknown } & Options<PutOptions> & Conditions }
  | { delete: ItemAddress & Options<DeleteOptions> & Omit<Conditions, "ifAbsent"> }
  | { operate: ItemAddress & { operation: unknown } & Options<OperateOptions> & Preconditions };

/** One request of a transaction. A check tests a condition without writing the item. */
export type TransactionRequest = BatchRequest | { check: ItemAddress & Preconditions };

/** The result of a batch request: an item for get and operate, a causal context for put and delete,
 * or the error. With `version: true`, a put or delete returns a `Written`. */
export type BatchResult<A extends BatchRequest = BatchRequest> =
  | Rejected
  | (A extends { get: ItemAddress } | { operate: ItemAddress }
      ? Item<unknown>
      : A extends { put: { version: true } } | { delete: { version: true } }
        ? Written
        : string);

export type BatchResults<A extends readonly BatchRequest[]> = {
  -readonly [At in keyof A]: BatchResult<A[At]>;
};

/** The parsed result of one request in a batch or transaction. */
export type RequestResult = Item<unknown> | Written | Rejected;

/** A request of a batch or transaction. It shares no mutable value with the caller. */
export interface EncodedRequest {
  verb: string;
  fields: Record<string, unknown>;
  payload: Payload | undefined;
}

/** A put's value or an operation, as JSON text or as bytes, and the field that has it. */
type Payload = { field: "value" | "body" } & ({ json: string } | { bytes: Encoded["body"] });

interface PendingRequest {
  index: number;
  request: BatchRequest;
  text: string;
  /** The length of `text` in bytes. */
  size: number;
  isUncertain: boolean;
  /** URLs of the endpoints that failed to reach a quorum for this request. */
  quorumFailures: Set<string>;
}

export async function batch(
  delivery: Delivery,
  requests: readonly BatchRequest[],
  { signal, timeoutMs }: BatchOptions,
): Promise<(BatchResult | Written)[]> {
  // A delete with an empty context is a no-op whose result is the empty context.
  const results: RequestResult[] = requests.map(() => ({
    context: "",
    etag: "",
    version: undefined,
  }));
  const toSend = [...requests.entries()].filter(([, request]) => !isNoOp(request));
  let pending = await Promise.all(
    toSend.map(async ([index, request]): Promise<PendingRequest> => {
      const encoded = encodeRequest(request);
      if (encoded.verb !== "get") encoded.fields.idempotency_key ??= newIdempotencyKey();
      const text = await requestText(encoded);
      const size = toBytes(text).length;
      return { index, request, text, size, isUncertain: false, quorumFailures: new Set() };
    }),
  );
  for (let tries = 1; pending.length > 0; tries++) {
    const retries: PendingRequest[] = [];
    while (pending.length > 0) {
      const sizes = pending.slice(0, MAX_REQUESTS).map(({ size }) => size);
      const chunk = pending.slice(0, batchSize(sizes));
      const [first] = chunk;
      if (first && first.size > MAX_BYTES) {
        // A request that exceeds the batch size limit is sent individually.
        results[first.index] = await sendIndividually(delivery, first.request, signal);
        pending = pending.slice(1);
        continue;
      }
      const reply = await send(delivery, chunk, { signal, timeoutMs });
      // After a partial failure, the error response also contains the per-request results.
      const answers = JsonItem.parse(reply).list("answers");
      if (!answers) {
        const oversized = await isolateOversized(delivery, jsonBody(reply), chunk, signal);
        if (oversized.size === 0) throw batchError(reply, chunk);
        for (const [{ index }, result] of oversized) results[index] = result;
        pending = pending.filter((entry) => !oversized.has(entry));
        continue;
      }
      pending = pending.slice(chunk.length);
      for (const [position, entry] of chunk.entries()) {
        const answer = answers[position] ?? JsonItem.EMPTY;
        const fields: Problem = answer.fields;
        const status = fields.status ?? 0;
        delivery.recordOutcome(entry.quorumFailures, reply, fields);
        entry.isUncertain ||=
          !("get" in entry.request) && status >= 400 && mayBeStored(status, fields);
        results[entry.index] = parseResult(entry.request, answer, entry.isUncertain);
        if ("get" in entry.request && fields.code === "answer_too_large") {
          results[entry.index] = await sendIndividually(delivery, entry.request, signal);
        }
        if (isRetryable(status)) retries.push(entry);
      }
    }
    if (tries === MAX_ATTEMPTS) break;
    pending = retries;
    if (pending.length > 0) await pause(RETRY_DELAY_MS, signal);
  }
  return results.map((result, index) => {
    if (result instanceof Rejected || result instanceof Item) return result;
    return argumentsOf(requests[index] as BatchRequest).version ? result : result.context;
  });
}

/** Returns whether the request is a delete with an empty context. See `Table.delete`. */
export function isNoOp(request: TransactionRequest): boolean {
  return "delete" in request && contextToken(request.delete.context) === "";
}

/** Returns how many leading requests fit in one batch, given their sizes in bytes. */
export function batchSize(lengths: readonly number[]): number {
  let bytes = 0;
  let count = 0;
  for (const length of lengths.slice(0, MAX_REQUESTS)) {
    bytes += length + 1;
    if (bytes > MAX_BYTES) return Math.max(count, 1);
    count++;
  }
  return count;
}

function send(
  delivery: Delivery,
  chunk: readonly PendingRequest[],
  { signal, timeoutMs }: BatchOptions,
): Promise<Reply> {
  return delivery.send({
    method: "POST",
    path: `/v1/batch${query({ timeout_ms: timeoutMs })}`,
    headers: { "content-type": JSON_TYPE },
    body: `{"requests":[${chunk.map(({ text }) => text).join(",")}]}`,
    avoid: [...new Set(chunk.flatMap(({ quorumFailures }) => [...quorumFailures]))],
    signal,
  });
}

/** Builds the error for a rejected batch. Translates the server's index within the chunk to the
 * index in the caller's list. */
function batchError(reply: Reply, chunk: readonly PendingRequest[]): Rejected {
  const indexes = chunk.map(({ index }) => index);
  const { status, code, detail, mayBeStored } = errorFromReply(reply, undefined, indexes);
  // Earlier chunks may already have been applied.
  return new Rejected(status, code, detail, mayBeStored || (chunk[0]?.index ?? 0) > 0);
}

/** Parses a request's entry in the response to a batch or transaction. */
export function parseResult(
  request: TransactionRequest,
  item: JsonItem,
  isUncertain = false,
): RequestResult {
  const metadata = item.metadata();
  const { context, etag, version, warning } = metadata;
  const status = item.number("status") ?? 0;
  const code = item.text("code") ?? "";
  const foundNothing = ("get" in request || "delete" in request) && isAbsent(status, { code });
  if (status > 300 && !foundNothing) {
    const [ErrorType, mayBeStored] = ERRORS_BY_CODE.get(code) ?? [Rejected, isUncertain];
    const detail = item.text("detail") ?? "";
    const error = new ErrorType(status, code, detail, mayBeStored, argumentsOf(request).table);
    return error instanceof PreconditionFailed ? Object.assign(error, { etag, version }) : error;
  }
  return "get" in request || "operate" in request
    ? new Item(item.siblings(), metadata)
    : { context, etag, version, ...(warning && { warning }) };
}

/** Returns the item address and options of a request of any kind. */
export function argumentsOf(
  request: TransactionRequest,
): ItemAddress & PutOptions & ReadOptions & Conditions {
  return Object.values(request)[0];
}

/** Serializes one request of a batch or transaction as JSON. */
export async function requestText({ verb, fields, payload }: EncodedRequest): Promise<string> {
  const object = toJson(fields);
  if (!payload) return `{"${verb}":${object}}`;
  const member =
    "json" in payload
      ? `"${payload.field}":${payload.json}`
      : `"${payload.field}_base64":"${toBytes(await readBody(payload.bytes)).toBase64()}"`;
  return `{"${verb}":${object.slice(0, -1)},${member}}}`;
}

/** Encodes a request of a batch or transaction. A put of an item that was `read` is encoded like an
 * update. */
export function encodeRequest(request: TransactionRequest, read?: Item<unknown>): EncodedRequest {
  const verb = ["get", "put", "delete", "operate", "check"].find((name) => name in request);
  if (!verb) throw new TypeError("a request is one of get, put, delete and operate");
  const options = argumentsOf(request);
  checkOptionNames(options, FIELDS);
  const { r, w, quorum } = options;
  const fields: Record<string, unknown> = {
    ...keyFields(options),
    r,
    w,
    quorum,
    ...(verb !== "get" && writeFields(options)),
  };
  if ("operate" in request) {
    const { body } = encodeOperation(request.operate.operation);
    const contents = typeof body === "string" ? { json: body } : { bytes: body };
    return { verb: "operation", fields, payload: { field: "body", ...contents } };
  }
  if (!("put" in request)) return { verb, fields, payload: undefined };
  const { value, contentType } = request.put;
  if (value instanceof Item) throw new TypeError("cannot store an Item: write its `value`");
  const encoded = read ? encodeUpdate(value, read, contentType) : encode(value, contentType);
  fields.content_type = encoded.contentType;
  return { verb, fields, payload: valuePayload(value, encoded) };
}

/** Returns the JSON request fields that identify an item. */
export function keyFields({ table, key }: ItemAddress) {
  const sort = sortKey(key);
  return {
    table,
    partition_key_base64: toBytes(partitionKey(key)).toBase64(),
    sort_key_base64: sort === undefined ? undefined : toBytes(sort).toBase64(),
  };
}

function writeFields(write: PutOptions & Conditions) {
  const conditions = conditionHeaders(write, 0);
  return {
    context: contextToken(write.context) || undefined,
    expires: formatExpiry(write.expires),
    if_match: conditions["if-match"],
    if_none_match: conditions["if-none-match"],
    idempotency_key: write.idempotencyKey,
    replace: write.replace || undefined,
  };
}

/** Returns the payload of a put. A string that the caller has labelled as JSON may be anything, so
 * it is sent as bytes. */
function valuePayload(value: unknown, { body, contentType }: Encoded): Payload {
  const field = "value";
  if (kindOf(value) === "json") return { field, json: String(body) };
  const isText = typeof body === "string" && !isJson(contentType);
  return isText ? { field, json: toJson(body) } : { field, bytes: body };
}
