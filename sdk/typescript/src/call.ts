// One gRPC call of any kind, which fails if its server stays silent.
//
// Silence is counted in ticks of a timer instead of by the clock. A handler that blocks the event loop therefore
// costs one tick however long it takes, and responses that have arrived meanwhile are read before the next.
import type { CallOptions, ClientDuplexStream, Metadata, StatusObject } from "@grpc/grpc-js";
import type { Connection } from "./connection.js";
import { fromStatus, LiftbridgeError } from "./errors.js";

const CONNECT_SECONDS = 4;
export const SILENCE_SECONDS = 10;
const MAX_SILENCE_SECONDS = 40;

export interface Method<In, Out> {
  path: string;
  requestSerialize(request: In): Buffer;
  responseDeserialize(bytes: Buffer): Out;
}

export class Call<In, Out> {
  silenceSeconds = SILENCE_SECONDS;
  /** Whether the server owes a response while somebody waits for one. */
  expectsResponse = (): boolean => true;
  /** The call stops reading at this many responses that are not taken. */
  maxArrived = Infinity;
  headers: Metadata | undefined;
  /** Whether the call has ended. There may still be responses to take. */
  ended = false;
  wasSilent = false;
  error: LiftbridgeError | undefined;

  readonly #stream: ClientDuplexStream<In, Out>;
  readonly #timer = setInterval(() => this.#tick(), 1000);
  readonly #writes = new Set<() => void>();
  #arrived: Out[] = [];
  #wake: (() => void) | undefined;
  #ticks = 0;

  constructor(
    private readonly connection: Connection,
    method: Method<In, Out>,
    metadata: Metadata,
    options: CallOptions,
    private readonly onEnd: () => void,
  ) {
    const { path, requestSerialize, responseDeserialize } = method;
    connection.dial();
    this.#stream = connection.client.makeBidiStreamRequest(
      path,
      requestSerialize,
      responseDeserialize,
      metadata,
      options,
    );
    this.#stream.on("metadata", (headers: Metadata) => (this.headers = headers));
    this.#stream.on("error", () => {}); // the status has the same information
    this.#stream.on("data", (response: Out) => {
      this.#ticks = 0;
      if (this.#arrived.push(response) >= this.maxArrived) this.#stream.pause();
      this.#wake?.();
    });
    this.#stream.on("status", (status: StatusObject) => {
      while (this.#stream.read() !== null); // emits what the stream has buffered
      this.#finish(status.code ? fromStatus(status) : undefined);
    });
  }

  /** Resolves when the request has reached the socket or the call has ended, and never rejects. */
  write(request: In): Promise<void> {
    if (this.ended || this.#stream.writableEnded) return Promise.resolve();
    return new Promise((resolve) => {
      this.#writes.add(resolve);
      this.#stream.write(request, () => {
        this.#writes.delete(resolve);
        resolve();
      });
    });
  }

  /** Closes the sending side. */
  end(): void {
    if (!this.ended) this.#stream.end();
  }

  cancel(error = new LiftbridgeError("CANCELLED", "the call was cancelled", { errorClass: "permanent" })): void {
    if (this.ended) return;
    this.#stream.cancel();
    this.#finish(error);
  }

  /** Yields the responses, and then throws the error of the call, if any. Leaving the loop cancels the call. */
  async *[Symbol.asyncIterator](): AsyncGenerator<Out, void> {
    try {
      while (this.#arrived.length || !this.ended) {
        if (this.#arrived.length) {
          yield* this.#arrived.splice(0);
          continue;
        }
        this.#stream.resume();
        await new Promise<void>((resolve) => (this.#wake = resolve));
        this.#wake = undefined;
      }
      if (this.error) throw this.error;
    } finally {
      this.cancel();
    }
  }

  #tick(): void {
    const isWaiting = this.#writes.size > 0 || (this.#wake !== undefined && this.expectsResponse());
    this.#ticks = isWaiting ? this.#ticks + 1 : 0;
    const limit = !this.headers && this.connection.isConnecting ? CONNECT_SECONDS : this.silenceSeconds;
    if (this.#ticks < limit) return;
    this.wasSilent = true;
    this.cancel(new LiftbridgeError("UNAVAILABLE", `${this.connection.address} has not responded for ${limit} s`));
  }

  #finish(error: LiftbridgeError | undefined): void {
    if (this.ended) return;
    this.ended = true;
    this.error = error;
    clearInterval(this.#timer);
    this.#writes.forEach((resolve) => resolve());
    this.#wake?.();
    this.onEnd();
  }
}

/** Allows more silence if one call after another was silent, because the link may be too slow for a large message. */
export class Patience {
  #call: Pick<Call<unknown, unknown>, "silenceSeconds" | "wasSilent"> | undefined;
  #silentCalls = 0;

  /** Sets the limit of the next call of an operation. */
  apply<In, Out>(call: Call<In, Out>): void {
    if (this.#call?.wasSilent) this.#silentCalls++;
    this.#call = call;
    call.silenceSeconds = Math.min(SILENCE_SECONDS * Math.max(this.#silentCalls, 1), MAX_SILENCE_SECONDS);
  }

  /** Returns to the usual limit, because the operation has made progress. */
  reset(): void {
    this.#silentCalls = 0;
    if (this.#call) this.#call.silenceSeconds = SILENCE_SECONDS;
  }
}
