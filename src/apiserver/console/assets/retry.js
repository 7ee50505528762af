// Waiting and retrying. A failover takes about a second, so the first retries come quickly.

const FAST_RETRIES = 25;
const FAST_DELAY_MS = 100;
const MAX_DELAY_MS = 2500;

/** Resolves after `delayMs`, or as soon as `signal` aborts. */
export function sleep(delayMs, signal) {
  return new Promise((resolve) => {
    if (signal?.aborted) return resolve();
    const finish = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", finish);
      resolve();
    };
    const timer = setTimeout(finish, delayMs);
    signal?.addEventListener("abort", finish);
  });
}

/** Delays between attempts: 100 to 200 ms for about four seconds, and then doubling up to 2.5 to 5 s. */
export class Backoff {
  #failures = 0;

  /** Returns to the shortest delay. */
  reset() {
    this.#failures = 0;
  }

  /** Waits until the next attempt is due. */
  wait(signal) {
    const doublings = Math.max(0, ++this.#failures - FAST_RETRIES);
    return sleep(Math.min(FAST_DELAY_MS * 2 ** doublings, MAX_DELAY_MS) * (1 + Math.random()), signal);
  }
}

/** Aborts its `signal` unless it is fed in time. Detects a peer that vanished without closing the connection. */
export class Watchdog {
  #controller = new AbortController();
  #timer;

  /** `timeoutMs` may be `Infinity`. */
  constructor(timeoutMs) {
    this.timeoutMs = timeoutMs;
    this.signal = this.#controller.signal;
    this.feed();
  }

  /** Starts the timeout again. */
  feed() {
    this.stop();
    if (this.timeoutMs < Infinity) this.#timer = setTimeout(() => this.#controller.abort(), this.timeoutMs);
  }

  /** Cancels the timeout. */
  stop() {
    clearTimeout(this.#timer);
  }
}
