// A queue worker, which shares its handlers and its credit among the partitions of a stream.
//
// Invariant: a job's start reaches the socket before its handler runs, except between short jobs, whose starts and
// results wait for at most `BATCH_MS`, or until a handler that blocks the event loop returns. A job that ends the process
// meanwhile comes again as a suspect, whose start and result never wait.
import { randomUUID } from "node:crypto";
import { inspect } from "node:util";
import { countPartitions, METADATA_INTERVAL_MS } from "./all-partitions.js";
import { DEFAULTS } from "./defaults.js";
import { Open } from "./generated/queue.js";
import type { Handlers } from "./handlers.js";
import { onAbort, sleep } from "./retries.js";
import type { Transport } from "./transport.js";
import { checkInteger, checkName } from "./values.js";
import { type HeldJob, type Job, type Outcome, type Scheduler, WorkerPartition } from "./worker-partition.js";

const MAX_CREDIT = 10_000;
const MAX_REASON_LENGTH = 1000;
const LEAVE_MS = 15_000;
const SLOW_JOB_MS = 60_000;
// Jobs come from one partition for this long, so that a result and the next start share a request.
const TURN_MS = 10;
// A request would cost much of the time of a job below `SHORT_JOB_MS`, so such jobs share one for `BATCH_MS`.
const SHORT_JOB_MS = 0.5;
const BATCH_MS = 2;
const MIN_JOB_MS = 0.001;
// The credit covers a delay of this length, such as a garbage collection, which therefore says little about the jobs.
const SLACK_MS = 25;
const DONE: Outcome = { kind: "done" };

/** A handler throws this if its job can never succeed. The job becomes a dead letter at once. */
export class RejectJobError extends Error {
  override readonly name = "RejectJobError";
}

export interface WorkOptions {
  stream: string;
  group: string;
  /** The job is done when it returns or its promise resolves. If it fails, the job is retried later. */
  handler(job: Job): unknown;
  /** How many jobs run at a time. The default is 1. */
  concurrency?: number;
  /** The worker loses its jobs if it is dead, cut off or blocks the event loop for this long. The default is 10 s. */
  leaseMs?: number;
  /**
   * After this many deliveries, a job goes to the stream `<stream>.dead`; 5 for a new queue. This and the two delays are
   * settings of the queue, which all its workers share. Those that an operator has set take precedence.
   */
  maxDeliveries?: number;
  /** The delay after a job's first failure, which doubles with each further one; a second for a new queue. */
  retryDelayMs?: number;
  /** The limit of that delay; five minutes for a new queue. */
  maxRetryDelayMs?: number;
  /** Runs the jobs of each key one at a time, in order. The queue then stays ordered, for all its workers. */
  ordered?: boolean;
  /** Stops the worker, which finishes the jobs that are running. */
  signal?: AbortSignal;
}

/** Returns how many jobs a worker has to hold so that its handlers never wait for the server. */
export function creditFor(concurrency: number, roundTripMs: number, jobMs: number): number {
  return Math.min(Math.round(concurrency * (1 + (2 * roundTripMs + SLACK_MS) / jobMs)), MAX_CREDIT);
}

/** The average duration of the last 8 jobs, or of those in the last `SLACK_MS` if they are more. */
export class JobDuration {
  #jobs = 0;
  #totalMs = 0;

  /** It is infinite before the first job. */
  get ms(): number {
    return this.#jobs ? this.#totalMs / this.#jobs : Infinity;
  }

