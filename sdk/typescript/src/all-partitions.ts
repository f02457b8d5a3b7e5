// The subscription that names no partition, and therefore reads all of them.
//
// Invariants:
// - A partition reads on only when its last records were taken, so a slow reader holds back all partitions.
// - Partitions that are added later are read from their first message, unless the subscription has a stop.
// - A read-only partition is read again once it is writable, unless all partitions have ended by then.
import { setMaxListeners } from "node:events";
import { hasReason, LiftbridgeError } from "./errors.js";
import * as api from "./generated/api.js";
import { onAbort, sleep } from "./retries.js";
import { firstRequest, read, type SubscribedRecord, type SubscribeOptions } from "./subscription.js";
import type { Transport } from "./transport.js";

export const METADATA_INTERVAL_MS = 5000;

/** Returns 1 for a missing stream, which the call for partition 0 then reports. */
export async function countPartitions(transport: Transport, stream: string, signal: AbortSignal): Promise<number> {
  const known = await transport.unary(api.APIService.fetchMetadata, { streams: [stream], groups: [] }, signal);
  return Object.keys(known.streamMetadata.at(0)?.partitions ?? {}).length || 1;
}

/** Returns the first request for each partition that the stream has now. */
export async function firstRequests(
  transport: Transport,
  options: SubscribeOptions,
  signal: AbortSignal,
): Promise<api.SubscribeRequest[]> {
  const { stream, start, stop } = options;
  const count = await countPartitions(transport, stream, signal);
  const isOffset = (position: unknown) => typeof position === "bigint" || typeof position === "number";
  if (count > 1 && ((isOffset(start) && Number(start) !== 0) || isOffset(stop))) {
    const text = `stream ${stream} has ${count} partitions, each with its own offsets; name the partition of the offset`;
    throw new LiftbridgeError("INVALID_ARGUMENT", text);
  }
  setMaxListeners(0, signal);
  return Promise.all(Array.from({ length: count }, (_, each) => firstRequest(transport, options, each, signal)));
}

export async function* readAll(
  transport: Transport,
  options: SubscribeOptions,
  requests: api.SubscribeRequest[],
  stop: AbortSignal,
): AsyncGenerator<SubscribedRecord[], void> {
  const ended = new AbortController();
  const { signal } = ended;
  setMaxListeners(0, signal);
  const arrived: { records: SubscribedRecord[]; taken(): void }[] = [];
  const errors: unknown[] = [];
  let unfinished = 0; // the partitions that are not at their stop or at a read-only end
  let wake = () => {};
  const fail = (error: unknown) => {
    if (!signal.aborted) errors.push(error);
    ended.abort();
  };

  async function follow(request: api.SubscribeRequest): Promise<void> {
    while (!signal.aborted) {
      unfinished++;
      try {
        for await (const records of read(transport, request, signal)) {
          if (signal.aborted) return;
          await new Promise<void>((taken) => (arrived.push({ records, taken }), wake()));
        }
      } catch (error) {
        if (!hasReason(error, "END_OF_READONLY") || unfinished === 1) throw error;
      }
      if (--unfinished === 0) ended.abort();
      if (options.stop != null) return;
      await sleep(METADATA_INTERVAL_MS, signal);
    }
  }

  async function followAdded(): Promise<void> {
    for (let known = requests.length; !signal.aborted;) {
      await sleep(METADATA_INTERVAL_MS, signal);
      for (const count = await countPartitions(transport, options.stream, signal); known < count; known++) {
        follow(await firstRequest(transport, { ...options, start: "earliest" }, known, signal)).catch(fail);
      }
    }
  }

  const undo = onAbort(stop, () => ended.abort());
  onAbort(signal, () => wake());
  for (const request of requests) follow(request).catch(fail);
  if (options.stop == null) followAdded().catch(fail);
  try {
    while (arrived.length || !signal.aborted) {
      if (arrived.length) {
        yield arrived[0].records;
        arrived.shift()?.taken();
      } else {
        await new Promise<void>((resolve) => (wake = resolve));
      }
    }
    if (errors.length) throw errors[0];
  } finally {
    undo();
    ended.abort();
    for (const { taken } of arrived) taken();
  }
}
