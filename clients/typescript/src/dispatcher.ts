// Sends requests through the HTTP client behind Node.js's `fetch`: undici's global dispatcher.
//
// Most of the cost of `fetch` is in its web streams, `Request` and `Response`. The dispatcher has
// none of them, but the same connections, certificates and proxy settings.

import { concat } from "./bytes.js";
import type { HttpResponse, ResponseHeaders } from "./replies.js";
import type { Exchange, Message } from "./transport.js";

/** The part of undici's `Dispatcher` that is used here. */
export interface Dispatcher {
  dispatch(request: Omit<Message, "isRaw"> & { origin: string }, handler: Handler): unknown;
}

interface Handler {
  onRequestStart(controller: Controller): void;
  onResponseStart(controller: Controller, status: number, headers: HeaderFields): void;
  onResponseData(controller: Controller, chunk: Uint8Array): void;
  onResponseEnd(): void;
  onResponseError(controller: Controller | undefined, error: unknown): void;
}

interface Controller {
  abort(reason: Error): void;
}

/** Header values by lowercase name. A repeated header has an array. */
type HeaderFields = Record<string, string | string[] | undefined>;

/** The global property in which undici shares its dispatcher. The number is the API's version. */
const GLOBAL_DISPATCHER = Symbol.for("undici.globalDispatcher.2");

/** The headers of `fetch` on which a proxy may act. */
const DEFAULT_HEADERS = {
  accept: "*/*",
  "accept-encoding": "gzip",
  "cache-control": "no-cache",
  "user-agent": "node",
};

/** The global `fetch` that was last examined, and whether it is Node.js's own. */
let examined: { fetch: unknown; isBuiltIn: boolean } | undefined;

/** Returns the dispatcher that the global `fetch` would use now. Returns undefined on other
 * platforms, and if a mock or a tracer has replaced `fetch`, because that must see the requests. */
export function fetchDispatcher(): Dispatcher | undefined {
  const { fetch } = globalThis;
  if (!examined || examined.fetch !== fetch) {
    // The source text also reveals a replacement that preceded this module's import.
    const source = typeof fetch === "function" ? Function.prototype.toString.call(fetch) : "";
    examined = { fetch, isBuiltIn: source.includes("internal/deps/undici") };
    // Node.js creates the dispatcher when one of undici's classes is first used.
    if (examined.isBuiltIn) new Headers();
  }
  if (!examined.isBuiltIn) return undefined;
  return (globalThis as { [GLOBAL_DISPATCHER]?: Dispatcher })[GLOBAL_DISPATCHER];
}

/** Returns whether a header value is printable ASCII, without spaces around it. */
export function isPlainHeaderValue(value: unknown): boolean {
  return typeof value === "string" && /^[!-~](?:[ -~]*[!-~])?$/.test(value);
}

/** Starts a request. The dispatcher follows no redirects. */
export function dispatch(dispatcher: Dispatcher, endpoint: string, message: Message): Exchange {
  const pathStart = endpoint.indexOf("/", "https://".length);
  const origin = pathStart < 0 ? endpoint : endpoint.slice(0, pathStart);
  const request = {
    origin,
    path: endpoint.slice(origin.length) + message.path,
    method: message.method,
    headers: { ...DEFAULT_HEADERS, ...message.headers },
    body: message.body,
  };
  const reader = new ResponseReader();
  try {
    dispatcher.dispatch(request, reader);
  } catch (error) {
    reader.onResponseError(undefined, error);
  }
  return { response: reader.result.promise, cancel: () => reader.cancel() };
}

/** Collects the response to one request. */
class ResponseReader implements Handler {
  readonly result = Promise.withResolvers<HttpResponse>();
  #controller: Controller | undefined;
  #isCancelled = false;
  #status = 0;
  #fields: HeaderFields = {};
  #chunks: Uint8Array[] = [];

  cancel(): void {
    this.#isCancelled = true;
    this.#controller?.abort(new Error("the request was cancelled"));
  }

  /** Runs when a connection is ready, before anything is sent on it. */
  onRequestStart(controller: Controller): void {
    this.#controller = controller;
    if (this.#isCancelled) this.cancel();
  }

  /** Runs for each informational response too, before the final one. */
  onResponseStart(_: Controller, status: number, fields: HeaderFields): void {
    this.#status = status;
    this.#fields = fields;
  }

  onResponseData(_: Controller, chunk: Uint8Array): void {
    this.#chunks.push(chunk);
  }

  onResponseEnd(): void {
    this.#controller = undefined;
    const headers = new FieldHeaders(this.#fields);
    const response = { status: this.#status, headers, body: concat(this.#chunks) };
    const isCompressed = headers.get("content-encoding")?.toLowerCase() === "gzip";
    this.result.resolve(isCompressed && response.body.length > 0 ? gunzip(response) : response);
  }

  /** Reports the error as `fetch` does. */
  onResponseError(_: Controller | undefined, cause: unknown): void {
    this.result.reject(new TypeError("the request failed", { cause }));
  }
}

class FieldHeaders implements ResponseHeaders {
  readonly #fields: HeaderFields;

  constructor(fields: HeaderFields) {
    this.#fields = fields;
  }

  get(name: string): string | null {
    const value = this.#fields[name];
    return Array.isArray(value) ? value.join(", ") : (value ?? null);
  }
}

/** Decodes a response that a proxy has compressed. */
async function gunzip(response: HttpResponse): Promise<HttpResponse> {
  const compressed = new Blob([response.body as BlobPart]).stream();
  const decoded = new Response(compressed.pipeThrough(new DecompressionStream("gzip")));
  return { ...response, body: new Uint8Array(await decoded.arrayBuffer()) };
}
