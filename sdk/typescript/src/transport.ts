// Opens calls at the current server, and moves on to the next address after an error of the class reconnect.
//
// Calls that are running stay where they are. If several fail together, only the first causes a move.
import * as grpc from "@grpc/grpc-js";
import { Call, type Method, SILENCE_SECONDS } from "./call.js";
import { Connection } from "./connection.js";
import { DEFAULTS } from "./defaults.js";
import { LiftbridgeError } from "./errors.js";
import { containErrors, type Hooks } from "./hooks.js";
import { type Log, onAbort, Retries } from "./retries.js";
import { type ClientOptions, resolveSettings, type Server, type Settings } from "./settings.js";

/** How long the unary calls of a program are retried. */
export const RETRY_MS = DEFAULTS.callTimeoutMs;
const MAX_CALLS = 90; // on one connection; proxies allow 100 by default
const AVOID_SILENT_MS = 30_000;
const SLOW_LINK_AFTER = 2; // silent calls in a row

interface OpenOptions {
  /** Cancels the call. */
  signal: AbortSignal;
  headers?: Record<string, string>;
  timeoutMs?: number;
  /** Gives the call a connection of its own with these options. */
  channel?: grpc.ChannelOptions;
  /** The last call of the same operation. If the link may be slow, this one gets a connection that shows its progress. */
  previous?: { wasSilent: boolean; silencesBefore: number };
}

export class Transport {
  readonly log: Log;
  readonly hooks: Hooks;
  readonly #servers: Server[];
  readonly #token: Settings["token"];
  readonly #avoidedUntil = new Map<string, number>();
  #moves = 0;
  #shared: Connection | undefined;

  constructor(options: ClientOptions) {
    const { servers, token } = resolveSettings(options);
    this.#servers = servers;
    this.#token = token;
    this.log = options.log ?? ((message) => console.warn(`liftbridge: ${message}`));
    this.hooks = containErrors(options.hooks ?? {}, this.log);
  }

  get address(): string {
    return this.#servers[0].text;
  }

  /** Returns a new connection to the current server, which the caller has to release. */
  connect(options?: grpc.ChannelOptions): Connection {
    return new Connection(this.#servers[0], options);
  }

  async metadata(headers: Record<string, string> = {}): Promise<grpc.Metadata> {
    const metadata = grpc.Metadata.fromHttp2Headers(headers);
    try {
      if (this.#token) metadata.set("authorization", `Bearer ${await this.#token()}`);
    } catch (cause) {
      throw new LiftbridgeError("UNAUTHENTICATED", `there is no usable token: ${cause}`, { cause });
    }
    return metadata;
  }

  async open<In, Out>(method: Method<In, Out>, options: OpenOptions): Promise<Call<In, Out>> {
    const { signal, headers, timeoutMs, channel, previous } = options;
    let undo = () => {};
    const metadata = await new Promise<grpc.Metadata>((resolve, reject) => {
      undo = onAbort(signal, () => reject(signal.reason));
      this.metadata(headers).then(resolve, reject);
    }).finally(() => undo());
    signal.throwIfAborted();

    const moves = this.#moves;
    const silences = previous?.wasSilent ? previous.silencesBefore + 1 : 0;
    const connection = channel || silences >= SLOW_LINK_AFTER ? this.connect(channel) : this.#share();
    const deadline = timeoutMs ? Date.now() + timeoutMs : Infinity;
    const call = new Call(connection, method, metadata, { deadline }, () => {
      undo();
      if (call.wasSilent) this.#avoidedUntil.set(connection.address, performance.now() + AVOID_SILENT_MS);
      if (call.error?.errorClass === "reconnect" && moves === this.#moves) this.#move();
      connection.release();
    });
    call.silencesBefore = silences;
    undo = onAbort(signal, () => call.cancel());
    return call;
  }

  /**
   * Makes a unary call. It retries until the signal aborts, or gives up at the first error after `retryMs`.
   * `resent` returns the request of each retry.
   */
  async unary<In, Out>(
    method: Method<In, Out>,
    request: In,
    signal: AbortSignal,
    retryMs = Infinity,
    resent = () => request,
  ): Promise<Out> {
    method.requestSerialize(request); // grpc-js would report an invalid request like a failure of the network
    const retries = new Retries(method.path, this);
    const giveUpAt = performance.now() + retryMs;
    for (;;) {
      try {
        // Without a deadline, Publish would not wait for the ack.
        const call = await this.open(method, { signal, timeoutMs: 1000 * (SILENCE_SECONDS + 1) });
        void call.write(request);
        call.end();
        let result: Out | undefined;
        for await (const response of call) result = response;
        if (result) return result;
        throw new LiftbridgeError("INTERNAL", "the call has ended without a response");
      } catch (error) {
        if (performance.now() > giveUpAt) throw error;
        await retries.wait(error, signal);
        signal.throwIfAborted();
        request = resent();
      }
    }
  }

  /** Closes the shared connection once its calls have ended. */
  disconnect(): void {
    this.#shared?.release();
    this.#shared = undefined;
  }

  #share(): Connection {
    if (this.#shared && this.#shared.users > MAX_CALLS) this.disconnect();
    this.#shared ??= this.connect();
    this.#shared.users++;
    return this.#shared;
  }

  #move(): void {
    this.#moves++;
    this.disconnect();
    const now = performance.now();
    const next = this.#servers.findIndex(({ text }, index) => index > 0 && (this.#avoidedUntil.get(text) ?? 0) <= now);
    this.#servers.push(...this.#servers.splice(0, Math.max(next, 1)));
  }
}
