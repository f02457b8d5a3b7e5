// Tracks the running calls of the program's handlers, to warn of one that hangs and to recognize a `close` from one.
import { AsyncLocalStorage } from "node:async_hooks";
import { callHandler, type Delivery, type Hooks } from "./hooks.js";
import type { Log } from "./retries.js";

const CHECK_INTERVAL_MS = 1000;

interface Run {
  /** When to log the warning. It is infinite once the warning is logged. */
  deadline: number;
  warning(): string;
}

export class Handlers {
  readonly #current = new AsyncLocalStorage<Run>();
  readonly #running = new Set<Run>();
  #timer: NodeJS.Timeout | undefined;

  constructor(
    private readonly log: Log,
    private readonly hooks: Hooks,
  ) {}

  /** Whether the calling code was started by a handler that has not returned yet. */
  get isInside(): boolean {
    const run = this.#current.getStore();
    return run !== undefined && this.#running.has(run);
  }

  /** Calls a handler, and logs one warning if it takes longer than `limitMs`. */
  async run<T>(handler: () => T, limitMs: number, warning: () => string): Promise<Awaited<T>> {
    const run = { deadline: performance.now() + limitMs, warning };
    this.#running.add(run);
    this.#timer ??= setInterval(() => this.#tick(), CHECK_INTERVAL_MS).unref();
    try {
      return await this.#current.run(run, handler);
    } finally {
      this.#running.delete(run);
      this.#warnIfLate(run); // the timer misses a handler that blocks the event loop
    }
  }

  /** Like `run`, for the handler of a batch or a job, to which hooks apply. */
  deliver(delivery: Delivery, handler: () => unknown, limitMs: number, warning: () => string): Promise<unknown> {
    const { hooks } = this;
    const hasHooks = hooks.onHandled || hooks.wrapHandler;
    return this.run(hasHooks ? () => callHandler(hooks, delivery, handler) : handler, limitMs, warning);
  }

  /** Stops tracking until the next handler runs. Before Node 24, tracking slows down all promises of the process. */
  suspend(): void {
    clearInterval(this.#timer);
    this.#timer = undefined;
    this.#current.disable();
  }

  #tick(): void {
    if (!this.#running.size) this.suspend();
    for (const run of this.#running) this.#warnIfLate(run);
  }

  #warnIfLate(run: Run): void {
    if (performance.now() < run.deadline) return;
    run.deadline = Infinity;
    this.log(run.warning());
  }
}
