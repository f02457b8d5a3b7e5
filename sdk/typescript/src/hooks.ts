// The functions with which a program collects metrics and passes on trace context.
import type { LiftbridgeError } from "./errors.js";
import type { Log } from "./retries.js";

/** A batch or a job that a handler gets. */
export interface Delivery {
  stream: string;
  partition: number;
  messages: number;
  /** Of the job, or of the batch's first record. */
  headers: Record<string, Buffer>;
}

export interface PublishedEvent {
  stream: string;
  messages: number;
  /** Roughly the size of the keys, values and headers. */
  bytes: number;
  /** Since the request was first sent. */
  durationMs: number;
  /** Of the first message that was refused. */
  error: LiftbridgeError | undefined;
}

export interface Hooks {
  /** Is called for each request of a producer that the server has answered, and for the result of each `append`. */
  onPublished?(event: PublishedEvent): void;
  /** Is called when a handler has returned or failed. */
  onHandled?(event: Delivery & { durationMs: number; error: unknown }): void;
  /** Is called before each retry of the operation that `what` describes. */
  onRetry?(event: { what: string; error: LiftbridgeError }): void;
  /** Adds headers to an empty object, in the context of `send`, `publish` or `append`. They replace a message's own. */
  injectHeaders?(headers: Record<string, string>): void;
  /** Has to call `handler` once, for example in the trace context that the headers describe. */
  wrapHandler?(delivery: Delivery, handler: () => Promise<unknown>): unknown;
}

/** Returns hooks whose observers only log their errors, because metrics must not decide what happens to a message. */
export function containErrors(hooks: Hooks, log: Log): Hooks {
  const contained = <Event>(hook?: (event: Event) => void) =>
    hook &&
    (async (event: Event) => {
      try {
        await hook.call(hooks, event);
      } catch (error) {
        log(`the hook ${hook.name} has failed: ${error}`);
      }
    });
  return {
    onPublished: contained(hooks.onPublished),
    onHandled: contained(hooks.onHandled),
    onRetry: contained(hooks.onRetry),
    injectHeaders: hooks.injectHeaders?.bind(hooks),
    wrapHandler: hooks.wrapHandler?.bind(hooks),
  };
}

/** Returns the headers that the program adds to the messages that it sends now, if any. */
export function injectedHeaders({ injectHeaders }: Hooks): Record<string, string> | undefined {
  if (!injectHeaders) return undefined;
  const headers = {};
  injectHeaders(headers);
  return headers;
}

/** Calls a handler through its hooks. Its outcome counts even if `wrapHandler` does not wait for it, or catches it. */
export async function callHandler(hooks: Hooks, delivery: Delivery, handler: () => unknown): Promise<void> {
  const began = performance.now();
  let outcome: Promise<unknown> | undefined;
  const run = () => (outcome ??= (async () => handler())());
  let error: unknown;
  try {
    try {
      await (hooks.wrapHandler ? hooks.wrapHandler(delivery, run) : run());
    } finally {
      await outcome;
    }
    if (!outcome) throw new TypeError("the hook wrapHandler has returned without calling the handler");
  } catch (thrown) {
    throw (error = thrown);
  } finally {
    hooks.onHandled?.({ ...delivery, durationMs: performance.now() - began, error });
  }
}
