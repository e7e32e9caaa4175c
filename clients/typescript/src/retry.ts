// The retry, failover and hedging policy, as a state machine without I/O.
//
// Retries are safe because reads have no effect, and writes are deduplicated by their idempotency
// key. A raw write is sent once. All clients follow the policy described in docs/clients.md.

import { INITIAL_HEDGE_DELAY_MS, type RequestKind } from "./hedging.js";
import type { Endpoint, Nodes } from "./nodes.js";
import { jsonBody, type Reply } from "./replies.js";
import type { RoutingKey } from "./ring.js";
import type { TransportFailure } from "./transport.js";

/** Maximum attempts per request: more than the expected number of simultaneous node failures, but
 * few enough not to amplify overload. Failed connection attempts do not count, except that a round
 * in which no endpoint was reachable counts as one. */
export const MAX_ATTEMPTS = 5;
/** A call's deadline, as a multiple of the client's timeout. */
export const MAX_TIMEOUTS = 3;
/** After this many overload responses, the whole cluster is assumed to be overloaded and every
 * further attempt backs off. */
const OVERLOAD_THRESHOLD = 2;
/** Initial backoff. It doubles each time, so that a few retries span a node restart. */
export const INITIAL_BACKOFF_MS = 100;
/** Upper bound on `Retry-After`. A proxy may request as much as an hour. */
export const MAX_RETRY_AFTER_MS = 5_000;
/** Interval between liveness probes while a long poll or slow write is pending. */
export const PROBE_INTERVAL_MS = 1_000;
/** Timeout of a liveness probe. */
export const PROBE_TIMEOUT_MS = 500;
/** Probe timeout for single-item writes, which are latency-sensitive. Exceeds a normal process
 * pause. */
export const WRITE_PROBE_TIMEOUT_MS = 20;

/** Transient errors, after which a retry or another node may succeed. */
const RETRYABLE_STATUSES = [429, 502, 503, 504];

/** Rejections that depend on the item's state. They are not final if a later attempt was sent,
 * because that attempt may see a different state. */
const STATE_DEPENDENT_STATUSES = [404, 409, 412, 428];

/** The properties of a request that affect the retry policy. */
export interface RequestProfile {
  kind: RequestKind;
  /** The key to route by, if the request addresses one partition key. */
  routingKey: RoutingKey | undefined;
  /** The table whose change feed or history the request reads. */
  feedTable?: string | undefined;
  isWrite: boolean;
  /** Whether the idempotency key was generated for this call, so no earlier call has sent it. */
  hasGeneratedKey?: boolean;
  /** Whether the request must not be retried after a node may have received it. */
  sendOnce?: boolean | undefined;
  /** URLs of endpoints to try last. */
  avoid?: readonly string[] | undefined;
  /** Whether the request has an idempotency key from any source. */
  hasKey?: boolean;
  bodyLength: number;
  /** The long-poll duration. */
  waitMs: number;
  /** Timeout per attempt. */
  timeoutMs: number;
}

/** The next action: send the request or a liveness probe to `endpoint`, if set, then wait for any
 * result until the time `until`. */
export interface Step {
  endpoint?: Endpoint;
  isProbe: boolean;
  until: number;
  /** The attempt headers to add to the request. */
  headers?: Record<string, string>;
}

interface Attempt {
  endpoint: Endpoint;
  startedAt: number;
  isProbe: boolean;
  /** Whether the endpoint may have received the request. */
  wasSent: boolean;
}

/** The retry state machine for one request. */
export class RetryPlan {
  response: Reply | undefined;
  readonly failures = new Map<string, string>();
  readonly #nodes: Nodes;
  readonly #request: RequestProfile;
  readonly #timeoutMs: number;
  readonly #startedAt: number;
  readonly #deadline: number;
  readonly #maxAttempts: number;
  /** Cluster time of the first attempt, if known. */
  #firstSentAt: string | undefined;
  /** Whether the process just resumed, so that a connection to a healthy node may be stale. */
  readonly #recentlyResumed: boolean;
  readonly #attempts: Attempt[] = [];
  /** Number of attempts that await a response. */
  #inFlight = 0;
  #isUncertain = false;
  /** The latest attempt, while it is pending. */
  #current: Attempt | undefined;
  /** Whether a liveness probe to the current attempt's node is outstanding. */
  #isProbePending = false;
  /** When to probe or retry if no response arrives first. */
  #wakeAt = 0;
  /** Endpoints not yet tried in this round. */
  #untried: Endpoint[] = [];
  /** Whether the request reached a node in this round. If not, the round counts as one attempt. */
  #roundDelivered = false;
  #tries = 0;
  #hasHedged = false;
  #overloadCount = 0;
  /** URLs of the endpoints that failed to reach a quorum for this request. */
  readonly #quorumFailures = new Set<string>();
  #backoffMs = INITIAL_BACKOFF_MS;

