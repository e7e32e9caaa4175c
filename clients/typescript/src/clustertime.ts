// Estimates the cluster's clock from the `Date` headers of responses.
//
// Strict tables expire deduplication records by the time a write was first sent, so that timestamp
// must use the cluster's clock. Without a reliable estimate the client omits the timestamp, and the
// node uses the arrival time.

/** A sample is discarded once the wall and monotonic clocks diverge by this much, which indicates a
 * clock step or a suspend. */
const MAX_CLOCK_JUMP_MS = 1_000;

/** The latest clock reading from one endpoint. */
interface ClockSample {
  /** The `Date` header, kept to avoid parsing duplicates. */
  httpDate: string;
  /** The endpoint's clock minus the local clock, underestimated by the response latency. */
  offsetMs: number;
  /** Local wall time minus monotonic time when the sample was taken. */
  clockDeltaMs: number;
}

export class ClusterTime {
  readonly #samples = new Map<string, ClockSample>();
  readonly #monotonic: () => number;
  readonly #wall: () => number;

  constructor(monotonic: () => number, wall: () => number) {
    this.#monotonic = monotonic;
    this.#wall = wall;
  }

  /** Records the `Date` header of a response that just arrived. Browsers hide this header. */
  observe(url: string, httpDate: string | null): void {
    if (httpDate === null || httpDate === this.#samples.get(url)?.httpDate) return;
    const now = this.#wall();
    const offsetMs = Date.parse(httpDate) - now;
    // A proxy may send an invalid date.
    if (Number.isNaN(offsetMs)) return;
    this.#samples.set(url, { httpDate, offsetMs, clockDeltaMs: now - this.#monotonic() });
  }

  /** Returns the cluster time `agoMs` ago as an HTTP date, or undefined if it is unknown. */
  httpDate(agoMs: number): string | undefined {
    const now = this.#wall();
    const clockDeltaMs = now - this.#monotonic();
    const offsets = [...this.#samples.values()]
      .filter((sample) => Math.abs(sample.clockDeltaMs - clockDeltaMs) < MAX_CLOCK_JUMP_MS)
      .map(({ offsetMs }) => offsetMs)
      .sort((one, other) => one - other);
    // The median tolerates one wrong clock. Use the lower median, because a timestamp that is too
    // late is the more harmful error.
    const offsetMs = offsets[(offsets.length - 1) >> 1];
    return offsetMs === undefined ? undefined : new Date(now + offsetMs - agoMs).toUTCString();
  }
}
