// Timing and budget of hedged requests.
//
// Guarantees: a hung node delays a call by only a small multiple of the normal latency, and hedging
// adds little load to a cluster that is uniformly slow.

/** Classes of requests with similar latency: single-item reads; single-item writes; operations,
 * which the item's first primary applies while other nodes wait; multi-item and metadata requests;
 * and table definition changes, which wait for all nodes. */
export type RequestKind = "read" | "write" | "operate" | "many" | "table";

/** Hedge delay before any latency sample. Allows for intercontinental TLS connections. */
export const INITIAL_HEDGE_DELAY_MS = 100;
/** Minimum hedge delay. Healthy processes pause for a few milliseconds, and the latency of
 * multi-item requests varies with their size. */
export const MIN_HEDGE_DELAY_MS: Readonly<Record<RequestKind, number>> = {
  read: 5,
  write: 5,
  operate: 5,
  many: 500,
  table: 10_000,
};
/** Assumed throughput of a slow network or disk. Extends the hedge delay for large bodies. */
const MIN_BYTES_PER_MS = 10_000;

/** Maximum ratio of unsuccessful hedges to requests. Low enough not to worsen an overload. */
export const HEDGE_RATIO = 0.1;
/** Maximum burst of hedges when a node hangs. After the first hedge succeeds, the node is known to
 * be hung, and other calls fail over without using the budget. */
export const HEDGE_BURST = 10;

/** Estimates response latency with TCP's round-trip time algorithm (RFC 6298). */
export class LatencyEstimator {
  #mean = 0;
  #deviation = 0;

  record(ms: number): void {
    if (this.#mean === 0) {
      this.#mean = ms;
      this.#deviation = ms / 2;
      return;
    }
    // Clamp outliers, which are poor predictors of the next latency.
    const error =
      Math.min(ms, Math.max(2 * this.#upperEstimateMs(), INITIAL_HEDGE_DELAY_MS)) - this.#mean;
    this.#deviation += (Math.abs(error) - this.#deviation) / 4;
    this.#mean += error / 8;
  }

  /** Returns the delay after which a response is overdue. */
  hedgeDelayMs(kind: RequestKind, bodyLength: number): number {
    const latency = this.#upperEstimateMs() || INITIAL_HEDGE_DELAY_MS;
    return Math.max(latency, MIN_HEDGE_DELAY_MS[kind]) + bodyLength / MIN_BYTES_PER_MS;
  }

  #upperEstimateMs(): number {
    return this.#mean + 4 * this.#deviation;
  }
}

/** A token bucket that limits hedged requests. */
export class HedgeBudget {
  #tokens = HEDGE_BURST;

  /** Adds tokens: a fraction for a completed request, or a full refund for a winning hedge. */
  deposit(tokens = HEDGE_RATIO): void {
    this.#tokens = Math.min(this.#tokens + tokens, HEDGE_BURST);
  }

  /** Takes a token for a hedged request. Returns false if the budget is exhausted. */
  tryWithdraw(): boolean {
    if (this.#tokens < 1) return false;
    this.#tokens -= 1;
    return true;
  }
}
