// HTTP responses from nodes or proxies, and their conversion to errors.

import { toText } from "./bytes.js";
import { DeduplicationExpired, OperationRefused, PreconditionFailed, Rejected } from "./errors.js";
import { parseObject } from "./json.js";

/** The headers of a response, by lowercase name. */
export type ResponseHeaders = Pick<Headers, "get">;

/** A complete HTTP response of any status. */
export interface HttpResponse {
  status: number;
  headers: ResponseHeaders;
  body: Uint8Array;
}

export interface Reply extends HttpResponse {
  /** Whether the request was a write that may have been stored despite an error. */
  mayBeStored: boolean;
  /** The request's idempotency key. */
  idempotencyKey?: string | undefined;
  /** The URL of the endpoint that responded. */
  endpoint?: string;
}

/** The body of an error response (RFC 9457). */
export interface Problem {
  status?: number;
  code?: string;
  detail?: string;
  stored?: string;
  request?: number;
  request_detail?: string;
  unknown_parameter?: string;
  missing_sort_key?: boolean;
}

/** Parses a response body. Returns an empty object if the body is not a JSON object. */
export function jsonBody(reply: HttpResponse): Problem {
  return parseObject(toText(reply.body));
}

/** Returns whether the item does not exist. Other 404s, such as an unknown table, are errors. */
export function isAbsent(status: number, body: Problem): boolean {
  return status === 404 && body.code === "not_found";
}

/** Returns whether a failed write may have been stored. Assumes so for a proxy's 5xx. */
export function mayBeStored(status: number, body: Problem): boolean {
  return (body.stored ?? (status >= 500 ? "maybe" : "no")) === "maybe";
}

/** Returns a response's warning about a write, if it has one. */
export function writeWarning(headers: ResponseHeaders): string | undefined {
  const warning = headers.get("kinfold-warning");
  return warning?.startsWith("not_") ? warning : undefined;
}

export const SORT_KEY_HINT =
  'the table has sort keys: pass [partition key, sort key], like ["ada", "0001"]';

/** Maps an error code to its class and `mayBeStored` value, which holds regardless of earlier
 * attempts. */
export const ERRORS_BY_CODE: ReadonlyMap<string, readonly [typeof Rejected, boolean]> = new Map([
  ["precondition_failed", [PreconditionFailed, false]],
  ["operation_refused", [OperationRefused, false]],
  ["outcome_forgotten", [DeduplicationExpired, true]],
] as const);

/** Builds the error for a rejection or a response from a non-kinfold server. For a chunk of a batch,
 * `requestIndexes` has each request's index in the caller's list. */
export function errorFromReply(
  reply: Reply,
  table?: string,
  requestIndexes: readonly number[] = [],
): Rejected {
  const body = reply.status >= 400 ? jsonBody(reply) : {};
  const { code = "" } = body;
  const message =
    body.detail === undefined ? fallbackDetail(reply) : errorDetail(body, requestIndexes);
  const [ErrorType, mayBeStored] = ERRORS_BY_CODE.get(code) ?? [Rejected, reply.mayBeStored];
  const detail =
    mayBeStored && body.stored === "no"
      ? `another attempt of this write may have been stored; this one failed: ${message}`
      : message;
  return new ErrorType(reply.status, code, detail, mayBeStored, table, reply.idempotencyKey);
}

/** Returns a server's error message, with the caller's key syntax and request index. */
function errorDetail(body: Problem, requestIndexes: readonly number[]): string {
  const { request } = body;
  // Other servers may send a `detail` that is not a string.
  const detail = body.missing_sort_key
    ? SORT_KEY_HINT
    : (body.request_detail ?? String(body.detail));
  if (typeof request !== "number") return detail;
  return `request ${requestIndexes[request] ?? request}: ${detail}`;
}

function fallbackDetail({ status, headers }: Reply): string {
  const target = headers.get("location");
  // Browsers hide the target of a redirect and report status 0.
  if (target !== null || status === 0) {
    return `the endpoint redirects to ${target ?? "another address"}: use that as the endpoint`;
  }
  return (
    `the response (HTTP ${status}) is not from a kinfold node: ` +
    "check the endpoint and any proxies"
  );
}
