// A member of a consumer group, a queue worker, and the retries that both need.
//
// Copy this file as it is, and generate the stubs of api.proto and queue.proto into stubs/ (package.json).
// Messages and jobs are handled at least once, and one batch or job at a time in each partition.
import { randomUUID } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import { type CallOptions, Metadata, type ServiceError } from "@grpc/grpc-js";
import * as api from "./stubs/api";
import { type DeepPartial, type Job, Open, type QueueClient, WorkRequest, type WorkResponse } from "./stubs/queue";

// The reasons whose class is wait or reconnect, and ABORTED, after which a new call starts over. An error without a
// reason comes from the network or from a proxy.
const TEMPORARY = ["", "CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL",
  "UNAVAILABLE", "NOT_LEADER", "NO_CONTROLLER", "READ_QUOTA_EXCEEDED", "WRONG_GROUP_EPOCH", "NOT_COORDINATOR",
  "PUBLISH_AGAIN", "EARLIER_MESSAGES_MISSING", "OUTCOME_UNKNOWN", "NATS_UNAVAILABLE"];
const MIN_DELAY_MS = 100;
const MAX_DELAY_MS = 2000;

/** Whether a call has failed for one of the reasons, such as STREAM_NOT_FOUND. */
export function hasReason(error: unknown, ...reasons: string[]) {
  const trailers = (error as Partial<ServiceError> | undefined)?.metadata;
  return trailers instanceof Metadata && reasons.includes(trailers.get("liftbridge-reason").join());
}

/** Calls `attempt` until it succeeds, fails for good, or the signal aborts. */
export async function retry<T>(attempt: () => Promise<T>, signal?: AbortSignal): Promise<T> {
  for (let delay = MIN_DELAY_MS; ; delay = Math.min(2 * delay, MAX_DELAY_MS)) {
    const began = performance.now();
    try {
      signal?.throwIfAborted();
      return await attempt();
    } catch (error) {
      if (performance.now() - began > MAX_DELAY_MS) delay = MIN_DELAY_MS;
      const mayHaveNewToken = hasReason(error, "UNAUTHENTICATED") && delay < MAX_DELAY_MS; // from the credentials
      if (signal?.aborted || !(hasReason(error, ...TEMPORARY) || mayHaveNewToken)) throw error;
      console.error(`retrying: ${error}`);
      await sleep(delay, signal);
    }
  }
}

type Done<Response> = (error: ServiceError | null, response: Response) => void;
type Method<In, Out> = (request: In, metadata: Metadata, options: CallOptions, done: Done<Out>) => unknown;

/** Makes a unary call with retries. Each attempt has a deadline, without which Publish would not wait for the ack. */
export function call<In, Out>(client: api.APIClient, method: Method<In, Out>, request: In, signal?: AbortSignal) {
  return retry(() => new Promise<Out>((resolve, reject) => {
    const done: Done<Out> = (error, response) => (error ? reject(error) : resolve(response));
    method.call(client, request, new Metadata(), { deadline: Date.now() + 5000 }, done);
  }), signal);
}

const sleep = (milliseconds: number, signal?: AbortSignal) => setTimeout(milliseconds, null, { signal }).catch(() => {});

/** Yields the responses of a call, and cancels it when the loop ends or the signal aborts. */
export async function* responses<T>(stream: NodeJS.ReadableStream & { cancel(): void }, signal?: AbortSignal) {
  const cancel = () => stream.on("error", () => {}).cancel();
  signal?.addEventListener("abort", cancel);
  try {
    signal?.throwIfAborted();
    yield* stream as AsyncIterable<unknown> as AsyncIterable<T>;
  } finally {
    signal?.removeEventListener("abort", cancel);
    cancel();
  }
}

/** A member of a consumer group. A new group begins at the oldest message. */
export interface Member {
  group: string;
  streams: string[];
  /** Limits one call of `handle`; a minute by default. The group also waits this long for a member that was killed. */
  timeoutMs?: number;
  /** Gets records of one partition, which are committed unless it throws. */
  handle(batch: api.ConsumeResponse): unknown;
  /** Returns the first offset to read in an assigned partition, instead of the group's position. */
  start?(stream: string, partition: number): bigint | Promise<bigint>;
}

const MAX_SILENCE_MS = 20_000; // an idle call has a heartbeat every 5 s

