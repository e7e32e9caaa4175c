// Endpoint selection and health tracking.
//
// A request goes to the item's first primary among the configured endpoints. A background refresh
// reads `/v1/cluster/ring` to learn the ring and each endpoint's node name. It runs more often
// while an endpoint is down, so that calls need not probe for recovery. Without ring information,
// such as behind a load balancer, any endpoint works because nodes forward requests.
//
// A change feed's cursor reads the change log of the node that issued it, and other nodes poll that
// log only periodically. A feed therefore stays on one endpoint until it fails. It starts on the
// first one, which is also where a cursor that an earlier process saved most likely came from.
//
// An isolated node responds, but cannot reach a quorum. It is demoted when another node serves a
// request that it failed, and the refresh restores it once it reports ready.

import { toText } from "./bytes.js";
import { ClusterTime } from "./clustertime.js";
import { HedgeBudget, LatencyEstimator, type RequestKind } from "./hedging.js";
import type { Problem, Reply, ResponseHeaders } from "./replies.js";
import { writeWarning } from "./replies.js";
import { primariesOf, type Ring, type RoutingKey, toRing } from "./ring.js";
import { SuspendDetector } from "./suspend.js";
import type { TransportFailure } from "./transport.js";

/** Interval between ring refreshes while all endpoints are healthy. Membership rarely changes, and
 * a stale ring costs only one forwarding hop. */
export const REFRESH_INTERVAL_MS = 60_000;
/** Interval between ring refreshes while an endpoint is down, to detect its recovery quickly. */
export const REFRESH_RETRY_INTERVAL_MS = 1_000;
/** Timeout of a ring request. A healthy node responds in a few milliseconds. */
export const REFRESH_TIMEOUT_MS = 3_000;
/** How long ring requests may continue after the last call. Enough for a healthy node, without
 * letting a hung node delay process exit. */
export const REFRESH_GRACE_MS = 100;
/** Minimum time for which a demoted endpoint is tried last. An isolated node reports ready until it
 * detects that its peers are unreachable, and a needless demotion costs only one forwarding hop. */
export const MIN_DEMOTION_MS = 10_000;

/** Fetches the ring or the readiness from an endpoint. Rejects if aborted. */
export type StatusFetcher = (
  url: string,
  path: string,
  timeoutMs: number,
  signal: AbortSignal,
) => Promise<Reply | TransportFailure>;

export interface Endpoint {
  readonly url: string;
  /** The name of the node at this endpoint, if known. */
  node: string | undefined;
  /** False once the endpoint has responded to a ring request without a ring. */
  mayServeRing: boolean;
  /** When the endpoint stopped responding. While this is set, the endpoint is tried last. */
  silentSince: number | undefined;
  /** When the endpoint last failed to reach a quorum that another one reached. While this is set,
   * only unresponsive endpoints are tried later. */
  demotedAt: number | undefined;
  /** Monotonic time of the last response. */
  lastResponseAt: number;
  /** Latency estimates by request kind. */
  readonly latency: Readonly<Record<RequestKind, LatencyEstimator>>;
}

