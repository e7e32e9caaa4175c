// Detects that the process was recently suspended, as serverless functions are between invocations.
//
// `fetch` cannot close idle connections during a suspend. A proxy may drop them in the meantime,
// and requests on such a connection get no response.

/** Time by which `fetch` has closed idle connections. Node.js takes four to five seconds. */
export const IDLE_CLOSE_MS = 6_000;
/** A timer that fires this late indicates a suspend, not a busy event loop. */
export const SUSPEND_THRESHOLD_MS = 20_000;

export class SuspendDetector {
  readonly #clock: () => number;
  #timer: ReturnType<typeof setTimeout> | undefined;
  /** When the last call ended. Cleared once its idle connections have closed. */
  #lastCallEnd: number | undefined;
  #staleUntil = 0;

  /** Uses the wall clock, which keeps advancing while the machine is suspended. */
  constructor(clock = () => Date.now()) {
    this.#clock = clock;
  }

  /** Records the end of a call and starts checking for a suspend. */
  onCallEnd(): void {
    this.#lastCallEnd = this.#clock();
    this.#timer ??= this.#scheduleCheck();
  }

  /** Checks for a suspend periodically until the client is idle. */
  #scheduleCheck(): ReturnType<typeof setTimeout> {
    const timer = setTimeout(() => {
      this.recentlyResumed();
      const isIdle = this.#clock() - (this.#lastCallEnd ?? 0) >= IDLE_CLOSE_MS;
      if (isIdle) this.#lastCallEnd = undefined;
      this.#timer = isIdle ? undefined : this.#scheduleCheck();
    }, IDLE_CLOSE_MS);
    // Do not let this timer keep a Node.js process alive.
    (timer as { unref?: () => void }).unref?.();
    return timer;
  }

  /** Returns whether connections from before a suspend may still be pooled. */
  recentlyResumed(): boolean {
    const now = this.#clock();
    if (
      this.#lastCallEnd !== undefined &&
      now - this.#lastCallEnd > IDLE_CLOSE_MS + SUSPEND_THRESHOLD_MS
    ) {
      this.#lastCallEnd = undefined;
      this.#staleUntil = now + IDLE_CLOSE_MS;
    }
    return now < this.#staleUntil;
  }
}
