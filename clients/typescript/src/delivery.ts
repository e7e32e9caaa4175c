// Executes a `RetryPlan` with real requests and timers.

import { Unavailable } from "./errors.js";
import type { RequestKind } from "./hedging.js";
import { Nodes } from "./nodes.js";
import type { Problem, Reply } from "./replies.js";
import { RetryPlan, type Step } from "./retry.js";
import type { RoutingKey } from "./ring.js";
import type { Message, Transport, TransportFailure } from "./transport.js";

export interface Request extends Omit<Message, "headers"> {
  headers?: Record<string, string>;
  signal?: AbortSignal | undefined;
  /** The key to route by, if the request addresses one partition key. */
  routingKey?: RoutingKey | undefined;
  /** The table whose change feed or history the request reads. */
  feedTable?: string | undefined;
  kind?: RequestKind;
  /** The long-poll duration. */
  waitMs?: number;
  /** Whether the idempotency key was generated for this call, so no earlier call has sent it. */
  hasGeneratedKey?: boolean;
  /** Whether the request must not be retried after a node may have received it. */
  sendOnce?: boolean | undefined;
  /** URLs of endpoints to try last, because they failed to reach a quorum for part of a batch. */
  avoid?: readonly string[];
}

export interface Settings {
  endpoints: readonly string[];
  /** Headers common to all requests. */
  headers: Record<string, string>;
  /** Timeout per attempt. */
  timeoutMs: number;
  transport: Transport;
}

export class Delivery {
  readonly #settings: Settings;
  readonly #nodes: Nodes;

  constructor(settings: Settings) {
    const { endpoints, headers, transport } = settings;
    this.#settings = settings;
    this.#nodes = new Nodes(endpoints, (url, path, timeoutMs, signal) =>
      transport.roundTrip(url, { method: "GET", path, headers }, timeoutMs, signal),
    );
  }

  get endpointCount(): number {
    return this.#settings.endpoints.length;
  }

  /** Records the result of one request in a batch. See `Nodes.recordOutcome`. */
  recordOutcome(quorumFailures: Set<string>, { endpoint }: Reply, result: Problem): void {
    if (endpoint !== undefined) this.#nodes.recordOutcome(quorumFailures, endpoint, result);
  }

  /** Returns the final response, of any status.
   * @throws Unavailable if no node responds. */
  async send(request: Request): Promise<Reply> {
    const requests = new RequestGroup(this.#settings, request);
    try {
      return await this.#send(request, requests);
    } finally {
      requests.cancelAll();
      this.#nodes.onCallEnd();
    }
  }

  async #send(request: Request, requests: RequestGroup): Promise<Reply> {
    const { waitMs = 0, routingKey, kind = "many", body, method, sendOnce, avoid } = request;
    const { timeoutMs } = this.#settings;
    const isWrite = method !== "GET";
    const bodyLength = body?.length ?? 0;
    // Omit attempt headers in browsers: a browser may resend a request by itself.
    const hasGeneratedKey = request.hasGeneratedKey === true && pageOrigin() === undefined;
    const info = { kind, routingKey, isWrite, hasGeneratedKey, bodyLength, waitMs, timeoutMs };
    const idempotencyKey = request.headers?.["idempotency-key"];
    const hasKey = idempotencyKey !== undefined;
    const plan = new RetryPlan(this.#nodes, {
      ...info,
      hasKey,
      sendOnce,
      avoid,
      feedTable: request.feedTable,
    });
    for (;;) {
      void this.#nodes.refresh();
      const step = plan.next();
      if (!step) break;
      requests.send(step);
      const completed = await requests.nextResult(step.until - this.#nodes.now());
      if (completed && plan.onResult(...completed)) break;
    }
    const { response, failures, isUncertain } = plan;
    if (response) return { ...response, mayBeStored: isUncertain, idempotencyKey };
    throw new Unavailable(unavailableMessage(failures, isUncertain), isUncertain, idempotencyKey);
  }
}

