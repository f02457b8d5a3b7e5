// One `Consume` call of a member. It hands the responses to the program, in order within each partition, and commits them.
//
// Invariants:
// - `commit` covers only responses that are handled, or whose records the server has taken back because of a pause.
// - Nothing starts after a handler has failed.
// - Responses of a call that has ended are dropped, because their partitions may have another owner by now.
// - Each assigned partition is either revoked or lost, once, after its last batch.
import type { Call } from "./call.js";
import { LiftbridgeError } from "./errors.js";
import * as api from "./generated/api.js";
import type { Member } from "./member.js";
import { onAbort } from "./retries.js";

const { ASSIGNED, GAP, HEARTBEAT, PAUSED, RECORDS, REVOKED, STORED, UNCOVERED } = api.ConsumeResponse_Kind;

interface Unhandled {
  response: api.ConsumeResponse;
  key: string;
}

/** The error of a commit within a batch. A handler that passes it on has not failed. */
class PartitionLostError extends LiftbridgeError {
  constructor(key: string, cause: string) {
    super("ABORTED", `the position in ${key} may not be stored, and the batch may be delivered again: ${cause}`);
  }
}

function isPartitionLost(error: unknown): boolean {
  for (const seen = new Set(); error instanceof Error && !seen.has(error); error = error.cause) {
    if (error instanceof PartitionLostError) return true;
    seen.add(error);
  }
  return false;
}

export function keyOf({ stream, partition }: api.PartitionName): string {
  return `${stream}/${partition}`;
}

export class MemberCall {
  /** The responses that wait, are running or have failed, in the order of their ids. */
  readonly #unhandled = new Set<Unhandled>();
  /** The results of `startAt`, by the id of the response with whose commit they have to go. */
  readonly #starts = new Map<bigint, api.PartitionStart>();
  // The following five are by `keyOf`.
  readonly #owned = new Map<string, api.PartitionName>();
  /** The partitions for which the server stores no positions. */
  readonly #lost = new Set<string>();
  readonly #running = new Map<string, Promise<void>>();
  /** The partitions that are paused as far as this call has told the server. */
  readonly #paused = new Set<string>();
  /** How many PAUSED responses are still to come. Records that arrive before them are void. */
  readonly #unansweredPauses = new Map<string, number>();
  /** Each is told whether its STORED response has arrived before the end of the call. */
  readonly #confirmations: ((isAnswered: boolean) => void)[] = [];
  #lastId = 0n;
  #committed = 0n;
  #version: number | undefined;
  #leaving: Promise<void> | undefined;
  #isRejoining = false;
  #isCallingProgram = false;

  constructor(
    private readonly member: Member,
    private readonly call: Call<api.ConsumeRequest, api.ConsumeResponse>,
    private readonly stop: AbortSignal,
  ) {}

