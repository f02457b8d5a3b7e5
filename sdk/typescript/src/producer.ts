// A producer with one rule: when its call ends, it reconnects and resends what is unanswered, in order.
//
// Invariants:
// - A message gets its number when it is first written, and keeps it, so that the server can drop a repeat.
// - Each message is settled exactly once, and messages reach their delivery timeout in the order of `send`.
// - A failure goes to the message's callback, or else to the log and to the next `flush` or `close`.
import { randomBytes } from "node:crypto";
import { setImmediate as nextTurn } from "node:timers/promises";
import { inspect, types } from "node:util";
import { compressionAlgorithms } from "@grpc/grpc-js";
import { type Call, SILENCE_SECONDS } from "./call.js";
import { DEFAULTS } from "./defaults.js";
import { fromRefusal, hasReason, inDoubt, LiftbridgeError } from "./errors.js";
import * as api from "./generated/api.js";
import { injectedHeaders } from "./hooks.js";
import { Retries } from "./retries.js";
import type { Transport } from "./transport.js";
import { type Bytes, checkName, toBuffer, toHeaders } from "./values.js";

const REQUEST_BYTES = 512 << 10;
const RESEND_BYTES = 64 << 10; // of a request after a silent call, so that a slow link delivers it in time
const MESSAGE_OVERHEAD = 256; // about what a waiting message takes; it also limits a request to 2,048 messages
const MAX_REQUESTS = 32;
const MAX_PARTIAL_REQUESTS = 4; // with this many unanswered, messages wait until they fill a request
const MAX_BUSY_MS = 5;
const MAX_DELAY_MS = 3650 * 86_400_000;

export interface Message {
  /** Chooses the partition. Messages with the same key are stored in the order of `send`. */
  key?: Bytes | null;
  /** Null is stored as an empty value. */
  value: Bytes | null;
  headers?: Record<string, Bytes> | null;
  /** Workers get the job this long after it was stored. Other readers get the message at once. */
  delayMs?: number;
  /** Likewise, but at a time. */
  deliverAt?: Date;
}

export interface Ack {
  partition: number;
  offset: bigint;
}

export type Result = (Ack & { error?: undefined }) | { error: LiftbridgeError };

export interface ProducerOptions {
  /** Compresses requests with gzip. */
  compression?: boolean;
  /** Spreads messages without a key over all partitions, so they lose their order. By default they go to partition 0. */
  spread?: boolean;
  /** `send` waits while the messages without a result take more than this. The default is 32 MiB. */
  bufferBytes?: number;
  /** A message without a result this long after `send` fails with `OUTCOME_UNKNOWN`. The default is two minutes. */
  deliveryTimeoutMs?: number;
}

interface Entry {
  message: api.BatchMessage;
  bytes: number;
  index: number;
  deadline: number;
  onResult: ((result: Result) => void) | undefined;
  isSettled: boolean;
}

interface Request {
  number: number;
  entries: Entry[];
  firstSent: number;
  isResent?: boolean;
}

function delayHeader(delayMs: number | undefined, deliverAt: Date | undefined): Record<string, Buffer> {
  if (deliverAt == null && typeof delayMs === "number" && delayMs <= MAX_DELAY_MS) {
    return { "Liftbridge-Delay": Buffer.from(`${Math.ceil(Math.max(delayMs, 0))}ms`) };
  }
  if (delayMs == null && types.isDate(deliverAt) && deliverAt.getUTCFullYear() < 2262) {
    return { "Liftbridge-Deliver-At": Buffer.from((Math.max(deliverAt.getTime(), 0) / 1000).toFixed(3)) };
  }
  const given = inspect({ delayMs, deliverAt });
  throw new RangeError(
    `a job takes either delayMs of up to ten years, or a Date before 2262 as deliverAt, not ${given}`,
  );
}

function splitForResend(request: Request): Request[] {
  const { number, entries } = request;
  const half = entries.length >> 1;
  if (!half || entries.reduce((sum, entry) => sum + entry.bytes, 0) <= RESEND_BYTES) return [request];
  const second = { ...request, number: number + half, entries: entries.slice(half) };
  return [{ ...request, entries: entries.slice(0, half) }, second].flatMap(splitForResend);
}