/** Runs a member until one of its functions throws, or until the first response after `stop` has aborted. */
export async function consume(client: api.APIClient, member: Member, stop?: AbortSignal) {
  const { group, streams, timeoutMs } = member;
  const open = { groupId: group, consumerId: randomUUID(), streams, timeoutMs };
  const failure = new AbortController();
  const signal = AbortSignal.any(stop ? [stop, failure.signal] : [failure.signal]);

  async function handle(response: api.ConsumeResponse) {
    const { kind, stream, partition } = response;
    const commit = api.ConsumeRequest.create({ commit: response.id });
    if (kind === api.ConsumeResponse_Kind.RECORDS) {
      await member.handle(response);
    } else if (kind === api.ConsumeResponse_Kind.ASSIGNED && member.start) {
      commit.starts = [{ stream, partition, offset: await member.start(stream, partition) }];
    } else if (kind === api.ConsumeResponse_Kind.GAP) {
      console.error(`${stream}/${partition}: offsets ${response.gapFirst} to ${response.gapNext - 1n} were removed unread`);
    }
    return commit;
  }

  async function runCall() {
    const call = client.consume();
    const watch = () => globalThis.setTimeout(() => call.cancel(), MAX_SILENCE_MS);
    let watchdog = watch();
    let ended = false; // buffered responses can then no longer be committed, and will be delivered again
    call.on("status", () => (ended = true));
    call.write(api.ConsumeRequest.create({ open }));
    try {
      for await (const response of responses<api.ConsumeResponse>(call)) {
        if (ended || call.writableEnded) continue;
        clearTimeout(watchdog);
        await handle(response).then((commit) => call.write(commit), (error) => failure.abort(error));
        watchdog = watch();
        if (signal.aborted) call.end(); // the server stores the commits and leaves the group
      }
    } finally {
      clearTimeout(watchdog);
    }
  }

  while (!signal.aborted) await retry(runCall, signal).catch((error) => signal.aborted || failure.abort(error));
  failure.signal.throwIfAborted();
}

/**
 * Runs the jobs of a queue in all partitions of a stream, until `stop` aborts. If `handle` throws, the job is retried later.
 * A job that still runs at the end is delivered again after its lease.
 */
export async function work(
  client: api.APIClient, queues: QueueClient, stream: string, group: string, handle: (job: Job) => unknown, stop?: AbortSignal,
) {
  const end = new AbortController();
  const signal = AbortSignal.any(stop ? [stop, end.signal] : [end.signal]);
  try {
    const known = await call(client, client.fetchMetadata, { streams: [stream], groups: [] }, signal);
    const length = Object.keys(known.streamMetadata[0].partitions).length || 1; // the call reports a missing stream
    const worker = randomUUID();
    await Promise.all(Array.from({ length }, (_, partition) =>
      workOn(queues, Open.create({ stream, partition, group, worker }), handle, signal)));
  } catch (error) {
    if (!stop?.aborted) throw error;
  } finally {
    end.abort();
  }
}

/** Keeps its job in `open.working` until the result is confirmed, so that it can continue in another call. */
function workOn(queues: QueueClient, open: Open, handle: (job: Job) => unknown, signal: AbortSignal) {
  let result: DeepPartial<WorkRequest> | undefined;
  let send: ((request: DeepPartial<WorkRequest>) => void) | undefined;

  async function run(job: Job) {
    try {
      await handle(job);
      result = { done: [job.offset] };
    } catch (error) {
      result = { retry: [{ offset: job.offset, reason: String(error) }] };
    }
    send?.(result);
  }

  return retry(async () => {
    const stream = queues.work();
    // The sequence of a request is its time in microseconds, so `received` tells when the lease was last extended.
    const began = process.hrtime.bigint();
    const now = () => (process.hrtime.bigint() - began) / 1000n;
    let [sequence, received, reserve] = [1n, 0n, 0n];
    let next: Job | undefined, delivery = 1, extend: NodeJS.Timeout | undefined;
    stream.write(WorkRequest.create({ sequence, open, credit: 1 }));
    send = (request) => {
      request.sequence = sequence = now() > sequence ? now() : sequence + 1n;
      stream.write(WorkRequest.create(request));
    };
    if (result) send(result);
    try {
      for await (const response of responses<WorkResponse>(stream, signal)) {
        if (response.opened) {
          reserve = 1000n * BigInt(response.opened.reserveMs);
          extend = setInterval(() => send?.({ extend: true }), response.opened.reserveMs / 3);
        }
        if (next && response.lost.includes(next.offset)) next = undefined;
        if (response.jobs.length) [next, delivery] = [response.jobs[0], response.deliveries[0] ?? 1];
        if (result && response.confirmed >= BigInt(result.sequence!)) [open.working, result] = [[], undefined];
        received = response.received || received;
        if (next && !open.working.length && now() < received + reserve) {
          open.working = [{ offset: next.offset, delivery }];
          send({ start: [next.offset] });
          setImmediate(run, next); // after the start is written, in case the job kills the process
          next = undefined;
        }
      }
    } finally {
      send = undefined;
      clearInterval(extend);
    }
  }, signal);
}
