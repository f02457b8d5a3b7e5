// The calls of a queue worker for one partition (docs/reference/queue-protocol.md, "Writing a worker").
//
// Invariants:
// - A job starts only within `reserveMs` of sending a request that the server has read, because it may be another
//   worker's later. This also holds after a handler has blocked the event loop.
// - A started job stays in `#started` until its result is confirmed or it is lost, so that a new call can reclaim it.
import type { Call } from "./call.js";
import { LiftbridgeError } from "./errors.js";
import * as queue from "./generated/queue.js";
import { WORK } from "./records.js";
import { Retries } from "./retries.js";
import type { Transport } from "./transport.js";

const SILENCE_SECONDS = 6; // leaves time to reclaim the started jobs at another server within the default lease
const ACTIVE_MS = 1000;

export interface Job extends queue.Job {
  /** Which delivery of the job this is, from 1 on. */
  delivery: number;
}

export interface Outcome {
  kind: "done" | "retry" | "reject";
  reason?: string;
}

/** What a partition needs of its worker. */
export interface Scheduler {
  creditOf(partition: WorkerPartition): number;
  startJobs(): void;
}

/** A job that is in the reserve, or has started. */
export interface HeldJob {
  job: Job;
  partition: WorkerPartition;
  /** Whether it may have been with a worker before. */
  isSuspect: boolean;
  outcome?: Outcome;
  /** Of the request that has the outcome. */
  sequence?: bigint;
}

export class WorkerPartition {
  running = 0;
  /** The shortest one of the current call. */
  roundTripMs: number | undefined;
  /** Resolves when all requests so far have reached the socket. */
  written = Promise.resolve();

  readonly #started = new Map<bigint, HeldJob>();
  readonly #abandon = new AbortController();
  #reserve: HeldJob[] = [];
  #call: Call<queue.WorkRequest, queue.WorkResponse> | undefined;
  #lastCall: Call<queue.WorkRequest, queue.WorkResponse> | undefined;
  #opened: queue.Opened | undefined;
  #next = queue.WorkRequest.create({ sequence: 1n });
  #extensions: { sequence: bigint; sentAt: number }[] = [];
  #credit = 0;
  #reservedUntil = 0;
  #activeUntil = 0;
  #isLeaving = false;

  constructor(
    private readonly transport: Transport,
    private readonly scheduler: Scheduler,
    private readonly open: queue.Open,
  ) {}

  /** Whether the partition seems to have more jobs for this worker. */
  get isActive(): boolean {
    return this.#reserve.length + this.running >= Math.max(this.#credit, 1) || performance.now() < this.#activeUntil;
  }

