// One gRPC call of any kind, which fails if its server stays silent.
//
// Silence is counted in ticks of a timer instead of by the clock. A handler that blocks the event loop therefore
// costs one tick however long it takes, and responses that have arrived meanwhile are read before the next.
import type { CallOptions, ClientDuplexStream, Metadata, StatusObject } from "@grpc/grpc-js";
import type { Connection } from "./connection.js";
import { fromStatus, LiftbridgeError } from "./errors.js";

const CONNECT_SECONDS = 4;
export const SILENCE_SECONDS = 10;
const MIN_DATA_BYTES = 256; // in a tick; more than the pings that a proxy answers itself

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
  /** Whether it has reached a server that never responded, and that may still read its requests. */
  wasIgnored = false;
  /** How many calls of the same operation have fallen silent in a row before this one. */
  silencesBefore = 0;
  error: LiftbridgeError | undefined;

  readonly #stream: ClientDuplexStream<In, Out>;
  readonly #timer = setInterval(() => this.#tick(), 1000);
  readonly #writes = new Set<() => void>();
  #arrived: Out[] = [];
  #wake: (() => void) | undefined;
  #ticks = 0;
  #bytesRead = 0;
  #isAnswered = false;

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
      this.#isAnswered = true;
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
    // A part of a response counts too, but on a shared connection, a proxy could have got it from another server.
    const { users, bytesRead } = this.connection;
    const isReceiving = users === 1 && this.headers && bytesRead - this.#bytesRead >= MIN_DATA_BYTES;
    this.#bytesRead = bytesRead;
    this.#ticks = isWaiting && !isReceiving ? this.#ticks + 1 : 0;
    const isConnecting = !this.headers && this.connection.isConnecting;
    const limit = isConnecting ? CONNECT_SECONDS : this.silenceSeconds;
    if (this.#ticks < limit) return;
    this.wasSilent = true;
    this.wasIgnored = !isConnecting && !this.#isAnswered;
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
