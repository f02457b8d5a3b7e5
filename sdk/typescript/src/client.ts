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
import { Handlers } from "./handlers.js";
import { type AppendedValue, type AppendOptions, type History, type HistoryOptions, Keys } from "./keyed.js";
import { type ConsumeOptions, Member, type RunningMember } from "./member.js";
import { type Ack, Producer, type ProducerOptions } from "./producer.js";
import { onAbort } from "./retries.js";
import type { ClientOptions } from "./settings.js";
import { createRequest, type StreamSettings } from "./stream-settings.js";
import { firstRequest, read, type SubscribedRecord, type SubscribeOptions } from "./subscription.js";
import { RETRY_MS, Transport } from "./transport.js";
import { type Bytes, checkInteger, checkName } from "./values.js";
import { Worker, type WorkOptions } from "./worker.js";

type UnaryMethod<In, Out> = Method<In, Out> & {
  requestStream: false;
  responseStream: false;
  requestDeserialize(bytes: Buffer): In;
};

export class Client {
  readonly #transport: Transport;
  readonly #handlers: Handlers;
  readonly #keys: Keys;
  readonly #producers = new Set<Producer>();
  /** The running members and workers. */
  readonly #readers = new Set<Promise<void>>();
  readonly #stopping = new AbortController();
  readonly #closed = new AbortController();
  readonly #stubs = new Map<string, Connection>();
  #closing: Promise<void> | undefined;

  /** Connects only when the first call needs it. Throws a `TypeError` for settings that can never work. */
  constructor(options: ClientOptions = {}) {
    this.#transport = new Transport(options);
    this.#handlers = new Handlers(this.#transport.log, this.#transport.hooks);
    this.#keys = new Keys(this.#transport);
    setMaxListeners(0, this.#stopping.signal, this.#closed.signal);
  }

  /** Creates a stream unless it exists, and returns whether it has created it. The subject defaults to the name. */
  async ensureStream(
    name: string,
    settings: StreamSettings | api.DeepPartial<api.CreateStreamRequest> = {},
  ): Promise<boolean> {
    checkName("name", name);
    try {
      await this.call(api.APIService.createStream, createRequest(name, settings));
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
   * ends with its stop, the signal or the client, and throws a permanent error. Without a stop, that is `END_OF_READONLY`
   * once all of its partitions are read-only and read to their end.
   */
  async subscribe(options: SubscribeOptions): Promise<AsyncGenerator<SubscribedRecord, void>> {
    const [transport, signals] = [this.#transport, [this.#stopping.signal, options.signal]];
    this.#stopping.signal.throwIfAborted();
    const { stream, partition } = options;
    checkName("stream", stream);
    checkInteger("partition", partition);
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
  consume(options: ConsumeOptions): RunningMember {
    let member: Member | undefined; // stays undefined if the options are invalid, in which case the promise rejects
    const ended = this.#runReader(options.signal, (stop) =>
      (member = new Member(this.#transport, this.#handlers, options)).run(stop),
    );
    return Object.assign(ended, {
      pause: (stream: string, partition: number) => member?.setPaused(stream, partition, true),
      resume: (stream: string, partition: number) => member?.setPaused(stream, partition, false),
    });
  }

  /** Runs a worker of a queue in all partitions of a stream until it is stopped. Rejects with a permanent error. */
  work(options: WorkOptions): Promise<void> {
    return this.#runReader(options.signal, (stop) => new Worker(this.#transport, this.#handlers, options).run(stop));
  }

  /**
   * Stores messages of one key in a keyed stream, all of them or none, and resolves to the ack of the last one. Retries
   * store them only once. Rejects with a `KeyConflictError` if `after` does not hold. After any other error, including an
   * abort, the messages may be stored only if it has the reason `OUTCOME_UNKNOWN`; see `hasReason`.
   */
  append(stream: string, key: Bytes, values: AppendedValue[], options: AppendOptions = {}): Promise<Ack> {
    return withAny([this.#closed.signal, options.signal], (any) =>
      this.#keys.append(stream, key, values, options, any),
    );
  }

  /** Returns the newest message of a key in a keyed stream, or undefined if the key has none or is deleted. */
  latest(stream: string, key: Bytes, options: { signal?: AbortSignal } = {}): Promise<api.Message | undefined> {
    return withAny([this.#closed.signal, options.signal], (any) => this.#keys.latest(stream, key, any));
  }

  /** Returns the messages of a key in a keyed stream, oldest first. */
  history(stream: string, key: Bytes, options: HistoryOptions = {}): Promise<History> {
    return withAny([this.#closed.signal, options.signal], (any) => this.#keys.history(stream, key, options, any));
  }

  /**
   * Makes any unary call, such as `api.APIService.fetchCursor`, and retries temporary errors for a minute.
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
   * Rejects as `Producer.close` does.
   *
   * A handler cannot wait for itself, so its call resolves once the producers are flushed. The remaining steps follow
   * when the handlers have returned.
   */
  close(): Promise<void> {
    this.#closing ??= this.#close();
    if (!this.#handlers.isInside) return this.#closing;
    this.#closing.catch(() => {}); // the producers have logged these failures
    return settleAll([...this.#producers].map((producer) => producer.flush()));
  }

  async #close(): Promise<void> {
    const reason = new Error("the client is closed");
    this.#stopping.abort(reason);
    await Promise.allSettled(this.#readers); // they may still publish and make calls
    this.#handlers.suspend();
    this.#closed.abort(reason);
    await settleAll([...this.#producers].map((producer) => producer.close())).finally(() => {
      this.#stubs.forEach((connection) => connection.release());
      this.#transport.disconnect();
    });
  }

  async #runReader(signal: AbortSignal | undefined, run: (stop: AbortSignal) => Promise<void>): Promise<void> {
    this.#stopping.signal.throwIfAborted();
    const running = withAny([this.#stopping.signal, signal], run);
    this.#readers.add(running);
    await running.finally(() => this.#readers.delete(running));
  }
}

/** Waits for all promises, and then rejects with the first error, if any. */
async function settleAll(promises: Promise<void>[]): Promise<void> {
  for (const result of await Promise.allSettled(promises)) if (result.status === "rejected") throw result.reason;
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