  async run(): Promise<void> {
    const { stream, partition, group } = this.open;
    const what = `worker of ${group} in ${stream}/${partition}`;
    const retries = new Retries(what, this.transport, ["ABORTED"]);
    const signal = this.#abandon.signal;
    while (!signal.aborted && !(this.#isLeaving && !this.#started.size)) {
      try {
        await this.#runCall(retries);
        if (this.#isLeaving) return;
        throw new LiftbridgeError("UNAVAILABLE", "the server has ended the call");
      } catch (error) {
        if (!this.#isLeaving || this.#started.size) await retries.wait(error, signal);
      }
    }
    if (this.#started.size) this.transport.log(`${what}: ${this.#started.size} finished jobs may be delivered again`);
  }

  /** Takes the next job, if one may start now. The caller has to `send` its start. */
  start(now: number): HeldJob | undefined {
    const held = now < this.#reservedUntil ? this.#reserve.shift() : undefined;
    if (!held) return undefined;
    this.running++;
    this.#started.set(held.job.offset, held);
    this.#next.start.push(held.job.offset);
    return held;
  }

  /** Adds the outcome of a job to the next request, unless the job was lost meanwhile. */
  finish(held: HeldJob, outcome: Outcome): void {
    this.running--;
    if (this.#started.get(held.job.offset) !== held) return;
    held.outcome = outcome;
    this.#report(held);
  }

  /** Sends what has accumulated, if anything. */
  send(): void {
    if (!this.#call) return;
    const request = this.#next;
    let credit = this.scheduler.creditOf(this);
    // When jobs have become slow or the worker stops, other workers should get the reserve.
    if (this.#reserve.length > 2 * credit) request.release = this.#reserve.splice(credit).map(({ job }) => job.offset);
    const { start, done, retry, reject, release } = request;
    const hasJobs = [start, done, retry, reject, release].some((list) => list.length);
    // While the reserve is ample, results use up the credit, so that the server replaces many jobs in one response.
    const isAmple = this.#reserve.length > 0.75 * credit;
    if (isAmple) credit = Math.min(credit, Math.max(this.#credit - done.length, 0));
    // The estimate changes with every job, which is not worth a request of its own.
    const isCreditDue =
      Math.abs(credit - this.#credit) > this.#credit / 8 || (!this.#reserve.length && credit > this.#credit);
    if (!hasJobs && !request.extend && !isCreditDue) return;
    if (credit !== this.#credit) request.credit = this.#credit = credit;
    if (request.extend) this.#extensions.push({ sequence: request.sequence, sentAt: performance.now() });
    request.unhurried = !this.#opened?.ordered; // in an ordered queue, the next job of a key waits for the confirmation
    this.#next = queue.WorkRequest.create({ sequence: request.sequence + 1n });
    this.written = this.#call.write(request);
  }

  /** Makes `run` return once the results are stored. No job may be running. */
  leave(): void {
    this.#isLeaving = true;
    if (this.#opened || this.#started.size) this.#call?.end();
    else this.abandon();
  }

  abandon(): void {
    this.#abandon.abort();
  }

  async #runCall(retries: Retries): Promise<void> {
    const call = await this.transport.open(WORK, {
      signal: this.#abandon.signal,
      previous: this.#lastCall,
    });
    const working = [...this.#started.values()].map(({ job }) => ({ offset: job.offset, delivery: job.delivery }));
    this.open.attempt++;
    this.#next = queue.WorkRequest.create({ sequence: 1n, open: { ...this.open, working } });
    this.#started.forEach((started) => this.#report(started));
    this.#call = this.#lastCall = call;
    this.#extend();
    if (this.#isLeaving) call.end();
    let timer: NodeJS.Timeout | undefined;
    try {
      for await (const response of call) {
        retries.reset();
        this.#receive(response);
        if (response.opened) {
          this.roundTripMs = undefined; // opening takes longer than a round trip
          call.silenceSeconds = SILENCE_SECONDS;
          timer = setInterval(() => this.#extend(), Math.min(response.opened.reserveMs, response.opened.leaseMs) / 3);
          this.#extend();
        }
        if (call.ended) continue;
        this.scheduler.startJobs();
        this.send();
      }
    } finally {
      clearInterval(timer);
      this.#call = this.#opened = undefined;
      this.#reserve = [];
      this.#extensions = [];
      this.#credit = this.#reservedUntil = 0;
    }
  }

  #extend(): void {
    this.#next.extend = true;
    this.send();
  }

  #report(started: HeldJob): void {
    if (!started.outcome) return;
    const { kind, reason = "" } = started.outcome;
    if (kind === "done") this.#next.done.push(started.job.offset);
    else this.#next[kind].push({ offset: started.job.offset, reason });
    started.sequence = this.#next.sequence;
  }

  #receive({ opened, lost, jobs, deliveries, received, confirmed }: queue.WorkResponse): void {
    const now = performance.now();
    const { stream, partition } = this.open;
    this.#opened ??= opened;
    if (lost.length) {
      const offsets = new Set(lost);
      this.#reserve = this.#reserve.filter(({ job }) => !offsets.has(job.offset));
      const count = lost.filter((offset) => this.#started.delete(offset)).length;
      if (count)
        this.transport.log(`${count} started jobs of ${stream}/${partition} were taken back, and may run again`);
    }
    const isSuspect = deliveries.length > 0;
    (jobs as Job[]).forEach((job, index) => {
      job.stream = stream;
      job.partition = partition;
      job.delivery = isSuspect ? deliveries[index] : 1;
      this.#reserve.push({ job, partition: this, isSuspect, outcome: undefined, sequence: undefined });
    });
    if (jobs.length) this.#activeUntil = now + ACTIVE_MS;
    for (const [offset, { sequence }] of confirmed ? this.#started : []) {
      if (sequence !== undefined && sequence <= confirmed) this.#started.delete(offset);
    }
    while (this.#opened && this.#extensions.length && this.#extensions[0].sequence <= received) {
      const [{ sentAt }] = this.#extensions.splice(0, 1);
      this.#reservedUntil = sentAt + this.#opened.reserveMs;
      this.roundTripMs = Math.min(this.roundTripMs ?? Infinity, now - sentAt);
    }
  }
}
