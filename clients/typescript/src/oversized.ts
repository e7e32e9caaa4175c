// Sends oversized requests individually, outside their batch.

import type { BatchRequest, RequestResult } from "./batch.js";
import { toBytes } from "./bytes.js";
import type { Delivery } from "./delivery.js";
import { Rejected } from "./errors.js";
import { type Key, partitionKey, sortKey } from "./keys.js";
import type { Problem } from "./replies.js";
import { Table } from "./table.js";

/** Sends a request outside the batch, and returns its result or rejection. */
export async function sendIndividually(
  delivery: Delivery,
  request: BatchRequest,
  signal: AbortSignal | undefined,
): Promise<RequestResult> {
  try {
    if ("get" in request) {
      const { table, key, r, quorum } = request.get;
      return await new Table(delivery, table).get(key, { r, quorum, signal });
    }
    if ("put" in request) {
      const { table, key, value, ...options } = request.put;
      return await new Table(delivery, table).put(key, value, {
        ...options,
        version: true,
        signal,
      });
    }
    if ("delete" in request) {
      const { table, key, ...options } = request.delete;
      return await new Table(delivery, table).delete(key, { ...options, version: true, signal });
    }
    const { table, key, operation, ...options } = request.operate;
    return await new Table(delivery, table).operate(key, operation, { ...options, signal });
  } catch (error) {
    if (error instanceof Rejected) return error;
    throw error;
  }
}

interface SerializedRequest {
  request: BatchRequest;
  text: string;
}

/** Sends oversized puts individually after one of them caused the whole batch to be rejected.
 * Returns their results, which are empty if the rejection had another cause. */
export async function isolateOversized<S extends SerializedRequest>(
  delivery: Delivery,
  problem: Problem & { request?: number },
  chunk: readonly S[],
  signal: AbortSignal | undefined,
): Promise<Map<S, RequestResult>> {
  const results = new Map<S, RequestResult>();
  const rejected = chunk[problem.request ?? -1];
  if (!rejected || !("put" in rejected.request)) return results;
  const { table, key } = rejected.request.put;
  // Duplicate keys are invalid in a batch, but would succeed individually.
  if (chunk.filter(({ request }) => addressesItem(request, table, key)).length > 1) return results;
  const result = await sendIndividually(delivery, rejected.request, signal);
  if (result instanceof Rejected && result.code !== "too_large") return results;
  results.set(rejected, result);
  // Any put that is at least as large would cause the batch to be rejected again.
  for (const other of chunk) {
    const isSameTablePut = "put" in other.request && other.request.put.table === table;
    if (other === rejected || !isSameTablePut || other.text.length < rejected.text.length) continue;
    results.set(other, await sendIndividually(delivery, other.request, signal));
  }
  return results;
}

function addressesItem(request: BatchRequest, table: string, key: Key): boolean {
  const [address] = Object.values(request) as { table: string; key: Key }[];
  return address?.table === table && keyId(address.key) === keyId(key);
}

function keyId(key: Key): string {
  return [partitionKey(key), sortKey(key) ?? ""].map((part) => toBytes(part).join()).join("/");
}