export class Nodes {
  readonly endpoints: readonly Endpoint[];
  readonly #fetchStatus: StatusFetcher;
  readonly #clock: () => number;
  #ring: Ring | undefined;
  /** The index of the endpoint that last served each table's change feed. */
  readonly #feedEndpoints = new Map<string, number>();
  /** A token bucket that limits hedged requests. */
  readonly hedgeBudget = new HedgeBudget();
  readonly suspendDetector: SuspendDetector;
  readonly #time: ClusterTime;
  #lastResponseAt = Number.NEGATIVE_INFINITY;
  #roundRobin = 0;
  #nextRefresh = 0;
  #nextRing = 0;
  /** The number of pending ring requests, and the controller that aborts them. */
  #refreshesInFlight = 0;
  #refreshController = new AbortController();
  #idleTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    urls: readonly string[],
    fetchStatus: StatusFetcher,
    clock = () => performance.now(),
    suspendDetector = new SuspendDetector(),
    wall = () => Date.now(),
  ) {
    this.endpoints = urls.map((url) => ({
      url,
      node: undefined,
      mayServeRing: true,
      silentSince: undefined,
      demotedAt: undefined,
      lastResponseAt: Number.NEGATIVE_INFINITY,
      latency: {
        read: new LatencyEstimator(),
        write: new LatencyEstimator(),
        operate: new LatencyEstimator(),
        many: new LatencyEstimator(),
        table: new LatencyEstimator(),
      },
    }));
    this.#fetchStatus = fetchStatus;
    this.#clock = clock;
    this.suspendDetector = suspendDetector;
    this.#time = new ClusterTime(clock, wall);
  }

  /** Returns all endpoints in order of preference for the key, breaking ties by round-robin.
   * `avoid` has the URLs of those that already failed to reach a quorum for this request.
   * `feedTable` is the table whose change feed the request reads. */
  order(routingKey?: RoutingKey, avoid: readonly string[] = [], feedTable?: string): Endpoint[] {
    const { endpoints } = this;
    const primaries = this.#ring && routingKey ? primariesOf(this.#ring, routingKey) : [];
    const first =
      feedTable === undefined
        ? this.#roundRobin++ % endpoints.length
        : (this.#feedEndpoints.get(feedTable) ?? 0);
    const rank = ({ node }: Endpoint) => {
      const position = node === undefined ? -1 : primaries.indexOf(node);
      return position < 0 ? primaries.length : position;
    };
    const rotated = [...endpoints.slice(first), ...endpoints.slice(0, first)];
    return rotated.sort(
      (one, other) =>
        Number(one.silentSince !== undefined) - Number(other.silentSince !== undefined) ||
        Number(avoid.includes(one.url)) - Number(avoid.includes(other.url)) ||
        Number(one.demotedAt !== undefined) - Number(other.demotedAt !== undefined) ||
        rank(one) - rank(other),
    );
  }

  /** Keeps a table's change feed on the endpoint that has just served it. */
  recordFeed(table: string, endpoint: Endpoint): void {
    this.#feedEndpoints.set(table, this.endpoints.indexOf(endpoint));
  }

  now(): number {
    return this.#clock();
  }

  recordResponse(endpoint: Endpoint): void {
    endpoint.silentSince = undefined;
    endpoint.lastResponseAt = this.#clock();
    this.#lastResponseAt = endpoint.lastResponseAt;
  }

  /** Records an endpoint's response to one request. `quorumFailures` collects the URLs that failed
   * to reach a quorum for that request, which are demoted if another endpoint serves it. */
  recordOutcome(quorumFailures: Set<string>, url: string, { status = 0, code }: Problem): void {
    if (code === "quorum_unmet") {
      quorumFailures.add(url);
      return;
    }
    const isServed = status < 500 && status !== 429;
    // If this endpoint failed too, the quorum was unavailable to it as well.
    if (quorumFailures.size === 0 || !isServed || quorumFailures.has(url)) return;
    for (const endpoint of this.endpoints) {
      if (quorumFailures.has(endpoint.url)) endpoint.demotedAt = this.#clock();
    }
    this.#refreshSoon();
  }

  /** Updates the clock estimate from response headers, and logs their warning. */
  observe(endpoint: Endpoint, headers: ResponseHeaders): void {
    this.#time.observe(endpoint.url, headers.get("date"));
    const warning = writeWarning(headers);
    if (warning) console.warn(`kinfold: ${warning}`);
  }

  /** Converts a monotonic instant to cluster time. Returns undefined if the offset is unknown. */
  timeAt(instant: number): string | undefined {
    return this.#time.httpDate(this.#clock() - instant);
  }

  /** Records a failed or broken connection. */
  recordFailure(endpoint: Endpoint): void {
    // A different node may restart at this address.
    endpoint.node = undefined;
    this.#deprioritize(endpoint);
  }

  /** Records that a request sent at `since` is overdue, and returns `isHung`. */
  recordSilence(endpoint: Endpoint, since: number): boolean {
    if (endpoint.lastResponseAt <= since && endpoint.silentSince === undefined)
      this.#deprioritize(endpoint);
    return this.isHung(endpoint, since);
  }

  /** Returns whether other endpoints have responded since this one became unresponsive. */
  isHung({ lastResponseAt, silentSince }: Endpoint, since: number): boolean {
    // An endpoint that responded after `since` is alive; only this request is slow.
    return (
      lastResponseAt <= since && silentSince !== undefined && this.#lastResponseAt > silentSince
    );
  }

  #deprioritize(endpoint: Endpoint): void {
    // The node may have left the cluster, so refresh the ring as well.
    if (endpoint.silentSince === undefined) this.#nextRing = 0;
    endpoint.silentSince ??= this.#clock();
    this.#refreshSoon();
  }

  #refreshSoon(): void {
    this.#nextRefresh = Math.min(this.#nextRefresh, this.#clock() + REFRESH_RETRY_INTERVAL_MS);
  }

  /** Starts a background ring refresh if one is due. Only tests await the promise. */
  async refresh(): Promise<void> {
    clearTimeout(this.#idleTimer);
    const now = this.#clock();
    if (this.endpoints.length === 1 || now < this.#nextRefresh) return;
    this.#nextRefresh = now + REFRESH_INTERVAL_MS;
    const targets = new Set(
      this.endpoints.filter(
        ({ node, mayServeRing, silentSince }) =>
          silentSince !== undefined || (mayServeRing && node === undefined),
      ),
    );
    if (now >= this.#nextRing) {
      this.#nextRing = now + REFRESH_INTERVAL_MS;
      const healthy = this.endpoints.find(
        ({ node, silentSince, demotedAt }) =>
          node !== undefined && silentSince === undefined && demotedAt === undefined,
      );
      if (healthy) targets.add(healthy);
    }
    const demoted = this.endpoints.filter(({ demotedAt }) => demotedAt !== undefined);
    const requests = [
      ...[...targets].map((endpoint) => this.#refreshFrom(endpoint)),
      ...demoted.map((endpoint) => this.#restoreIfReady(endpoint)),
    ];
    this.#refreshesInFlight += requests.length;
    await Promise.all(requests);
    this.#refreshesInFlight -= requests.length;
  }

  /** Schedules cancellation of pending ring requests, unless another call starts soon. */
  onCallEnd(): void {
    this.suspendDetector.onCallEnd();
    if (this.#refreshesInFlight === 0) return;
    clearTimeout(this.#idleTimer);
    this.#idleTimer = setTimeout(() => {
      this.#refreshController.abort();
      this.#refreshController = new AbortController();
    }, REFRESH_GRACE_MS);
    // Do not let this timer keep a Node.js process alive.
    (this.#idleTimer as { unref?: () => void }).unref?.();
  }

  /** Sends a background request. Returns undefined if it is aborted. */
  #get({ url }: Endpoint, path: string): Promise<Reply | TransportFailure | undefined> {
    const { signal } = this.#refreshController;
    return this.#fetchStatus(url, path, REFRESH_TIMEOUT_MS, signal).catch(() => undefined);
  }

  /** Ends a demotion that has lasted `MIN_DEMOTION_MS` if the node reports ready. Otherwise
   * schedules another check. */
  async #restoreIfReady(endpoint: Endpoint): Promise<void> {
    const { demotedAt } = endpoint;
    const isDue = demotedAt !== undefined && this.#clock() >= demotedAt + MIN_DEMOTION_MS;
    const response = isDue ? await this.#get(endpoint, "/readyz") : undefined;
    // Accept a 4xx, because a proxy may not expose this route.
    const isReady = response !== undefined && "status" in response && response.status < 500;
    if (isReady && endpoint.demotedAt === demotedAt) endpoint.demotedAt = undefined;
    else this.#refreshSoon();
  }

  async #refreshFrom(endpoint: Endpoint): Promise<void> {
    const response = await this.#get(endpoint, "/v1/cluster/ring");
    if (response === undefined) {
      // The refresh was aborted, so the next call starts a new one.
      this.#nextRefresh = 0;
      return;
    }
    // Treat 502 and 503 like a connection failure.
    if (!("status" in response) || response.status === 502 || response.status === 503) {
      this.recordFailure(endpoint);
      return;
    }
    this.recordResponse(endpoint);
    this.observe(endpoint, response.headers);
    const ring = response.status === 200 ? readRing(response) : undefined;
    endpoint.mayServeRing = ring !== undefined;
    endpoint.node = ring?.node;
    this.#ring = ring ?? this.#ring;
  }
}

function readRing({ body }: Reply): Ring | undefined {
  try {
    return toRing(JSON.parse(toText(body)));
  } catch {
    return undefined;
  }
}
