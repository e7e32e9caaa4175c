// Batch requests.
//
// Results are returned in request order. Transient failures are retried, and each write has its own
// idempotency key so that retries are deduplicated.

import { toBase64, toBytes, toText } from "./bytes.js";
import { type Delivery, pause } from "./delivery.js";
import { Refused } from "./errors.js";
import { Item, JsonItem } from "./items.js";
import { elements, members } from "./json.js";
import { type Key, partitionKey, sortKey } from "./keys.js";
import {
  checkOptionNames,
  contextToken,
  type DeleteOptions,
  formatExpiry,
  newIdempotencyKey,
  type OperateOptions,
  PUT,
  type PutOptions,
} from "./options.js";
import { isolateOversized, sendIndividually } from "./oversized.js";
import {
  errorFromReply,
  isAbsent,
  jsonBody,
  mayBeStored,
  type Problem,
  type Reply,
} from "./replies.js";
import { isRetryable, MAX_ATTEMPTS } from "./retry.js";
import { encode, isJson, JSON_TYPE, toJson } from "./values.js";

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

type Options<T> = Omit<T, "signal">;

const { signal: _, ...WRITE } = PUT;
/** The fields that a batch request may have. */
const FIELDS = { ...WRITE, table: true, key: true, value: true, operation: true } as const;

/** One request of a batch. */
export type Ask =
  | { get: ItemAddress }
  | { put: ItemAddress & { value: unknown } & Options<PutOptions> }
  | { delete: ItemAddress & Options<DeleteOptions> }
  | { operate: ItemAddress & { operation: unknown } & Options<OperateOptions> };

/** The result of a batch request: an item for get and operate, a causal context for put and delete,
 * or the error. */
export type Answer<A extends Ask = Ask> =
  Refused | (A extends { get: ItemAddress } | { operate: ItemAddress } ? Item<unknown> : string);

export type Answers<A extends readonly Ask[]> = { -readonly [At in keyof A]: Answer<A[At]> };

interface PendingRequest {
  index: number;
  request: Ask;
  text: string;
  isUncertain: boolean;
}

export async function batch(
  delivery: Delivery,
  requests: readonly Ask[],
  signal: AbortSignal | undefined,
): Promise<Answer[]> {
  // A delete with an empty context is a no-op whose result is the empty context.
  const results: Answer[] = requests.map(() => "");
  let pending = requests.flatMap((request, index): PendingRequest[] =>
    "delete" in request && contextToken(request.delete.context) === ""
      ? []
      : [{ index, request, text: encodeRequest(request), isUncertain: false }],
  );
  for (let tries = 1; pending.length > 0; tries++) {
    const retries: PendingRequest[] = [];
    while (pending.length > 0) {
      const chunk = pending.slice(0, batchSize(pending.slice(0, MAX_REQUESTS).map(length)));
      const [first] = chunk;
      if (first && length(first) > MAX_BYTES) {
        // A request that exceeds the batch size limit is sent individually.
        results[first.index] = await sendIndividually(delivery, first.request, signal);
        pending = pending.slice(1);
        continue;
      }
      const reply = await send(delivery, chunk, signal);
      // After a partial failure, the error response also contains the per-request results.
      if (!("answers" in jsonBody(reply))) {
        const oversized = await isolateOversized(delivery, jsonBody(reply), chunk, signal);
        if (oversized.size === 0) throw batchError(reply, chunk);
        for (const [{ index }, result] of oversized) results[index] = result;
        pending = pending.filter((entry) => !oversized.has(entry));
        continue;
      }
      pending = pending.slice(chunk.length);
      const resultTexts = elements(members(toText(reply.body)).get("answers") ?? "[]");
      for (const [position, entry] of chunk.entries()) {
        const text = resultTexts[position] ?? "{}";
        const fields = JSON.parse(text) as Problem;
        const status = fields.status ?? 0;
        entry.isUncertain ||=
          !("get" in entry.request) && status >= 400 && mayBeStored(status, fields);
        results[entry.index] = parseResult(entry, text, fields);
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
  return results;
}

function length({ text }: PendingRequest): number {
  return toBytes(text).length;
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
  signal: AbortSignal | undefined,
): Promise<Reply> {
  return delivery.send({
    method: "POST",
    path: "/v1/batch",
    headers: { "content-type": JSON_TYPE },
    body: `{"requests":[${chunk.map(({ text }) => text).join(",")}]}`,
    signal,
  });
}

/** Builds the error for a rejected batch. Translates the server's index within the chunk to the
 * index in the caller's list. */
function batchError(reply: Reply, chunk: readonly PendingRequest[]): Refused {
  const { status, code, detail, mayBeStored } = errorFromReply(reply);
  const message = detail.replace(/^request (\d+)(?=:)/, (match, index: string) => {
    const entry = chunk[Number(index)];
    return entry ? `request ${entry.index}` : match;
  });
  // Earlier chunks may already have been applied.
  return new Refused(status, code, message, mayBeStored || (chunk[0]?.index ?? 0) > 0);
}

function parseResult(
  { request, isUncertain }: PendingRequest,
  text: string,
  fields: Problem,
): Answer {
  const { status = 0, code = "", detail = "" } = fields;
  if (status > 300 && !isAbsent(status, fields))
    return new Refused(status, code, detail, isUncertain, tableOf(request));
  const item = new JsonItem(text);
  const metadata = item.metadata();
  return "get" in request || "operate" in request
    ? new Item(item.siblings(), metadata)
    : metadata.context;
}

function tableOf(request: Ask): string | undefined {
  const [address] = Object.values(request) as ItemAddress[];
  return address?.table;
}

/** Serializes one request of a batch as JSON. */
function encodeRequest(request: Ask): string {
  if ("get" in request) return toJson({ get: checkedKeyFields(request.get) });
  if ("delete" in request) return toJson({ delete: writeFields(request.delete) });
  if ("operate" in request) {
    return toJson({
      operation: { ...writeFields(request.operate), body: request.operate.operation },
    });
  }
  if (!("put" in request)) throw new TypeError("a request is one of get, put, delete and operate");
  return toJson({
    put: {
      ...writeFields(request.put),
      ...valueFields(request.put.value, request.put.contentType),
    },
  });
}

function checkedKeyFields(fields: ItemAddress) {
  checkOptionNames(fields, FIELDS);
  return keyFields(fields);
}

/** Returns the JSON request fields that identify an item. */
export function keyFields({ table, key }: ItemAddress) {
  const sort = sortKey(key);
  return {
    table,
    partition_key_base64: toBase64(toBytes(partitionKey(key))),
    sort_key_base64: sort === undefined ? undefined : toBase64(toBytes(sort)),
  };
}

function writeFields(write: ItemAddress & Options<PutOptions>) {
  return {
    ...checkedKeyFields(write),
    context: contextToken(write.context) || undefined,
    expires: formatExpiry(write.expires),
    w: write.w,
    quorum: write.quorum,
    idempotency_key: write.idempotencyKey ?? newIdempotencyKey(),
  };
}

/** Returns the JSON request fields for a value and its content type. */
export function valueFields(value: unknown, type: string | undefined) {
  const { body, contentType } = encode(value, type);
  const isBytes = value instanceof Uint8Array || (typeof value === "string" && isJson(contentType));
  return isBytes
    ? { value_base64: toBase64(toBytes(body)), content_type: contentType }
    : { value, content_type: contentType };
}
