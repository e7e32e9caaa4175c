// HTTP responses from nodes or proxies, and their conversion to errors.

import { toText } from "./bytes.js";
import { OperationRefused, OutcomeForgotten, PreconditionFailed, Refused } from "./errors.js";

export interface Reply {
  status: number;
  headers: Headers;
  body: Uint8Array;
  /** Whether the request was a write that may have been stored despite an error. */
  mayBeStored: boolean;
  /** The request's idempotency key. */
  idempotencyKey?: string | undefined;
}

/** The body of an error response (RFC 9457). */
export interface Problem {
  status?: number;
  code?: string;
  detail?: string;
  stored?: string;
}

/** Parses a response body. Returns an empty object if the body is not a JSON object. */
export function jsonBody(reply: Reply): Problem {
  try {
    const body: unknown = JSON.parse(toText(reply.body));
    return typeof body === "object" && body !== null ? body : {};
  } catch {
    return {};
  }
}

/** Returns whether the item does not exist. Other 404s, such as an unknown table, are errors. */
export function isAbsent(status: number, body: Problem): boolean {
  return status === 404 && body.code === "not_found";
}

/** Returns whether a failed write may have been stored. Assumes so for a proxy's 5xx. */
export function mayBeStored(status: number, body: Problem): boolean {
  return (body.stored ?? (status >= 500 ? "maybe" : "no")) === "maybe";
}

/** Returns a response's `not_indexed` warning, if it has one. */
export function indexWarning(headers: Headers): string | undefined {
  const warning = headers.get("kinfold-warning");
  return warning?.startsWith("not_indexed") ? warning : undefined;
}

export const SORT_KEY_HINT =
  'the table has sort keys: pass [partition key, sort key], like ["ada", "0001"]';

/** Maps an error code to its class and `mayBeStored` value, which holds regardless of earlier
 * attempts. */
export const ERRORS_BY_CODE: ReadonlyMap<string, readonly [typeof Refused, boolean]> = new Map([
  ["precondition_failed", [PreconditionFailed, false]],
  ["operation_refused", [OperationRefused, false]],
  ["outcome_forgotten", [OutcomeForgotten, true]],
] as const);

/** Builds the error for a rejection or a response from a non-kinfold server. */
export function errorFromReply(reply: Reply, table?: string): Refused {
  const body = reply.status >= 400 ? jsonBody(reply) : {};
  const { code = "", detail = fallbackDetail(reply) } = body;
  // Replace the URL path in the server's hint with this client's key syntax. Other servers may send
  // a `detail` that is not a string.
  const message = String(detail).replace(/the table has sort keys:.*/, SORT_KEY_HINT);
  const [ErrorType, mayBeStored] = ERRORS_BY_CODE.get(code) ?? [Refused, reply.mayBeStored];
  return new ErrorType(reply.status, code, message, mayBeStored, table, reply.idempotencyKey);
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
