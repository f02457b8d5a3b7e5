// A queue worker, which shares its handlers and its credit among the partitions of a stream.
import { randomUUID } from "node:crypto";
import { inspect } from "node:util";
import { countPartitions, METADATA_INTERVAL_MS } from "./all-partitions.js";
import { DEFAULTS } from "./defaults.js";
import { Open } from "./generated/queue.js";
import type { Handlers } from "./handlers.js";
import { onAbort, sleep } from "./retries.js";
import type { Transport } from "./transport.js";
import { checkInteger, checkName } from "./values.js";
import { type Job, type Outcome, type Scheduler, WorkerPartition } from "./worker-partition.js";

const MAX_CREDIT = 10_000;
const MAX_REASON_LENGTH = 1000;
const LEAVE_MS = 15_000;
const SLOW_JOB_MS = 60_000;
// Jobs come from one partition for this long, so that a result and the next start share a request.
const TURN_MS = 10;
// Each job needs a request, so even an empty one takes at least this long.
const MIN_JOB_MS = 0.1;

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
  return Math.min(Math.round(concurrency * (1 + (2 * roundTripMs + 25) / jobMs)), MAX_CREDIT);
}

interface Running {
  began: number;
  ended: Promise<void>;
}

export class Worker implements Scheduler {
  readonly #concurrency: number;
  readonly #partitions: WorkerPartition[] = [];
  readonly #running = new Set<Running>();
  readonly #stop = new AbortController();
  #jobMs: number | undefined;
  #turn = 0;
  #turnEnd = 0;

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
    for (const partition of this.#partitions) void partition.send(); // withdraws the credit and releases the reserve
    await Promise.all([...this.#running].map((job) => job.ended));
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
    const newest = [...this.#running].at(-1);
    const isFull = newest && this.#running.size === this.#concurrency;
    const jobMs = Math.max(this.#jobMs ?? Infinity, isFull ? performance.now() - newest.began : 0, MIN_JOB_MS);
    const total = creditFor(this.#concurrency, partition.roundTripMs ?? 0, jobMs);
    const share = Math.ceil(total / (this.#partitions.filter((each) => each.isActive).length || 1));
    // The other partitions may not use their shares, which must not leave a handler idle.
    return Math.min(Math.max(share, partition.running + this.#concurrency - this.#running.size), MAX_CREDIT);
  }

  startJobs(): void {
    let tried = 0;
    while (tried++ < this.#partitions.length && this.#running.size < this.#concurrency && !this.#stop.signal.aborted) {
      if (tried > 1 || performance.now() >= this.#turnEnd) {
        this.#turn = (this.#turn + 1) % this.#partitions.length;
        this.#turnEnd = performance.now() + TURN_MS;
      }
      const partition = this.#partitions[this.#turn];
      const job = partition.start();
      if (!job) continue;
      tried = 0;
      // Waiting for the socket is not part of a job's duration, or a busy machine would get too little credit.
      const begin = () => (running.began = performance.now());
      const running: Running = {
        began: Infinity,
        ended: this.#handle(partition, job, begin).then((outcome) => {
          const took = performance.now() - running.began;
          this.#jobMs = 0.8 * (this.#jobMs ?? took) + 0.2 * took;
          this.#running.delete(running);
          partition.finish(job, outcome);
          this.startJobs();
          void partition.send();
        }),
      };
      this.#running.add(running);
    }
  }

  async #handle(partition: WorkerPartition, job: Job, begin: () => void): Promise<Outcome> {
    await undefined; // lets the jobs that start together share a request
    await partition.send(); // the start must count even if the job kills the process
    begin();
    const warning = () =>
      `job ${job.offset} of ${job.stream}/${job.partition}: the handler has not returned within ${SLOW_JOB_MS / 1000}s; ` +
      "no other worker gets the job until it returns or this process ends";
    try {
      const delivery = { stream: job.stream, partition: job.partition, messages: 1, headers: job.headers };
      await this.handlers.deliver(delivery, () => this.options.handler(job), SLOW_JOB_MS, warning);
      return { kind: "done" };
    } catch (error) {
      const reason = (error instanceof Error ? String(error) : inspect(error)).slice(0, MAX_REASON_LENGTH);
      this.transport.log(`job ${job.offset} of ${job.stream}/${job.partition} failed: ${reason}`);
      return { kind: error instanceof RejectJobError ? "reject" : "retry", reason };
    }
  }
}