  add(ms: number): void {
    this.#jobs++;
    this.#totalMs += ms;
    const kept = Math.min(1, Math.max(8 / this.#jobs, SLACK_MS / this.#totalMs));
    this.#jobs *= kept;
    this.#totalMs *= kept;
  }
}

/** One of the `concurrency` places, in which jobs run one after another. */
interface Slot {
  /** When the handler of its current job began. */
  began: number;
  ended?: Promise<void>;
}

export class Worker implements Scheduler {
  readonly #concurrency: number;
  readonly #partitions: WorkerPartition[] = [];
  readonly #running = new Set<Slot>();
  /** The partitions with starts or results that are not sent yet. */
  readonly #unsent = new Set<WorkerPartition>();
  readonly #stop = new AbortController();
  readonly #duration = new JobDuration();
  #turn = 0;
  #turnEnd = 0;
  #batchEnd = 0;
  #batchTimer: NodeJS.Timeout | undefined;

  constructor(
    private readonly transport: Transport,
    private readonly handlers: Handlers,
    private readonly options: WorkOptions,
  ) {
    this.#concurrency = options.concurrency ?? DEFAULTS.worker.concurrency;
    checkName("stream", options.stream);
    checkName("group", options.group);
    checkInteger("concurrency", options.concurrency, 1);
    checkInteger("leaseMs", options.leaseMs);
    for (const name of ["maxDeliveries", "retryDelayMs", "maxRetryDelayMs"] as const)
      checkInteger(name, options[name], 1);
    if (typeof options.handler !== "function") throw new TypeError("a worker needs a handler");
  }

  async run(stop: AbortSignal): Promise<void> {
    const { stream, group, leaseMs, maxDeliveries: maxDeliver, retryDelayMs, maxRetryDelayMs, ordered } = this.options;
    const open = Open.create({
      stream,
      group,
      leaseMs,
      maxDeliver,
      retryDelayMs,
      maxRetryDelayMs,
      ordered,
      worker: randomUUID(),
    });
    const undo = onAbort(stop, () => this.#stop.abort());
    const signal = this.#stop.signal;
    const errors: unknown[] = [];
    const calls: Promise<void>[] = [];
    const fail = (error: unknown) => {
      errors.push(error);
      this.#stop.abort();
    };
    try {
      while (!signal.aborted) {
        const count = await countPartitions(this.transport, stream, signal);
        while (this.#partitions.length < count) {
          const partition = new WorkerPartition(this.transport, this, { ...open, partition: this.#partitions.length });
          this.#partitions.push(partition);
          calls.push(partition.run().catch(fail));
        }
        await sleep(METADATA_INTERVAL_MS, signal);
      }
    } catch (error) {
      if (!signal.aborted) fail(error);
    }
    undo();
    for (const partition of this.#partitions) partition.send(); // withdraws the credit and releases the reserve
    await Promise.all([...this.#running].map((slot) => slot.ended));
    for (const partition of this.#partitions) partition.leave();
    const timer = setTimeout(() => this.#partitions.forEach((partition) => partition.abandon()), LEAVE_MS);
    await Promise.all(calls);
    clearTimeout(timer);
    if (errors.length) throw errors[0];
  }

  creditOf(partition: WorkerPartition): number {
    if (this.#stop.signal.aborted) return 0;
    if (!partition.isActive) return partition.running + 1;
    // If even the newest job has run longer than the average, jobs have become slower.
    let newest = this.#running.size === this.#concurrency ? 0 : Infinity;
    for (const { began } of this.#running) newest = Math.max(newest, began);
    const elapsed = performance.now() - newest;
    const jobMs = Math.max(this.#duration.ms, elapsed > SLACK_MS ? elapsed : 0, MIN_JOB_MS);
    const total = creditFor(this.#concurrency, partition.roundTripMs ?? 0, jobMs);
    const share = Math.ceil(total / (this.#partitions.filter((each) => each.isActive).length || 1));
    // The other partitions may not use their shares, which must not leave a handler idle.
    return Math.min(Math.max(share, partition.running + this.#concurrency - this.#running.size), MAX_CREDIT);
  }

  startJobs(): void {
    for (let held; this.#running.size < this.#concurrency && (held = this.#start(performance.now()));) {
      const slot: Slot = { began: Infinity };
      this.#running.add(slot);
      slot.ended = this.#runJobs(slot, held);
    }
  }

  /** Takes a job from the partition whose turn it is, or else from the next one that has any. */
  #start(now: number): HeldJob | undefined {
    for (let tried = 0; tried < this.#partitions.length && !this.#stop.signal.aborted; tried++) {
      if (tried || now >= this.#turnEnd) {
        this.#turn = (this.#turn + 1) % this.#partitions.length;
        this.#turnEnd = now + TURN_MS;
      }
      const held = this.#partitions[this.#turn].start(now);
      if (!held) continue;
      this.#unsent.add(held.partition);
      return held;
    }
    return undefined;
  }

  /** Runs a started job, and then others for as long as there are any. */
  async #runJobs(slot: Slot, held: HeldJob | undefined): Promise<void> {
    for (let mayWait = false; held;) {
      const { job, partition, isSuspect } = held;
      if (mayWait && !isSuspect) this.#batchTimer ??= setTimeout(() => this.#sendUnsent(), BATCH_MS);
      else {
        // Waiting for the socket is not part of a job's duration, or a busy machine would get too little credit.
        slot.began = Infinity;
        await undefined; // lets the jobs that start together share a request
        this.#sendUnsent();
        await partition.written; // this also gives the event loop its turn
        slot.began = performance.now();
        this.#batchEnd = slot.began + BATCH_MS;
      }
      let outcome = DONE;
      try {
        await this.#handle(job);
      } catch (error) {
        outcome = this.#failure(job, error);
      }
      const now = performance.now();
      const took = now - slot.began;
      slot.began = now;
      this.#duration.add(took);
      partition.finish(held, outcome);
      this.#unsent.add(partition);
      mayWait = !isSuspect && Math.max(took, this.#duration.ms) < SHORT_JOB_MS && now < this.#batchEnd;
      held = this.#start(now);
    }
    this.#running.delete(slot);
    this.#sendUnsent();
  }

  #sendUnsent(): void {
    clearTimeout(this.#batchTimer);
    this.#batchTimer = undefined;
    for (const partition of this.#unsent) partition.send();
    this.#unsent.clear();
  }

  #handle(job: Job): unknown {
    const warning = () =>
      `job ${job.offset} of ${job.stream}/${job.partition}: the handler has not returned within ${SLOW_JOB_MS / 1000}s; ` +
      "no other worker gets the job until it returns or this process ends";
    const delivery = { stream: job.stream, partition: job.partition, messages: 1, headers: job.headers };
    return this.handlers.deliver(delivery, () => this.options.handler(job), SLOW_JOB_MS, warning);
  }

  #failure(job: Job, error: unknown): Outcome {
    const reason = (error instanceof Error ? String(error) : inspect(error)).slice(0, MAX_REASON_LENGTH);
    this.transport.log(`job ${job.offset} of ${job.stream}/${job.partition} failed: ${reason}`);
    return { kind: error instanceof RejectJobError ? "reject" : "retry", reason };
  }
}
