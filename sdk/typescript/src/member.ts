// A member of a consumer group, which handles the responses of `Consume` in order and commits each afterwards.
//
// Invariants:
// - Nothing is committed before its handler has returned, and nothing at all after a handler has failed.
// - Responses of a call that has ended are dropped, because their partitions may have another owner by now.
import { randomUUID } from "node:crypto";
import type { Call } from "./call.js";
import { hasReason, LiftbridgeError } from "./errors.js";
import * as api from "./generated/api.js";
import { onAbort, Retries } from "./retries.js";
import type { Transport } from "./transport.js";

const { ASSIGNED, GAP, RECORDS, UNCOVERED } = api.ConsumeResponse_Kind;
const MAX_LATE_JOINS = 3; // limits how often a member takes a fixed id back, because a duplicate may have it instead

/** Records of one partition, in the order of their offsets. */
export interface Batch {
  stream: string;
  partition: number;
  records: api.Record[];
}

export interface ConsumeOptions {
  /** A new group begins at the oldest message. */
  group: string;
  streams: string[];
  /** The records are committed when it returns or its promise resolves. If it fails, the member ends with its error. */
  handler(batch: Batch): unknown;
  /**
   * The consumer id, which is random by default. The partitions of a member that was killed can wait for `timeoutMs`
   * plus 15 s, unless it restarts with the same id, such as a pod name. The id must be unique among the running members,
   * because `consume` rejects with `MEMBER_REPLACED` when another call takes it.
   */
  consumerId?: string;
  /**
   * Returns the first offset to read in a partition that was just assigned, or undefined for the group's position.
   * It never runs at the same time as `handler`.
   */
  startAt?(stream: string, partition: number): bigint | undefined | Promise<bigint | undefined>;
  /**
   * Limits one call of `handler`; a minute by default. The group waits this long plus 15 s (the server's
   * `groups.consumer.timeout`) for a member that was killed; see `consumerId`.
   */
  timeoutMs?: number;
  /** Stops the member, which finishes and commits its current batch, and leaves the group. */
  signal?: AbortSignal;
}

export class Member {
  readonly #what: string;
  readonly #first: api.ConsumeRequest;
  readonly #retries: Retries;
  #lastCall: Call<api.ConsumeRequest, api.ConsumeResponse> | undefined;
  /** Of abandoned calls, which a frozen server reads when it continues. */
  #lateJoins = 0;
  #failure: { error: unknown } | undefined;

  constructor(
    private readonly transport: Transport,
    private readonly options: ConsumeOptions,
    private readonly stop: AbortSignal,
  ) {
    const { group, streams, timeoutMs } = options;
    if (!Array.isArray(streams)) throw new TypeError("streams must be an array of names");
    this.#what = `member of ${group}`;
    const consumerId = options.consumerId || randomUUID();
    this.#first = api.ConsumeRequest.create({ open: { groupId: group, consumerId, streams, timeoutMs } });
    api.ConsumeRequest.encode(this.#first); // grpc-js would report an invalid request like a failure of the network
    // Only an abandoned call of this member can have taken a random id. Two processes with a fixed one would keep
    // replacing each other.
    const alsoRetried = options.consumerId ? ["ABORTED"] : ["ABORTED", "MEMBER_REPLACED"];
    this.#retries = new Retries(this.#what, transport.log, alsoRetried);
  }

  async run(): Promise<void> {
    while (!this.stop.aborted && !this.#failure) {
      try {
        await this.#runCall();
      } catch (error) {
        if (hasReason(error, "END_OF_READONLY")) break;
        if (!this.stop.aborted && !this.#failure) await this.#retries.wait(error, this.stop);
        else if (error instanceof LiftbridgeError && error.reason !== "CANCELLED") {
          this.transport.log(`${this.#what}: its last records may be delivered again: ${error.message}`);
        }
      }
    }
    if (this.#failure) throw this.#failure.error;
  }

  async #runCall(): Promise<void> {
    const abandon = new AbortController();
    let call: Call<api.ConsumeRequest, api.ConsumeResponse> | undefined;
    let isHandling = false;
    // Closing the sending side makes the server store the commits and leave the group.
    const undo = onAbort(this.stop, () => (call ? isHandling || call.end() : abandon.abort()));
    try {
      call = await this.transport.open(api.APIService.consume, { signal: abandon.signal, previous: this.#lastCall });
      this.#lastCall = call;
      void call.write(this.#first);
      if (this.stop.aborted) call.end();
      for await (const response of call) {
        this.#retries.reset();
        if (call.ended || this.stop.aborted || this.#failure) continue;
        isHandling = true;
        try {
          // Waiting for the write gets the commit out before the next handler can block the event loop.
          await call.write(await this.#handle(response));
        } catch (error) {
          this.#failure = { error };
        }
        isHandling = false;
        if (this.stop.aborted || this.#failure) call.end();
      }
      if (!this.stop.aborted && !this.#failure)
        throw new LiftbridgeError("UNAVAILABLE", "the server has ended the call");
    } catch (error) {
      if (call?.wasIgnored) this.#lateJoins = Math.min(this.#lateJoins + 1, MAX_LATE_JOINS);
      if (!this.#lateJoins || !hasReason(error, "MEMBER_REPLACED")) throw error;
      this.#lateJoins--;
      throw new LiftbridgeError("ABORTED", "a call that this member has abandoned may have taken its id");
    } finally {
      undo();
    }
  }

  /** Returns the commit of a response. */
  async #handle(response: api.ConsumeResponse): Promise<api.ConsumeRequest> {
    const { id, kind, stream, partition, records, gapFirst, gapNext } = response;
    const starts = [];
    if (kind === RECORDS && records.length) {
      await this.options.handler({ stream, partition, records });
    } else if (kind === ASSIGNED) {
      const offset = await this.options.startAt?.(stream, partition);
      if (offset !== undefined) starts.push({ stream, partition, offset: BigInt(offset) });
    } else if (kind === GAP) {
      const range = `offsets ${gapFirst} to ${gapNext - 1n} of ${stream}/${partition}`;
      this.transport.log(`${this.#what}: ${range} were removed before they were read`);
    } else if (kind === UNCOVERED) {
      const [since, until] = [response.uncoveredSince, response.uncoveredUntil].map((ns) =>
        new Date(Number(ns / 1_000_000n)).toISOString(),
      );
      const period = `messages of ${stream}/${partition} from ${since} to ${until}`;
      this.transport.log(`${this.#what}: ${period} may be missing (${response.cause})`);
    }
    return { open: undefined, commit: id, starts };
  }
}
