// Decides which errors are retried, and waits between attempts.
import { setTimeout } from "node:timers/promises";
import { LiftbridgeError, type Reason } from "./errors.js";
import type { Hooks } from "./hooks.js";

const MIN_DELAY_MS = 100;
const MAX_DELAY_MS = 2000;
const TOKEN_RENEWAL_MS = 15_000;
const MIN_REFUSALS = 5; // so that an outage between two refusals does not use up that time

export type Log = (message: string) => void;

/** Waits for a time, or until the signal aborts. */
export async function sleep(milliseconds: number, signal: AbortSignal): Promise<void> {
  await setTimeout(milliseconds, undefined, { signal }).catch(() => {});
}

/** Calls `action` once the signal has aborted, and returns a function that undoes this. */
export function onAbort(signal: AbortSignal | undefined, action: () => void): () => void {
  if (signal?.aborted) action();
  else signal?.addEventListener("abort", action);
  return () => signal?.removeEventListener("abort", action);
}

/** The consecutive failures of one operation. */
export class Retries {
  #delay = MIN_DELAY_MS;
  #refusals = 0;
  #refusedSince = 0;

  /** `alsoRetried` has permanent reasons after which this operation can start over. */
  constructor(
    private readonly what: string,
    private readonly observers: { log: Log; hooks: Hooks },
    private readonly alsoRetried: Reason[] = [],
  ) {}

  reset(): void {
    this.#delay = MIN_DELAY_MS;
    this.#refusals = 0;
  }

  /** Waits until the next attempt is due or the signal aborts. Throws the error if another attempt is pointless. */
  async wait(error: unknown, signal: AbortSignal): Promise<void> {
    if (signal.aborted) return;
    if (!(error instanceof LiftbridgeError)) throw error;
    if (error.errorClass === "permanent" && !this.alsoRetried.includes(error.reason)) throw error;
    if (error.reason === "UNAUTHENTICATED") {
      if (++this.#refusals === 1) this.#refusedSince = performance.now();
      if (this.#refusals >= MIN_REFUSALS && performance.now() - this.#refusedSince > TOKEN_RENEWAL_MS) throw error;
    }
    this.observers.log(`${this.what}: retrying after ${error.reason}: ${error.message}`);
    this.observers.hooks.onRetry?.({ what: this.what, error });
    const delay = this.#delay * (0.5 + Math.random() / 2);
    this.#delay = Math.min(2 * this.#delay, MAX_DELAY_MS);
    await sleep(delay, signal);
  }
}