export class Producer {
  readonly #id = randomBytes(8).readBigUInt64LE() | 1n; // never 0
  readonly #closed = new AbortController();
  readonly #bufferBytes: number;
  readonly #timeoutMs: number;
  readonly #compression: compressionAlgorithms;
  readonly #partition: api.PublishRequest_Partitioning;
  readonly #flushes = new Set<{ before: number; left: number; resolve(): void }>();
  readonly #blocked: (() => void)[] = [];
  readonly #queued: Entry[] = [];
  #unanswered: Request[] = [];
  #call: Call<api.PublishBatchRequest, api.PublishBatchResponse> | undefined;
  #nextIndex = 0;
  #nextNumber = 0;
  #unsettled = 0;
  #unsettledBytes = 0;
  #queuedBytes = 0;
  #unreported: { count: number; first: LiftbridgeError; last: LiftbridgeError } | undefined;
  #scheduledAt: number | undefined;
  #isRunning = false;
  #closing: Promise<void> | undefined;

  /** Use `Client.producer`. */
  constructor(
    private readonly transport: Transport,
    readonly stream: string,
    options: ProducerOptions,
    private readonly onClosed: () => void,
  ) {
    const defaults = DEFAULTS.producer;
    const { PARTITION_BY_KEY, PARTITION_SPREAD } = api.PublishRequest_Partitioning;
    this.#bufferBytes = options.bufferBytes ?? defaults.bufferBytes;
    this.#timeoutMs = options.deliveryTimeoutMs ?? defaults.deliveryTimeoutMs;
    this.#compression = compressionAlgorithms[(options.compression ?? defaults.compression) ? "gzip" : "identity"];
    this.#partition = (options.spread ?? defaults.spread) ? PARTITION_SPREAD : PARTITION_BY_KEY;
    checkName("stream", stream);
    if (!(this.#bufferBytes > 0 && this.#timeoutMs > 0)) {
      throw new RangeError("bufferBytes and deliveryTimeoutMs must be positive");
    }
  }

  /**
   * Takes a copy of a message, and resolves when there is room for the next one, not when it is stored.
   * `onResult` gets its offset or its error. Without `onResult`, a failure makes the next `flush` or `close` reject.
   */
  async send({ key, value, headers, delayMs, deliverAt }: Message, onResult?: (result: Result) => void): Promise<void> {
    if (this.#closing) throw new Error("the producer is closed");
    const message = {
      key: toBuffer(key ?? "", "a key"),
      value: toBuffer(value === null ? "" : value, "a value"),
      headers: toHeaders(headers, injectedHeaders(this.transport.hooks)),
      correlationId: "",
    };
    if (delayMs != null || deliverAt != null) Object.assign(message.headers, delayHeader(delayMs, deliverAt));
    let bytes = MESSAGE_OVERHEAD + message.key.length + message.value.length;
    for (const [name, content] of Object.entries(message.headers)) bytes += name.length + content.length;
    const now = performance.now();
    const deadline = now + this.#timeoutMs;
    this.#queued.push({ message, bytes, index: this.#nextIndex++, deadline, onResult, isSettled: false });
    this.#queuedBytes += bytes;
    this.#unsettledBytes += bytes;
    this.#unsettled++;

    if (!this.#isRunning) void this.#run();
    if (this.#scheduledAt === undefined) {
      this.#scheduledAt = now;
      setImmediate(() => {
        this.#scheduledAt = undefined;
        this.#sendQueued();
      });
    }
    if (this.#unsettledBytes > this.#bufferBytes) await new Promise<void>((resolve) => this.#blocked.push(resolve));
    // A loop that awaits only settled promises never lets the event loop write or read.
    else if (now - this.#scheduledAt > MAX_BUSY_MS) await nextTurn();
  }

  /** Sends a message, and resolves when it is stored. Concurrent calls share requests. */
  publish(message: Message): Promise<Ack> {
    return new Promise((resolve, reject) => {
      this.send(message, (result) => (result.error ? reject(result.error) : resolve(result))).catch(reject);
    });
  }

  /** Waits for the results of all messages so far. Rejects if one without a callback has failed since the last flush. */
  async flush(): Promise<void> {
    if (this.#unsettled) {
      await new Promise<void>((resolve) =>
        this.#flushes.add({ before: this.#nextIndex, left: this.#unsettled, resolve }),
      );
    }
    if (!this.#unreported) return;
    const { count, first } = this.#unreported;
    this.#unreported = undefined;
    const text = `${count} of the messages to ${this.stream} failed, the first with: ${first.message}`;
    const { reason, errorClass, outcomeUnknown } = first;
    throw new LiftbridgeError(reason, text, { errorClass, outcomeUnknown, cause: first });
  }

  /** Refuses further messages, flushes, and disconnects. */
  close(): Promise<void> {
    this.#closing ??= this.flush().finally(() => {
      this.#closed.abort();
      this.onClosed();
    });
    return this.#closing;
  }

  /** Makes one call after another, for as long as messages have no result. */
  async #run(): Promise<void> {
    this.#isRunning = true;
    const retries = new Retries(`producer of ${this.stream}`, this.transport);
    const expiry = setInterval(() => this.#expire(), Math.min(1000, this.#timeoutMs / 10));
    const signal = this.#closed.signal;
    let silences = 0; // calls that have fallen silent since the last response
    while (this.#unsettled) {
      try {
        const channel = { "grpc.default_compression_algorithm": this.#compression };
        // The notices of a quota's delays show that the server is alive.
        const headers = { "liftbridge-delays": "1" };
        const call = await this.transport.open(api.APIService.publishBatches, { signal, headers, channel });
        call.expectsResponse = () => this.#unanswered.length > 0;
        this.#resendOn(call);
        // A client cannot see the progress of an upload, so a message that is too large to split gets more time.
        if (this.#unanswered[0]?.entries[0].bytes > RESEND_BYTES) call.silenceSeconds *= Math.min(silences || 1, 4);
        for await (const response of call) {
          retries.reset();
          silences = 0;
          call.silenceSeconds = SILENCE_SECONDS;
          if (!response.delay) this.#receive(response);
        }
        throw new LiftbridgeError("UNAVAILABLE", "the server has ended the call");
      } catch (error) {
        if (this.#call?.wasSilent) {
          silences++;
          this.#unanswered = this.#unanswered.flatMap(splitForResend);
        }
        this.#call = undefined;
        if (hasReason(error, "MESSAGE_TOO_LARGE")) this.#shrinkLargest(error as LiftbridgeError);
        else if (this.#unsettled) await retries.wait(error, signal).catch((final) => this.#failAll(final));
      }
    }
    clearInterval(expiry);
    this.#unanswered = [];
    this.#isRunning = false;
  }

  #resendOn(call: Call<api.PublishBatchRequest, api.PublishBatchResponse>): void {
    this.#call = call;
    for (const request of this.#unanswered) {
      const expired = request.entries.findLastIndex((entry) => entry.isSettled) + 1;
      request.entries.splice(0, expired);
      request.number += expired;
      request.isResent = true;
    }
    this.#unanswered = this.#unanswered.filter((request) => request.entries.length);
    for (const request of this.#unanswered) this.#write(request, Math.ceil(performance.now() - request.firstSent));
    this.#sendQueued();
  }

  #sendQueued(): void {
    while (this.#call && this.#queued.length) {
      if (this.#unanswered.length >= (this.#queuedBytes >= REQUEST_BYTES ? MAX_REQUESTS : MAX_PARTIAL_REQUESTS)) return;
      let bytes = 0;
      const count = this.#queued.findIndex((entry, index) => (bytes += entry.bytes) > REQUEST_BYTES && index > 0);
      const request = { number: this.#nextNumber, entries: this.#dequeue(count), firstSent: performance.now() };
      this.#nextNumber += request.entries.length;
      this.#unanswered.push(request);
      this.#write(request, 0);
    }
  }

  /** Takes the first messages from the queue, or all of them if `count` is -1. */
  #dequeue(count: number): Entry[] {
    const entries = this.#queued.splice(0, count < 0 ? Infinity : count);
    for (const entry of entries) this.#queuedBytes -= entry.bytes;
    return entries;
  }

  #write(request: Request, age: number): void {
    void this.#call?.write(this.#encodable(request, age));
  }

  #encodable({ number, entries }: Request, age: number): api.PublishBatchRequest {
    return {
      stream: this.stream,
      partition: this.#partition,
      ackPolicy: api.AckPolicy.ALL,
      messages: entries.map((entry) => entry.message),
      correlationId: `${number}`,
      producer: this.#id,
      number: BigInt(number),
      unacked: number - this.#unanswered[0].number,
      age,
    };
  }

  #receive(response: api.PublishBatchResponse): void {
    const position = this.#unanswered.findIndex((request) => `${request.number}` === response.correlationId);
    if (position < 0) return;
    const [{ entries, isResent, firstSent }] = this.#unanswered.splice(position, 1);
    const toError = (refusal: api.PublishAsyncError) => {
      const error = fromRefusal(refusal);
      // The server checks these before it looks for a duplicate.
      return isResent && hasReason(error, "READONLY", "PERMISSION_DENIED") ? inDoubt(error) : error;
    };
    const errors = new Array<LiftbridgeError | undefined>(entries.length);
    if (response.error) errors.fill(toError(response.error));
    for (const refusal of response.refusals) {
      const error = toError(refusal.error ?? api.PublishAsyncError.create());
      for (const index of refusal.indexes) errors[index] = error;
    }
    entries.forEach((entry, index) => {
      const error = errors[index];
      const partition = response.partitions[index] ?? 0;
      this.#settle(entry, error ? { error } : { partition, offset: response.offsets[index] });
    });
    this.#sendQueued();
    this.transport.hooks.onPublished?.({
      stream: this.stream,
      messages: entries.length,
      bytes: entries.reduce((sum, entry) => sum + entry.bytes - MESSAGE_OVERHEAD, 0),
      durationMs: performance.now() - firstSent,
      error: errors.find(Boolean),
    });
  }

  /** The server does not say which request is too large, but if any is, the largest one is. */
  #shrinkLargest(error: LiftbridgeError): void {
    if (!this.#unanswered.length) return;
    const sizes = this.#unanswered.map(
      (each) => api.PublishBatchRequest.encode(this.#encodable(each, 1)).finish().length,
    );
    const position = sizes.indexOf(Math.max(...sizes));
    const { number, entries, firstSent } = this.#unanswered[position];
    if (entries.length === 1) {
      this.#unanswered.splice(position, 1);
      this.#settle(entries[0], { error });
    } else {
      const half = entries.length >> 1;
      this.#unanswered.splice(position + 1, 0, { number: number + half, entries: entries.splice(half), firstSent });
    }
  }

  #failAll(error: LiftbridgeError): void {
    const sent = this.#unanswered.splice(0).flatMap((request) => request.entries);
    const doubted = inDoubt(error);
    for (const entry of sent) this.#settle(entry, { error: doubted });
    for (const entry of this.#dequeue(-1)) this.#settle(entry, { error });
  }

  /** Expired messages stay in their request until the call ends, because its response lists them by position. */
  #expire(): void {
    const now = performance.now();
    const expired = this.#unanswered.flatMap(({ entries }) =>
      entries[0].deadline <= now ? entries.filter((entry) => entry.deadline <= now) : [],
    );
    const entries = expired.concat(this.#dequeue(this.#queued.findIndex((entry) => entry.deadline > now)));
    if (!entries.length) return;
    const text = `no answer came within ${this.#timeoutMs} ms, so it is unknown whether the message is stored`;
    const error = new LiftbridgeError("OUTCOME_UNKNOWN", text);
    for (const entry of entries) this.#settle(entry, { error });
  }

  #settle(entry: Entry, result: Result): void {
    if (entry.isSettled) return;
    entry.isSettled = true;
    this.#unsettled--;
    this.#unsettledBytes -= entry.bytes;
    const { onResult } = entry;
    // In a task of its own, a callback can send or throw without disturbing this producer.
    if (onResult) queueMicrotask(() => onResult(result));
    else if (result.error) this.#remember(result.error);
    for (const flush of this.#flushes) {
      if (entry.index < flush.before && --flush.left === 0 && this.#flushes.delete(flush)) flush.resolve();
    }
    if (this.#blocked.length && this.#unsettledBytes <= this.#bufferBytes) {
      for (const resolve of this.#blocked.splice(0)) resolve();
    }
  }

  #remember(error: LiftbridgeError): void {
    if (error !== this.#unreported?.last) {
      this.transport.log(`producer of ${this.stream}: messages failed with ${error.reason}: ${error.message}`);
    }
    const { count = 0, first = error } = this.#unreported ?? {};
    this.#unreported = { count: count + 1, first, last: error };
  }
}
