// A member of a consumer group, which makes one `Consume` call after another. member-call.ts handles their responses.
//
// Invariant: the next call begins only when the handlers of the last one have returned.
import { randomUUID } from "node:crypto";
import type { Call } from "./call.js";
import { DEFAULTS } from "./defaults.js";
import { hasReason, LiftbridgeError } from "./errors.js";
import * as api from "./generated/api.js";
import type { Handlers } from "./handlers.js";
import { keyOf, MemberCall } from "./member-call.js";
import { parseStart, type Start } from "./positions.js";
import { CONSUME } from "./records.js";
import { onAbort, Retries } from "./retries.js";
import type { Transport } from "./transport.js";
import { checkInteger, checkName } from "./values.js";

const MAX_LATE_JOINS = 3; // limits how often a member takes a fixed id back, because a duplicate may have it instead

/** Records of one partition, in the order of their offsets. */
export interface Batch {
  stream: string;
  partition: number;
  records: api.Record[];
  /**
   * Commits the batch up to and including a record, and resolves when the group has stored that position. It rejects
   * with `ABORTED` if the partition is lost. If the handler passes that error on, even as a `cause`, the member joins again.
   */
  commit(record: { offset: bigint }): Promise<void>;
}

export interface ConsumeOptions {
  group: string;
  /** Names, or patterns such as `orders.*`, which also match streams that are created later. */
  streams: string[];
  /** The records are committed when it returns or its promise resolves. If it fails, the member ends with its error. */
  handler(batch: Batch): unknown;
  /** Where the group begins in a stream that it has not read. The default is `earliest`. */
  start?: Start;
  /**
   * How many batches are handled at a time, never two of one partition. The default is 1. `startAt`, `onAssigned` and
   * `onRevoked` take turns with the handler in the same way.
   */
  concurrency?: number;
  /**
   * The consumer id, which is random by default. The partitions of a member that was killed can wait for `timeoutMs`
   * plus 15 s, unless it restarts with the same id, such as a pod name. The id must be unique among the running members,
   * because `consume` rejects with `MEMBER_REPLACED` when another call takes it.
   */
  consumerId?: string;
  /** Returns the first offset to read in a partition that was just assigned, or undefined for the group's position. */
  startAt?(stream: string, partition: number): bigint | undefined | Promise<bigint | undefined>;
  /** Is called before the first batch of a partition. */
  onAssigned?(stream: string, partition: number): unknown;
  /** Is called after the last batch of a partition, also when the member stops. The next owner waits for it. */
  onRevoked?(stream: string, partition: number): unknown;
  /**
   * Is called instead of `onRevoked` if another member may have the partition already, for example because the call has
   * broken or timed out. It waits for the running handlers.
   */
  onLost?(stream: string, partition: number): unknown;
  /**
   * Limits one call of `handler`; a minute by default. The group waits this long plus 15 s (the server's
   * `groups.consumer.timeout`) for a member that was killed; see `consumerId`.
   */
  timeoutMs?: number;
  /** Stops the member, which finishes and commits its current batches, and leaves the group. */
  signal?: AbortSignal;
}

/** A running member. The promise settles when it has ended. */
export interface RunningMember extends Promise<void> {
  /** Starts no further batch of a partition until `resume`, even after a reconnect or a later assignment. */
  pause(stream: string, partition: number): void;
  resume(stream: string, partition: number): void;
}

export class Member {
  readonly what: string;
  readonly open: api.ConsumeOpen;
  /** The partitions that the program has paused, by `keyOf`. */
  readonly paused = new Map<string, api.PartitionName>();
  /** The first error of the program's functions, which ends the member. */
  failure: { error: unknown } | undefined;

  readonly #retries: Retries;
  #lastCall: Call<api.ConsumeRequest, api.ConsumeResponse> | undefined;
  #current: MemberCall | undefined;
  /** Of abandoned calls, which a frozen server reads when it continues. */
  #lateJoins = 0;

  constructor(
    readonly transport: Transport,
    readonly handlers: Handlers,
    readonly options: ConsumeOptions,
  ) {
    const { group, streams } = options;
    checkName("group", group);
    if (!Array.isArray(streams) || !streams.length)
      throw new TypeError("streams must be an array of one or more names");
    for (const stream of streams) checkName("each of streams", stream);
    checkInteger("timeoutMs", options.timeoutMs);
    checkInteger("concurrency", options.concurrency, 1);
    if (typeof options.handler !== "function") throw new TypeError("a member needs a handler");
    this.what = `member of ${group}`;
    const consumerId = options.consumerId || randomUUID();
    checkName("consumerId", consumerId);
    this.open = api.ConsumeOpen.create({
      groupId: group,
      consumerId,
      streams,
      start: parseStart(options.start ?? DEFAULTS.member.start),
      timeoutMs: options.timeoutMs || DEFAULTS.member.timeoutMs,
      concurrency: options.concurrency ?? DEFAULTS.member.concurrency,
    });
    api.ConsumeOpen.encode(this.open); // grpc-js would report an invalid request like a failure of the network
    // Only an abandoned call of this member can have taken a random id. Two processes with a fixed one would keep
    // replacing each other.
    const alsoRetried = options.consumerId ? ["ABORTED"] : ["ABORTED", "MEMBER_REPLACED"];
    this.#retries = new Retries(this.what, transport, alsoRetried);
  }

  setPaused(stream: string, partition: number, isPaused: boolean): void {
    checkName("stream", stream);
    checkInteger("partition", partition ?? NaN);
    const name = { stream, partition };
    if (isPaused) {
      this.#current?.requireVersion("pause a partition");
      this.paused.set(keyOf(name), name);
    } else this.paused.delete(keyOf(name));
    this.#current?.updatePause(name);
  }

  async run(stop: AbortSignal): Promise<void> {
    while (!stop.aborted && !this.failure) {
      try {
        await this.#runCall(stop);
      } catch (error) {
        if (!stop.aborted && !this.failure) await this.#retries.wait(error, stop);
        else if (error instanceof LiftbridgeError && error.reason !== "CANCELLED") {
          this.transport.log(`${this.what}: its last records may be delivered again: ${error.message}`);
        }
      }
    }
    if (this.failure) throw this.failure.error;
  }

  async #runCall(stop: AbortSignal): Promise<void> {
    const abandon = new AbortController();
    let call: Call<api.ConsumeRequest, api.ConsumeResponse> | undefined;
    const undo = onAbort(stop, () => call || abandon.abort());
    try {
      call = await this.transport.open(CONSUME, { signal: abandon.signal, previous: this.#lastCall });
      this.#lastCall = call;
      this.#current = new MemberCall(this, call, stop);
      await this.#current.run(() => this.#retries.reset());
      if (!stop.aborted && !this.failure) throw new LiftbridgeError("UNAVAILABLE", "the server has ended the call");
    } catch (error) {
      if (call?.wasIgnored) this.#lateJoins = Math.min(this.#lateJoins + 1, MAX_LATE_JOINS);
      if (!this.#lateJoins || !hasReason(error, "MEMBER_REPLACED")) throw error;
      this.#lateJoins--;
      throw new LiftbridgeError("ABORTED", "a call that this member has abandoned may have taken its id");
    } finally {
      this.#current = undefined;
      undo();
    }
  }
}