  /** Returns or throws as the call ends, but only when all of the program's functions have returned. */
  async run(onResponse: () => void): Promise<void> {
    const { call, member } = this;
    // The server sends no heartbeats while it waits for a commit.
    call.expectsResponse = () => this.#confirmations.length > 0 || !(this.#running.size || this.#isCallingProgram);
    for (const key of member.paused.keys()) this.#notePause(key);
    void this.#send({ open: member.open, pause: [...member.paused.values()] });
    // The signal may be aborted by a handler that is not registered as running yet.
    const undo = onAbort(this.stop, () => queueMicrotask(() => this.#proceed()));
    try {
      for await (const response of call) {
        onResponse();
        this.#receive(response);
      }
    } finally {
      undo();
      for (const confirm of this.#confirmations.splice(0)) confirm(false);
      await Promise.all(this.#running.values());
      await this.#leaving;
      await this.#giveUpAll();
    }
  }

  /** Throws if the server is known to ignore pauses and commits within a batch. */
  requireVersion(action: string): void {
    if (this.#version !== 0) return;
    throw new LiftbridgeError("UNIMPLEMENTED", `this server cannot ${action}; upgrade all servers to 0.10.0 or later`);
  }

  /** Tells the server of a pause or its end. The server takes back all unhandled records, so a running batch delays this. */
  updatePause(name: api.PartitionName): void {
    const key = keyOf(name);
    if (!this.member.paused.has(key)) {
      if (this.#paused.delete(key)) void this.#send({ resume: [name] });
    } else if (!this.#paused.has(key) && !this.#running.has(key)) {
      this.#notePause(key);
      void this.#send({ pause: [name] });
      for (const each of this.#unhandled) {
        if (each.key === key && each.response.kind === RECORDS) this.#unhandled.delete(each);
      }
      void this.#commit();
    }
  }

  #notePause(key: string): void {
    this.#paused.add(key);
    this.#unansweredPauses.set(key, (this.#unansweredPauses.get(key) ?? 0) + 1);
  }

  #send(fields: Partial<api.ConsumeRequest>): Promise<void> {
    return this.call.write(Object.assign(api.ConsumeRequest.create(), fields));
  }

  #receive(response: api.ConsumeResponse): void {
    const { kind } = response;
    const key = keyOf(response);
    const pauses = this.#unansweredPauses.get(key) ?? 0;
    if (kind !== RECORDS && this.#version === undefined) {
      this.#version = response.version;
      try {
        // Even after a resume, the records would be dropped until an answer that an older server never sends.
        if (this.#unansweredPauses.size) this.requireVersion("pause a partition");
      } catch (error) {
        this.#fail(error);
      }
    }
    if (kind === STORED) {
      for (const name of response.lost) this.#lost.add(keyOf(name));
      this.#confirmations.shift()?.(true);
    } else if (kind === PAUSED && pauses > 1) this.#unansweredPauses.set(key, pauses - 1);
    else if (kind === PAUSED) this.#unansweredPauses.delete(key);
    else {
      this.#lastId = response.id;
      if (kind === HEARTBEAT || (kind === RECORDS && pauses > 0)) void this.#commit();
      else this.#unhandled.add({ response, key });
    }
    this.#proceed();
  }

  /** Starts what may start now, or leaves the group if the member has to end and nothing is running. */
  #proceed(): void {
    const { member, call } = this;
    const isEnding = () => this.stop.aborted || member.failure || this.#isRejoining;
    for (const each of this.#unhandled) {
      if (call.ended || isEnding() || this.#running.size >= member.open.concurrency) break;
      if (!this.#running.has(each.key)) this.#running.set(each.key, this.#process(each));
    }
    if (!call.ended && isEnding() && !this.#running.size) this.#leaving ??= this.#leave();
  }

  async #process(unhandled: Unhandled): Promise<void> {
    const { stream, partition } = unhandled.response;
    await undefined; // a handler that pauses its partition must find it running
    try {
      await this.#handle(unhandled);
      this.#unhandled.delete(unhandled);
      // Waiting for the write gets the commit out before the next handler can block the event loop.
      await this.#commit(unhandled.response);
    } catch (error) {
      if (isPartitionLost(error)) this.#isRejoining = true;
      else this.#fail(error);
    }
    this.#running.delete(unhandled.key);
    if (this.member.paused.size) this.updatePause({ stream, partition });
    this.#proceed();
  }

  /** Commits the responses before the first one that is not handled, and `handled` even if it comes after that one. */
  #commit(handled?: api.ConsumeResponse): Promise<void> | undefined {
    const [oldest] = this.#unhandled;
    const commit = oldest ? oldest.response.id - 1n : this.#lastId;
    const single = handled && handled.id > commit && this.#version ? handled : undefined;
    if (commit === this.#committed && !single) return undefined;
    this.#committed = commit;
    const starts = [];
    for (const [id, start] of this.#starts) {
      if ((id <= commit || id === single?.id) && this.#starts.delete(id)) starts.push(start);
    }
    if (!single) return this.#send({ commit, starts });
    const { id, stream, partition, records } = single;
    const last = records.at(-1);
    if (!last) return this.#send({ commit, starts, notices: [id] });
    return this.#send({ commit, starts, positions: [{ stream, partition, offset: last.offset + 1n }] });
  }

  async #commitPart({ stream, partition, records }: api.ConsumeResponse, offset: bigint): Promise<void> {
    const key = keyOf({ stream, partition });
    if (typeof offset !== "bigint" || offset < records[0].offset || offset > records[records.length - 1].offset) {
      throw new RangeError(`commit takes a record of its batch in ${key}, but got the offset ${offset}`);
    }
    this.requireVersion("commit part of a batch");
    if (this.call.ended || this.#leaving) throw new PartitionLostError(key, "the member's call has ended");
    void this.#send({ positions: [{ stream, partition, offset: offset + 1n }], confirm: true });
    const isAnswered = await new Promise<boolean>((resolve) => this.#confirmations.push(resolve));
    if (!isAnswered) throw new PartitionLostError(key, this.call.error?.message ?? "the member's call has ended");
    if (this.#lost.has(key)) throw new PartitionLostError(key, "the member has lost the partition");
  }

  async #leave(): Promise<void> {
    this.#isCallingProgram = true;
    await this.#giveUpAll();
    this.#isCallingProgram = false;
    this.call.end(); // makes the server store the commits and leave the group
  }

  async #giveUpAll(): Promise<void> {
    for (const key of this.#owned.keys()) await this.#giveUp(key).catch((error) => this.#fail(error));
  }

  async #giveUp(key: string): Promise<void> {
    const name = this.#owned.get(key);
    const isLost = this.#lost.delete(key) || this.call.ended;
    this.#owned.delete(key);
    if (name) await this.#notify(isLost ? "onLost" : "onRevoked", name);
  }

  #fail(error: unknown): void {
    this.member.failure ??= { error };
  }

  #warning(name: string, where: string): string {
    return (
      `${this.member.what}, ${where}: ${name} has not returned within ${this.member.open.timeoutMs / 1000}s, ` +
      "so the group gives its partitions to other members; make it faster or raise timeoutMs"
    );
  }

  async #notify(
    callback: "startAt" | "onAssigned" | "onRevoked" | "onLost",
    name: api.PartitionName,
  ): Promise<unknown> {
    const { handlers, options, open } = this.member;
    const call = () => options[callback]?.(name.stream, name.partition);
    return options[callback] && handlers.run(call, open.timeoutMs, () => this.#warning(callback, keyOf(name)));
  }

  async #handle({ response, key }: Unhandled): Promise<void> {
    const { handlers, options, open, transport, what } = this.member;
    const { kind, stream, partition, records } = response;
    if (kind === RECORDS && records.length) {
      const commit = async (record: { offset: bigint }) => this.#commitPart(response, record?.offset);
      await handlers.deliver(
        { stream, partition, messages: records.length, headers: records[0].headers },
        () => options.handler({ stream, partition, records, commit }),
        open.timeoutMs,
        () => this.#warning("the handler", `${key} at offset ${records[0].offset}`),
      );
    } else if (kind === ASSIGNED) {
      this.#owned.set(key, { stream, partition });
      this.#lost.delete(key);
      await this.#notify("onAssigned", response);
      const offset = await this.#notify("startAt", response);
      if (offset !== undefined) this.#starts.set(response.id, { stream, partition, offset: BigInt(offset as bigint) });
    } else if (kind === REVOKED) {
      await this.#giveUp(key);
    } else if (kind === GAP) {
      const range = `offsets ${response.gapFirst} to ${response.gapNext - 1n} of ${key}`;
      transport.log(`${what}: ${range} were removed before they were read`);
    } else if (kind === UNCOVERED) {
      const [since, until] = [response.uncoveredSince, response.uncoveredUntil].map((ns) =>
        new Date(Number(ns / 1_000_000n)).toISOString(),
      );
      transport.log(`${what}: messages of ${key} from ${since} to ${until} may be missing (${response.cause})`);
    }
  }
}
