// The calls for one key of a keyed stream. None of them names a partition, because the server derives it from the key.
//
// Invariant: each append has a producer number, so its retry gets the result of the original, and never conflicts with it.
import { randomBytes } from "node:crypto";
import { types } from "node:util";
import { hasReason, inDoubt, LiftbridgeError } from "./errors.js";
import * as api from "./generated/api.js";
import { injectedHeaders } from "./hooks.js";
import type { Ack } from "./producer.js";
import { RETRY_MS, type Transport } from "./transport.js";
import { type Bytes, checkInteger, checkName, toBuffer, toHeaders } from "./values.js";

/** A value, possibly with headers of its own. */
export type AppendedValue = Bytes | { value: Bytes; headers?: Record<string, Bytes> };

export interface AppendOptions {
  /** The offset that the key's newest message must have, or null if it must have none. By default any will do. */
  after?: bigint | number | null;
  /** For all of the messages. */
  headers?: Record<string, Bytes>;
  signal?: AbortSignal;
}

export interface HistoryOptions {
  /** The offset at which to begin, inclusive. It need not be one of this key. */
  start?: bigint | number;
  /** The most messages to return. The result may end within an append. */
  limit?: number;
  /** Reads from the newest message, or from `start`, towards the oldest. */
  reverse?: boolean;
  signal?: AbortSignal;
}

/** `truncated` tells whether the key's first messages were removed, and is undefined if that is unknown. */
export type History = api.Message[] & { truncated?: boolean };

function where(stream: string, key: Bytes): { stream: string; key: Buffer } {
  checkName("stream", stream);
  return { stream, key: toBuffer(key, "a key") };
}

/** Only this kind of response repeats two fields as headers. */
function withOwnHeaders(message: api.Message): api.Message {
  delete message.headers.subject;
  delete message.headers.reply;
  return message;
}

export class Keys {
  /** Each is used by one append at a time. They are reused because a leader has to remember each new one. */
  readonly #idleProducers: { producer: bigint; number: bigint }[] = [];

  constructor(private readonly transport: Transport) {}

  async append(
    stream: string,
    key: Bytes,
    values: AppendedValue[],
    options: AppendOptions,
    signal: AbortSignal,
  ): Promise<Ack> {
    const { after } = options;
    if (!Array.isArray(values)) throw new TypeError("values must be an array; put a single value in brackets");
    // `after: newest?.offset` would otherwise drop the condition for a new key.
    if ("after" in options && after !== null && !(after !== undefined && after >= 0)) {
      throw new TypeError(`after must be an offset, or null for a key without messages, not ${after}`);
    }
    const injected = injectedHeaders(this.transport.hooks);
    const events = values.map((each) => {
      const { value, headers } = typeof each === "string" || types.isUint8Array(each) ? { value: each } : each;
      return { value: toBuffer(value, "a value"), headers: toHeaders(options.headers, headers, injected) };
    });
    signal.throwIfAborted();
    const numbered = this.#idleProducers.pop() ?? { producer: randomBytes(8).readBigUInt64LE() | 1n, number: 0n };
    const condition = after === undefined ? undefined : BigInt(after ?? -1);
    const request = api.AppendRequest.create({ ...where(stream, key), ...numbered, events, after: condition });
    const began = performance.now();
    let isResent = false;
    const resent = () => ((isResent = true), { ...request, age: Math.ceil(performance.now() - began) });
    const release = () => isResent || this.#idleProducers.push({ ...numbered, number: numbered.number + 1n });
    const report = (error?: LiftbridgeError) =>
      this.transport.hooks.onPublished?.({
        stream,
        messages: events.length,
        bytes: api.AppendRequest.encode(request).finish().length,
        durationMs: performance.now() - began,
        error,
      });
    try {
      const { ack, partition } = await this.transport.unary(api.APIService.append, request, signal, RETRY_MS, resent);
      if (!ack) throw new LiftbridgeError("OUTCOME_UNKNOWN", "the server took the append and sent no ack");
      release();
      report();
      return { partition, offset: ack.offset };
    } catch (error) {
      if (!(error instanceof LiftbridgeError || signal.aborted)) throw error; // the request cannot be encoded
      if (hasReason(error, "KEY_CONFLICT")) release();
      // The leader looks for the original before it checks the condition. Other refusals say nothing about it.
      const coversAllAttempts = hasReason(error, "KEY_CONFLICT", "MESSAGE_TOO_LARGE");
      const isRefused = error instanceof LiftbridgeError && error.errorClass === "permanent" && !signal.aborted;
      const failure = isRefused && (!isResent || coversAllAttempts) ? error : inDoubt(error);
      report(failure);
      throw failure;
    }
  }

  async latest(stream: string, key: Bytes, signal: AbortSignal): Promise<api.Message | undefined> {
    const request = api.FetchKeyRequest.create({ ...where(stream, key), newestOnly: true });
    for (;;) {
      const { messages, before } = await this.transport.unary(api.APIService.fetchKey, request, signal, RETRY_MS);
      if (!before) return messages.map(withOwnHeaders).at(0);
      request.before = before;
    }
  }

  async history(stream: string, key: Bytes, options: HistoryOptions, signal: AbortSignal): Promise<History> {
    const { start, limit, reverse } = options;
    checkInteger("limit", limit, 1);
    if (start !== undefined && !(start >= 0)) throw new RangeError(`start must be an offset, not ${start}`);
    // Servers read faster backwards, so only a limit makes the other direction worthwhile.
    const request = api.FetchKeyRequest.create({ ...where(stream, key), oldestFirst: Boolean(limit) && !reverse });
    if (start !== undefined && reverse) request.before = BigInt(start) + 1n;
    else if (start !== undefined) request.startOffset = BigInt(start);
    const history: History = [];
    let hasBeginning = true; // after a forward page, the next one cannot vouch for the beginning
    while (history.length < (limit ?? Infinity)) {
      request.limit = limit ? limit - history.length : 0;
      const page = await this.transport.unary(api.APIService.fetchKey, request, signal, RETRY_MS);
      for (const message of page.messages) history.push(withOwnHeaders(message));
      if (page.truncated && (hasBeginning || page.truncated.value)) history.truncated = page.truncated.value;
      if (page.next?.value) [request.startOffset, hasBeginning] = [page.next.value, false];
      else if (page.before) request.before = page.before;
      else break;
    }
    if (!reverse && !request.oldestFirst) history.reverse();
    return history;
  }
}