const PROBE: Message = { method: "GET", path: "/healthz", headers: {} };

/** The in-flight requests of one call. */
class RequestGroup {
  readonly #settings: Settings;
  readonly #request: Request;
  readonly #completed: [number, Reply | TransportFailure][] = [];
  /** The function that cancels each request, in the order in which they were sent. */
  readonly #cancels: (() => void)[] = [];
  #wake: () => void = () => {};
  /** The abort reason from the caller's signal. */
  #error: { reason: unknown } | undefined;

  constructor(settings: Settings, request: Request) {
    this.#settings = settings;
    this.#request = request;
    request.signal?.addEventListener("abort", this.#stop, { once: true });
    if (request.signal?.aborted) this.#stop();
  }

  #stop = (): void => {
    this.#error = { reason: this.#request.signal?.reason };
    this.#wake();
  };

  send({ endpoint, isProbe, headers }: Step): void {
    if (!endpoint || this.#error) return;
    const number = this.#cancels.length;
    const message = isProbe ? PROBE : this.#message(headers);
    const cancel = this.#settings.transport.send(endpoint.url, message, (result) => {
      this.#completed.push([number, result]);
      this.#wake();
    });
    this.#cancels.push(cancel);
  }

  #message(attemptHeaders: Step["headers"]): Message {
    const { method, path, headers, body, isRaw } = this.#request;
    const allHeaders = { ...this.#settings.headers, ...headers, ...attemptHeaders };
    return { method, path, headers: allHeaders, body, isRaw };
  }

  /** Waits for any request to complete. Returns undefined after `ms` milliseconds. */
  async nextResult(ms: number): Promise<[number, Reply | TransportFailure] | undefined> {
    if (this.#completed.length === 0 && !this.#error) {
      let timer: ReturnType<typeof setTimeout> | undefined;
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
        // After an event loop stall, timers fire before pending I/O. Yield once to process the I/O.
        const readFirst = () => {
          timer = setTimeout(resolve);
        };
        timer = setTimeout(readFirst, Math.max(ms, 0));
      });
      clearTimeout(timer);
    }
    if (this.#error) throw this.#error.reason;
    return this.#completed.shift();
  }

  /** Cancels all in-flight requests. */
  cancelAll(): void {
    this.#request.signal?.removeEventListener("abort", this.#stop);
    for (const cancel of this.#cancels) cancel();
  }
}

export function pause(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    const stop = () => {
      clearTimeout(timer);
      reject(signal?.reason);
    };
    const timer = setTimeout(() => {
      signal?.removeEventListener("abort", stop);
      resolve();
    }, ms);
    if (signal?.aborted) stop();
    else signal?.addEventListener("abort", stop, { once: true });
  });
}

/** Returns the page's origin, or undefined outside browsers. */
function pageOrigin(): string | undefined {
  const { location } = globalThis as { location?: { origin?: string } };
  return location?.origin || undefined;
}

function unavailableMessage(failures: ReadonlyMap<string, string>, isUncertain: boolean): string {
  const tried = [...failures].map(([endpoint, reason]) => `${endpoint}: ${reason}`).join("; ");
  return `no node responded (${tried}); ${advice(tried, isUncertain)}`;
}

function advice(tried: string, isUncertain: boolean): string {
  if (/certificate/i.test(tried)) {
    return "if the cluster uses a private CA, start Node.js with NODE_EXTRA_CA_CERTS=authority.pem";
  }
  const origin = pageOrigin();
  // In browsers, a CORS rejection is indistinguishable from an unreachable node.
  const corsHint = origin ? `; also check that \`origins\` in the node config lists ${origin}` : "";
  return isUncertain
    ? `the write may have been stored, so read before you write again${corsHint}`
    : `check the endpoints, or start a node with \`kinfold dev\`${corsHint}`;
}
