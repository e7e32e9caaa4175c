// Sends one HTTP request to one endpoint.
//
// Guarantees: the request ends on timeout or abort. A response of any status yields a `Reply`; only
// the absence of a response yields a `TransportFailure`.

import { jsonBody, mayBeStored, type Reply } from "./replies.js";

/** The part of the platform's `fetch` that is used here. */
export type Fetch = (url: string, init: RequestInit) => Promise<Response>;

export interface Message {
  method: "GET" | "PUT" | "PATCH" | "POST" | "DELETE";
  path: string;
  headers: Headers;
  body?: string | Uint8Array | undefined;
  signal?: AbortSignal | undefined;
}

/** An attempt that failed without a response. */
export interface TransportFailure {
  reason: string;
  /** Whether the endpoint may have received the request. */
  wasSent: boolean;
}

/** Sends a request and waits up to `timeoutMs` for the complete response. */
export async function roundTrip(
  fetch: Fetch,
  endpoint: string,
  message: Message,
  timeoutMs: number,
): Promise<Reply | TransportFailure> {
  const { method, path, headers, body, signal } = message;
  signal?.throwIfAborted();
  const controller = new AbortController();
  const abort = () => controller.abort();
  signal?.addEventListener("abort", abort);
  const timer = setTimeout(abort, timeoutMs);
  try {
    const response = await fetch(endpoint + path, {
      method,
      headers,
      body: body as BodyInit | undefined,
      signal: controller.signal,
      // Never contact a host that the user did not configure.
      redirect: "manual",
      // A browser cache would serve stale values.
      cache: "no-store",
    });
    const reply = {
      status: response.status,
      headers: response.headers,
      body: new Uint8Array(await response.arrayBuffer()),
    };
    const isRejectedWrite = method !== "GET" && reply.status >= 400;
    const stored = { ...reply, mayBeStored: false };
    return {
      ...reply,
      mayBeStored: isRejectedWrite && mayBeStored(reply.status, jsonBody(stored)),
    };
  } catch (error) {
    signal?.throwIfAborted();
    if (controller.signal.aborted) {
      return { reason: `no response within ${timeoutMs / 1000} s`, wasSent: true };
    }
    return transportFailure(error);
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }
}

/** Node.js error codes for a connection that was never established. Browsers expose no code. */
const NOT_CONNECTED =
  /^(ECONNREFUSED|EHOSTUNREACH|ENETUNREACH|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|UNABLE_TO_.*|.*CERT.*)$/;

function transportFailure(error: unknown): TransportFailure {
  const { cause = error } = error as { cause?: unknown };
  const { code = "", message = "" } = cause as { code?: unknown; message?: unknown };
  return {
    reason: String(message || code || error),
    wasSent: !NOT_CONNECTED.test(String(code)),
  };
}