  constructor(nodes: Nodes, request: RequestProfile) {
    this.#nodes = nodes;
    this.#request = request;
    this.#maxAttempts = request.sendOnce ? 1 : MAX_ATTEMPTS;
    this.#timeoutMs = request.timeoutMs + request.waitMs;
    this.#recentlyResumed = request.waitMs === 0 && nodes.suspendDetector.recentlyResumed();
    this.#startedAt = nodes.now();
    this.#deadline = this.#startedAt + MAX_TIMEOUTS * request.timeoutMs + request.waitMs;
  }

  /** Whether the write may have been stored, regardless of the final response. */
  get isUncertain(): boolean {
    return this.#isUncertain || (this.#request.isWrite && this.#inFlight > 0);
  }

  /** Returns the next step, or undefined if the deadline or attempt limit is reached. */
  next(): Step | undefined {
    const now = this.#nodes.now();
    const step: Step = { isProbe: false, until: 0 };
    if (this.#current && now >= this.#wakeAt) this.#onSlowResponse(this.#current, step, now);
    if (now >= this.#deadline || (!this.#current && this.#tries >= this.#maxAttempts))
      return undefined;
    if (!this.#current && now >= this.#wakeAt) this.#start(step, now);
    step.until = Math.min(this.#wakeAt, this.#deadline);
    return step;
  }

  /** Sends the request to the next endpoint. */
  #start(step: Step, now: number): void {
    if (this.#untried.length === 0) {
      this.#roundDelivered = false;
      const { routingKey, avoid = [], feedTable } = this.#request;
      this.#untried = this.#nodes.order(routingKey, [...avoid, ...this.#quorumFailures], feedTable);
    }
    const [endpoint, ...untried] = this.#untried as [Endpoint, ...Endpoint[]];
    this.#untried = untried;
    step.endpoint = endpoint;
    if (this.#request.hasGeneratedKey) step.headers = this.#headers();
    this.#current = { endpoint, startedAt: now, isProbe: false, wasSent: true };
    this.#attempts.push(this.#current);
    this.#inFlight++;
    this.#tries++;
    this.#wakeAt = now + this.#hedgeDelayMs(endpoint);
  }

  /** Returns the attempt number and first send time, which strict tables use for deduplication. */
  #headers(): Record<string, string> {
    const sent = this.#attempts.filter(({ isProbe, wasSent }) => wasSent && !isProbe);
    const headers: Record<string, string> = { "kinfold-attempt": `${sent.length + 1}` };
    this.#firstSentAt ??= this.#nodes.timeAt(this.#startedAt);
    if (this.#firstSentAt !== undefined) headers["kinfold-sent"] = this.#firstSentAt;
    return headers;
  }

  /** Returns whether a single-item write or a transaction was retried after this attempt. */
  #isSuperseded(number: number): boolean {
    const { kind, hasKey } = this.#request;
    const isDeduplicated = kind === "write" || kind === "operate" || hasKey === true;
    const later = this.#attempts.slice(number + 1);
    return isDeduplicated && later.some(({ isProbe, wasSent }) => wasSent && !isProbe);
  }

  /** Returns how long to wait for a response before probing or hedging. */
  #hedgeDelayMs(endpoint: Endpoint): number {
    const { kind, waitMs, isWrite, bodyLength } = this.#request;
    if (this.#nodes.endpoints.length === 1 && !this.#recentlyResumed) return this.#timeoutMs;
    // Duplicate operations are not harmless, so wait longer for them and for batches, which may
    // contain them.
    const mayHaveOperations = isWrite && (kind === "operate" || kind === "many");
    if (waitMs > 0 || mayHaveOperations) return PROBE_INTERVAL_MS;
    const estimateMs = endpoint.latency[kind].hedgeDelayMs(kind, bodyLength);
    // After a suspend, allow time to establish a new connection.
    const minimumMs = this.#recentlyResumed ? INITIAL_HEDGE_DELAY_MS : 0;
    return Math.min(Math.max(estimateMs, minimumMs), this.#timeoutMs);
  }

  /** Handles an overdue response: keeps waiting, probes the node or fails over. */
  #onSlowResponse(current: Attempt, step: Step, now: number): void {
    const { endpoint, startedAt } = current;
    const hasTimedOut = now - startedAt >= this.#timeoutMs;
    const { waitMs, isWrite, kind } = this.#request;
    const probeTimeoutMs = kind === "write" ? WRITE_PROBE_TIMEOUT_MS : PROBE_TIMEOUT_MS;
    // Reads are safe to hedge. A hedged write could be applied twice, because nodes retain a
    // limited number of idempotency keys, so keep waiting while the node is alive.
    const mayBeAlive =
      !this.#recentlyResumed && !this.#isProbePending && !this.#nodes.isHung(endpoint, startedAt);
    if ((waitMs > 0 || isWrite) && !hasTimedOut && mayBeAlive) {
      const hedgeDelayMs = this.#hedgeDelayMs(endpoint);
      if (endpoint.lastResponseAt > now - hedgeDelayMs) {
        this.#wakeAt = endpoint.lastResponseAt + hedgeDelayMs;
        return;
      }
      step.endpoint = endpoint;
      step.isProbe = true;
      this.#attempts.push({ endpoint, startedAt: now, isProbe: true, wasSent: true });
      this.#isProbePending = true;
      this.#wakeAt = now + probeTimeoutMs;
      return;
    }
    const since = this.#isProbePending ? now - probeTimeoutMs : startedAt;
    const isHung =
      this.#nodes.recordSilence(endpoint, since) ||
      this.#recentlyResumed ||
      (this.#isProbePending && waitMs > 0);
    this.failures.set(endpoint.url, "timed out");
    // A hung node has received the request and may still process it.
    this.#roundDelivered = true;
    const mayTry = this.#tries < this.#maxAttempts;
    if (hasTimedOut || (isHung && mayTry)) {
      this.#failOver(now);
    } else if (this.#untried.length > 0 && mayTry && this.#nodes.hedgeBudget.tryWithdraw()) {
      this.#hasHedged = true;
      this.#failOver(now);
    } else {
      this.#wakeAt = Math.min(now + this.#hedgeDelayMs(endpoint), startedAt + this.#timeoutMs);
    }
  }

  /** Schedules the next attempt, with backoff if the round is over or `delayMs` is given. */
  #failOver(now: number, delayMs?: number): void {
    this.#current = undefined;
    this.#isProbePending = false;
    this.#wakeAt = now;
    if (delayMs !== undefined || this.#untried.length === 0) {
      this.#wakeAt += (delayMs ?? 0) + this.#backoffMs * (0.5 + Math.random() / 2);
      this.#backoffMs *= 2;
      this.#untried = [];
      this.#tries += this.#roundDelivered ? 0 : 1;
    }
  }

  /** Handles the result of an attempt, numbered from 0. Returns whether the result is final. */
  onResult(number: number, result: Reply | TransportFailure): boolean {
    const attempt = this.#attempts[number] as Attempt;
    const { endpoint, startedAt, isProbe } = attempt;
    const now = this.#nodes.now();
    const isNewest = attempt === this.#current;
    if (isProbe) {
      if ("status" in result) {
        this.#nodes.recordResponse(endpoint);
        this.#nodes.observe(endpoint, result.headers);
        this.#isProbePending = false;
        this.#wakeAt = now + PROBE_INTERVAL_MS;
      }
      return false;
    }
    this.#inFlight--;
    if ("reason" in result) {
      this.#nodes.recordFailure(endpoint);
      attempt.wasSent = result.wasSent;
      this.failures.set(endpoint.url, result.reason);
      this.#roundDelivered ||= result.wasSent;
      this.#isUncertain ||= result.wasSent && this.#request.isWrite;
      this.#tries -= result.wasSent ? 0 : 1;
      if (isNewest) this.#failOver(now);
      return false;
    }
    this.#roundDelivered = true;
    this.#nodes.observe(endpoint, result.headers);
    if (STATE_DEPENDENT_STATUSES.includes(result.status) && this.#isSuperseded(number)) {
      this.#nodes.recordResponse(endpoint);
      return false;
    }
    this.#isUncertain ||= result.mayBeStored;
    this.response = { ...result, endpoint: endpoint.url };
    const isFinal = !isRetryable(result.status);
    const code = isFinal ? undefined : jsonBody(result).code;
    this.#nodes.recordResponse(endpoint);
    this.#nodes.recordOutcome(this.#quorumFailures, endpoint.url, { status: result.status, code });
    if (isFinal) {
      const { feedTable } = this.#request;
      if (feedTable !== undefined) this.#nodes.recordFeed(feedTable, endpoint);
      if (this.#request.waitMs === 0) endpoint.latency[this.#request.kind].record(now - startedAt);
      this.#nodes.hedgeBudget.deposit(this.#hasHedged && isNewest ? 1 : undefined);
      return true;
    }
    // A node that is still starting does not indicate cluster overload.
    this.#overloadCount += code === "not_ready" ? 0 : 1;
    if (isNewest) {
      // Rate limits are cluster-wide, so immediate failover would not help.
      const shouldBackOff =
        result.status === 429 ||
        this.#overloadCount >= OVERLOAD_THRESHOLD ||
        this.#untried.length === 0;
      this.#failOver(now, shouldBackOff ? retryAfterMs(result) : undefined);
    }
    return false;
  }
}

/** Returns whether a status indicates a transient error. */
export function isRetryable(status: number): boolean {
  return RETRYABLE_STATUSES.includes(status);
}

/** Returns the capped `Retry-After`, or 0 if the header is absent or a date. */
export function retryAfterMs({ headers }: Pick<Reply, "headers">): number {
  const header = headers.get("retry-after") ?? "";
  return /^\d+$/.test(header) ? Math.min(Number(header) * 1000, MAX_RETRY_AFTER_MS) : 0;
}
