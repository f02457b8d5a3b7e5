// The entry point of the library. It owns everything that it has started, so nothing keeps the process alive after
// `close`.
import { setMaxListeners } from "node:events";
import { credentials, type Metadata } from "@grpc/grpc-js";
import { firstRequests, readAll } from "./all-partitions.js";
import type { Method } from "./call.js";
import type { Connection } from "./connection.js";
import { hasReason } from "./errors.js";
import * as api from "./generated/api.js";
import * as queue from "./generated/queue.js";
import { type ConsumeOptions, Member } from "./member.js";
import { Producer, type ProducerOptions } from "./producer.js";
import { onAbort } from "./retries.js";
import { firstRequest, read, type SubscribedRecord, type SubscribeOptions } from "./subscription.js";
import { type ClientOptions, Transport } from "./transport.js";
import { Worker, type WorkOptions } from "./worker.js";

const RETRY_MS = 60_000;

type UnaryMethod<In, Out> = Method<In, Out> & {
  requestStream: false;
  responseStream: false;
  requestDeserialize(bytes: Buffer): In;
};

export class Client {
  readonly #transport: Transport;
  readonly #producers = new Set<Producer>();
  readonly #handlers = new Set<Promise<void>>();
  readonly #stopping = new AbortController();
  readonly #closed = new AbortController();
  readonly #stubs = new Map<string, Connection>();
  #closing: Promise<void> | undefined;

  /** Connects only when the first call needs it. */
  constructor(options: ClientOptions) {
    this.#transport = new Transport(options);
    setMaxListeners(0, this.#stopping.signal, this.#closed.signal);
  }

  /** Creates a stream unless it exists, and returns whether it has created it. The subject defaults to the name. */
  async ensureStream(name: string, settings: api.DeepPartial<api.CreateStreamRequest> = {}): Promise<boolean> {
    try {
      await this.call(
        api.APIService.createStream,
        api.CreateStreamRequest.create({ subject: name, ...settings, name }),
      );
      return true;
    } catch (error) {
      if (hasReason(error, "ALREADY_EXISTS")) return false;
      throw error;
    }
  }

  producer(stream: string, options: ProducerOptions = {}): Producer {
    this.#closed.signal.throwIfAborted();
    const producer: Producer = new Producer(this.#transport, stream, options, () => this.#producers.delete(producer));
    this.#producers.add(producer);
    return producer;
  }

  /**
   * Resolves to the records of a stream once their start is fixed. They are in order within each partition. The iteration
   * ends with the signal, the client or the end of read-only partitions, and throws a permanent error.
   */
  async subscribe(options: SubscribeOptions): Promise<AsyncGenerator<SubscribedRecord, void>> {
    const [transport, signals] = [this.#transport, [this.#stopping.signal, options.signal]];
    this.#stopping.signal.throwIfAborted();
    const { partition } = options;
    const requests = await withAny(signals, async (signal) =>
      partition === undefined
        ? firstRequests(transport, options, signal)
        : [await firstRequest(transport, options, partition, signal)],
    );
    return (async function* () {
      const [signal, undo] = anyOf(signals);
      try {
        const batches =
          partition === undefined
            ? readAll(transport, options, requests, signal)
            : read(transport, requests[0], signal);
        for await (const records of batches) {
          for (const record of records) {
            if (signal.aborted) return;
            yield record;
          }
        }
      } finally {
        undo();
      }
    })();
  }

  /** Runs a member of a group until it is stopped. Rejects with a permanent error, or with that of the handler. */
  consume(options: ConsumeOptions): Promise<void> {
    return this.#runHandlers(options.signal, (stop) => new Member(this.#transport, options, stop).run());
  }

  /** Runs a worker of a queue in all partitions of a stream until it is stopped. Rejects with a permanent error. */
  work(options: WorkOptions): Promise<void> {
    return this.#runHandlers(options.signal, (stop) => new Worker(this.#transport, options).run(stop));
  }

  /**
   * Makes any unary call, such as `api.APIService.fetchKey`, and retries temporary errors for a minute.
   * A request can therefore run twice, so give a published message the header `Nats-Msg-Id`.
   */
  call<In, Out>(method: UnaryMethod<In, Out>, request: Partial<NoInfer<In>>, signal?: AbortSignal): Promise<Out> {
    const complete = { ...method.requestDeserialize(Buffer.alloc(0)), ...request };
    return withAny([this.#closed.signal, signal], (any) => this.#transport.unary(method, complete, any, RETRY_MS));
  }

  /** Returns the generated stubs, which stay with the current server and do not retry, and metadata with a fresh token. */
  async stubs(): Promise<{ api: api.APIClient; queue: queue.QueueClient; metadata: Metadata }> {
    const metadata = await this.#transport.metadata();
    this.#closed.signal.throwIfAborted();
    const { address } = this.#transport;
    const connection = this.#stubs.get(address) ?? this.#transport.connect();
    this.#stubs.set(address, connection);
    // The channel has its own credentials.
    const args = [address, credentials.createInsecure(), { channelOverride: connection.client.getChannel() }] as const;
    return { api: new api.APIClient(...args), queue: new queue.QueueClient(...args), metadata };
  }

  /**
   * Stops subscriptions, members and workers, waits for their handlers, closes the producers, and disconnects.
   * Rejects as `Producer.close` does. A handler must not wait for this, because it would wait for itself.
   */
  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  async #close(): Promise<void> {
    const reason = new Error("the client is closed");
    this.#stopping.abort(reason);
    await Promise.allSettled(this.#handlers); // they may still publish and make calls
    this.#closed.abort(reason);
    const results = await Promise.allSettled([...this.#producers].map((producer) => producer.close()));
    this.#stubs.forEach((connection) => connection.release());
    this.#transport.disconnect();
    for (const result of results) if (result.status === "rejected") throw result.reason;
  }

  async #runHandlers(signal: AbortSignal | undefined, run: (stop: AbortSignal) => Promise<void>): Promise<void> {
    this.#stopping.signal.throwIfAborted();
    const running = withAny([this.#stopping.signal, signal], run);
    this.#handlers.add(running);
    await running.finally(() => this.#handlers.delete(running));
  }
}

/** Like `AbortSignal.any`, which in Node 20 leaks memory for as long as one of the signals lives. */
function anyOf(signals: (AbortSignal | undefined)[]): [AbortSignal, () => void] {
  const any = new AbortController();
  const undos = signals.map((signal) => onAbort(signal, () => any.abort(signal?.reason)));
  return [any.signal, () => undos.forEach((undo) => undo())];
}

async function withAny<T>(signals: (AbortSignal | undefined)[], run: (signal: AbortSignal) => Promise<T>): Promise<T> {
  const [signal, undo] = anyOf(signals);
  try {
    return await run(signal);
  } finally {
    undo();
  }
}
