// Sends one HTTP request to one endpoint.
//
// Guarantees: the request ends when it is cancelled. A response of any status yields a `Reply`; only
// the absence of a response yields a `TransportFailure`.

import { type Dispatcher, dispatch, fetchDispatcher, isPlainHeaderValue } from "./dispatcher.js";
import { type HttpResponse, jsonBody, mayBeStored, type Reply } from "./replies.js";

/** The part of the platform's `fetch` that is used here. */
export type Fetch = (url: string, init: RequestInit) => Promise<Response>;

export interface Message {
  method: "GET" | "PUT" | "PATCH" | "POST" | "DELETE";
  path: string;
  /** Header values by lowercase name. */
  headers: Record<string, string>;
  body?: string | Uint8Array | undefined;
  /** Whether the caller wrote the path and headers, and receives the response's `Headers`. */
  isRaw?: boolean | undefined;
}

/** An attempt that failed without a response. */
export interface TransportFailure {
  reason: string;
  /** Whether the endpoint may have received the request. */
  wasSent: boolean;
}

/** A request in flight. */
export interface Exchange {
  /** Resolves with the complete response, and rejects if there is none. */
  response: Promise<HttpResponse>;
  /** Ends the request. If it is still waiting for a connection, it is never sent. */
  cancel: () => void;
}

export class Transport {
  readonly #fetch: Fetch | undefined;

  /** @param fetch The caller's replacement for the platform's `fetch`, if any. */
  constructor(fetch: Fetch | undefined) {
    this.#fetch = fetch;
  }

  /** Starts a request, and returns a function that cancels it. `onResult` is called once, unless the
   * request is cancelled first.
   * @throws TypeError if a header is invalid. */
  send(
    endpoint: string,
    message: Message,
    onResult: (result: Reply | TransportFailure) => void,
  ): () => void {
    const dispatcher = this.#dispatcherFor(message);
    const { response, cancel } = dispatcher
      ? dispatch(dispatcher, endpoint, message)
      : startFetch(this.#fetch ?? globalThis.fetch, endpoint, message);
    let isPending = true;
    const finish = (result: Reply | TransportFailure) => {
      if (!isPending) return;
      isPending = false;
      onResult(result);
    };
    response.then(
      (response) => finish(toReply(message, response)),
      (error: unknown) => finish(transportFailure(error)),
    );
    return () => {
      if (!isPending) return;
      isPending = false;
      cancel();
    };
  }

  /** Sends a request and waits up to `timeoutMs` for the complete response. Rejects if aborted. */
  roundTrip(
    endpoint: string,
    message: Message,
    timeoutMs: number,
    signal: AbortSignal,
  ): Promise<Reply | TransportFailure> {
    return new Promise((resolve, reject) => {
      signal.throwIfAborted();
      const stop = () => {
        cancel();
        clearTimeout(timer);
        signal.removeEventListener("abort", abort);
      };
      const finish = (result: Reply | TransportFailure) => {
        stop();
        resolve(result);
      };
      const abort = () => {
        stop();
        reject(signal.reason);
      };
      const cancel = this.send(endpoint, message, finish);
      const timeout = { reason: `no response within ${timeoutMs / 1000} s`, wasSent: true };
      const timer = setTimeout(() => finish(timeout), timeoutMs);
      signal.addEventListener("abort", abort);
    });
  }

  /** Returns the dispatcher for a request, or undefined if it needs `fetch`. That includes each
   * request that `fetch` might normalize or reject. */
  #dispatcherFor({ isRaw, headers }: Message): Dispatcher | undefined {
    if (this.#fetch || isRaw) return undefined;
    return Object.values(headers).every(isPlainHeaderValue) ? fetchDispatcher() : undefined;
  }
}

/** Starts a request with `fetch`.
 * @throws TypeError if a header is invalid. */
function startFetch(fetch: Fetch, endpoint: string, message: Message): Exchange {
  const controller = new AbortController();
  const init: RequestInit = {
    method: message.method,
    headers: new Headers(message.headers),
    body: message.body as BodyInit | undefined,
    signal: controller.signal,
    // Never contact a host that the user did not configure.
    redirect: "manual",
    // A browser cache would serve stale values.
    cache: "no-store",
  };
  const read = async (): Promise<HttpResponse> => {
    const response = await fetch(endpoint + message.path, init);
    const body = new Uint8Array(await response.arrayBuffer());
    return { status: response.status, headers: response.headers, body };
  };
  return { response: read(), cancel: () => controller.abort() };
}

function toReply({ method }: Message, response: HttpResponse): Reply {
  const { status, headers, body } = response;
  const isRejectedWrite = method !== "GET" && status >= 400;
  const isUncertain = isRejectedWrite && mayBeStored(status, jsonBody(response));
  return { status, headers, body, mayBeStored: isUncertain };
}

/** Node.js error codes for a connection that was never established. Browsers expose no code. */
const NOT_CONNECTED =
  /^(ECONNREFUSED|EHOSTUNREACH|ENETUNREACH|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|UNABLE_TO_.*|.*CERT.*)$/;

function transportFailure(error: unknown): TransportFailure {
  const { cause = error } = (error ?? {}) as { cause?: unknown };
  const { code = "", message = "" } = (cause ?? {}) as { code?: unknown; message?: unknown };
  return {
    reason: String(message || code || error),
    wasSent: !NOT_CONNECTED.test(String(code)),
  };
}
