// A member of a consumer group, a queue worker, and the retries that both need.
//
// Copy this file as it is, and generate the stubs of api.proto and queue.proto into stubs/ (package.json).
// Messages and jobs are handled at least once, and one at a time in each partition.
import { randomUUID } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import { type CallOptions, Metadata, type ServiceError } from "@grpc/grpc-js";
import * as api from "./stubs/api";
import { type DeepPartial, type Job, Open, type QueueClient, WorkRequest, type WorkResponse } from "./stubs/queue";

// The reasons of errors that pass. An error without a reason comes from the network or from a proxy.
const TEMPORARY = ["", "UNAVAILABLE", "DEADLINE_EXCEEDED", "ABORTED", "NOT_LEADER", "NOT_COORDINATOR",
  "NO_CONTROLLER", "PUBLISH_AGAIN", "OUTCOME_UNKNOWN", "NATS_UNAVAILABLE"];

/** Whether a call has failed for one of the reasons, such as STREAM_NOT_FOUND. */
export function hasReason(error: unknown, ...reasons: string[]) {
  const trailers = (error as Partial<ServiceError> | undefined)?.metadata;
  return trailers instanceof Metadata && reasons.includes(trailers.get("liftbridge-reason").join());
}

/** Calls `attempt` until it succeeds, fails for good, or the signal aborts. */
export async function retry<T>(attempt: () => Promise<T>, signal?: AbortSignal): Promise<T> {
  for (let delay = 100; ; delay = Math.min(2 * delay, 2000)) {
    try {
      signal?.throwIfAborted();
      return await attempt();
    } catch (error) {
      if (signal?.aborted || !hasReason(error, ...TEMPORARY)) throw error;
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

/**
 * Handles the messages of the partitions that a group assigns to it, until `stop` aborts or `handle` throws.
 * A new group begins at the oldest message. A member that has expired joins again.
 */
export async function consume(
  client: api.APIClient, groupId: string, streams: string[], handle: (message: api.Message) => unknown, stop?: AbortSignal,
) {
  const member = { groupId, consumerId: randomUUID(), instance: "" };
  const failure = new AbortController();
  const signal = AbortSignal.any(stop ? [stop, failure.signal] : [failure.signal]);
  let readers = new AbortController();
  let readersDone: Promise<unknown> = Promise.resolve();

  /** Joins the group, and fetches the assignments until that fails. Each fetch is also a heartbeat. */
  async function stay() {
    // `replace` makes a retry safe.
    const joined = await call(client, client.joinConsumerGroup, { ...member, streams, replace: true }, signal);
    const start = api.GroupStart.create({ position: api.StartPosition.EARLIEST });
    for (let epoch = joined.epoch, reading = false; ; ) {
      try {
        const assigned = await call(client, client.fetchConsumerGroupAssignments, { ...member, epoch, start }, signal);
        if (!reading) startReaders(assigned);
        reading = true;
        await sleep(Math.min(1000, Number(joined.consumerTimeout) / 3e6), signal);
      } catch (error) {
        if (!hasReason(error, "WRONG_GROUP_EPOCH")) throw error;
        await sleep(100, signal); // until the server that answers knows the new epoch
        const known = await call(client, client.fetchMetadata, { streams, groups: [groupId] }, signal);
        [epoch, reading] = [known.groupMetadata[0].epoch, false];
      }
    }
  }

  /** Replaces the readers. The new ones wait for the old ones, so a slow handler delays no heartbeat. */
  function startReaders({ assignments, epoch }: api.FetchConsumerGroupAssignmentsResponse) {
    readers.abort();
    const stopped = (readers = new AbortController()).signal;
    const keepReading = async (stream: string, partition: number) => {
      for (; !stopped.aborted; await sleep(1000, stopped)) {
        await retry(() => read(stream, partition, epoch, stopped), stopped).catch((error) => {
          // If the group has changed, the next heartbeat stops this reader.
          if (!stopped.aborted && !hasReason(error, "WRONG_GROUP_EPOCH", "NOT_A_MEMBER")) failure.abort(error);
        });
      }
    };
    readersDone = readersDone.then(() =>
      Promise.all(assignments.flatMap(({ stream, partitions }) => partitions.map((each) => keepReading(stream, each)))));
  }

  /** Handles the messages after the group's position, and stores the position after each one. */
  async function read(stream: string, partition: number, groupEpoch: bigint, stopped: AbortSignal) {
    const cursor = { stream, partition, cursorId: `__group:${groupId}` };
    const { offset } = await call(client, client.fetchCursor, cursor, stopped);
    const subscription = client.subscribe(api.SubscribeRequest.create({
      stream, partition, resume: true, consumer: { ...member, groupEpoch },
      startPosition: api.StartPosition.OFFSET, startOffset: offset < 0n ? 0n : offset + 1n,
    }));
    for await (const message of responses<api.Message>(subscription, stopped)) {
      if (!message.stream) continue; // an empty message confirms the subscription
      await handle(message);
      await call(client, client.setCursor, api.SetCursorRequest.create({ ...cursor, offset: message.offset }), stopped);
    }
  }

  while (!signal.aborted) {
    await stay().catch((error) => {
      if (hasReason(error, "NOT_A_MEMBER", "GROUP_NOT_FOUND")) console.error(`joining again: ${error}`);
      else if (!signal.aborted) failure.abort(error);
    });
    readers.abort();
  }
  await readersDone;
  // If this call fails, the member expires.
  await call(client, client.leaveConsumerGroup, member, AbortSignal.timeout(5000)).catch(() => {});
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
