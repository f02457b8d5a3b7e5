// The subscription to one partition, which continues after its last record whenever its call breaks.
import type { Call } from "./call.js";
import { DEFAULTS } from "./defaults.js";
import { hasReason, LiftbridgeError } from "./errors.js";
import * as api from "./generated/api.js";
import { parsePosition, parseStart, type Start, type Stop } from "./positions.js";
import { SUBSCRIBE } from "./records.js";
import { Retries } from "./retries.js";
import type { Transport } from "./transport.js";
import { type Bytes, toHeaders } from "./values.js";

const { STOP_OFFSET, STOP_ON_CANCEL, STOP_TIMESTAMP } = api.StopPosition;
const REQUEST_HEADERS = { "liftbridge-heartbeat": "2000", "liftbridge-gaps": "1" };
const MAX_BATCH_BYTES = 256 << 10; // grpc-js buffers 16 responses for a reader that has stopped

export interface SubscribedRecord extends api.Record {
  partition: number;
}

export interface SubscribeOptions {
  stream: string;
  /** The only partition to read. By default all are read, including those that are added later. */
  partition?: number;
  /**
   * The default is `earliest`. If the log lacks an offset, reading begins at its nearest end, with a warning.
   * An offset other than 0 needs a `partition` if the stream has several.
   */
  start?: Start;
  /** Ends the iteration there. An offset needs a `partition` if the stream has several, and a time must have passed. */
  stop?: Stop;
  /** Delivers only the records that have all of these headers with these values. */
  headers?: Record<string, Bytes>;
  /** Ends the iteration, without an error. */
  signal?: AbortSignal;
}

function setStop(request: api.SubscribeRequest, stop: Stop): void {
  const { offset, timestamp } = parsePosition("stop", stop, "latest");
  request.stopPosition = timestamp === undefined ? STOP_OFFSET : STOP_TIMESTAMP;
  request.stopOffset = offset ?? 0n;
  request.stopTimestamp = timestamp ?? 0n;
  if (offset !== undefined && (offset < 0n || offset < request.startOffset)) {
    throw new LiftbridgeError("INVALID_ARGUMENT", `the stop offset ${offset} is before the start`);
  }
  if (request.stopTimestamp / 1_000_000n > Date.now()) {
    throw new LiftbridgeError(
      "INVALID_ARGUMENT",
      "the stop time is in the future, so the last message is not known yet",
    );
  }
}

/** Returns the first request. A position at the end of the log, or a start beyond it, is fixed here, because the end moves. */
export async function firstRequest(
  transport: Transport,
  { stream, start = DEFAULTS.subscription.start, stop, headers }: SubscribeOptions,
  partition: number,
  signal: AbortSignal,
): Promise<api.SubscribeRequest> {
  const request = api.SubscribeRequest.create({ stream, partition, headers: toHeaders(headers) });
  const { position, offset, timestamp } = parseStart(start);
  request.maxBatchBytes = MAX_BATCH_BYTES;
  request.startPosition = start === "new" ? api.StartPosition.OFFSET : position;
  request.startOffset = offset;
  request.startTimestamp = timestamp;
  if (stop != null) setStop(request, stop);
  if (start === "new" || offset > 0n || stop === "latest") {
    // A paused partition has no leader, so waiting for that would hide the pause.
    const streams = api.FetchMetadataRequest.create({ streams: [stream] });
    const { streamMetadata } = await transport.unary(api.APIService.fetchMetadata, streams, signal);
    if (streamMetadata[0]?.partitions[partition]?.paused) {
      throw new LiftbridgeError("PARTITION_PAUSED", `partition ${partition} of stream ${stream} is paused`);
    }
    const where = api.FetchPartitionMetadataRequest.create({ stream, partition });
    const { metadata } = await transport.unary(api.APIService.fetchPartitionMetadata, where, signal);
    const { highWatermark = -1n, newestOffset = -1n } = metadata ?? {};
    const end = highWatermark + 1n;
    const isBeyond = request.startOffset > end && request.startOffset > newestOffset + 1n;
    if (isBeyond)
      transport.log(`offset ${start} is beyond the end of ${stream}/${partition}, so reading begins at ${end}`);
    if (isBeyond || start === "new") request.startOffset = end;
    if (stop === "latest") request.stopOffset = newestOffset;
  }
  api.SubscribeRequest.encode(request); // grpc-js would report an invalid request like a failure of the network
  return request;
}

/**
 * Yields the records of each response until the signal or the stop, and advances `request`. The end of a read-only
 * partition counts as the stop. If there is no stop, it throws END_OF_READONLY.
 */
export async function* read(
  transport: Transport,
  request: api.SubscribeRequest,
  signal: AbortSignal,
): AsyncGenerator<SubscribedRecord[], void> {
  const what = `subscription to ${request.stream}/${request.partition}`;
  const retries = new Retries(what, transport);
  let call: Call<api.SubscribeRequest, api.RecordBatch> | undefined;
  let emptyEnds = 0;
  while (!signal.aborted && !(request.stopPosition === STOP_OFFSET && request.startOffset > request.stopOffset)) {
    let hasResponded = false;
    try {
      call = await transport.open(SUBSCRIBE, {
        signal,
        headers: REQUEST_HEADERS,
        previous: call,
      });
      call.maxArrived = 4;
      void call.write({ ...request });
      call.end();
      for await (const { records, offset } of call) {
        retries.reset();
        hasResponded = true;
        // With this state, the next call fails instead of continuing in a log that has lost what was read.
        request.readerState = call.headers?.get("liftbridge-reader-state").at(0)?.toString() ?? request.readerState;
        if (offset > 0n) transport.log(`${what}: records before offset ${offset} were removed before they were read`);
        else if (!records.length) continue;
        const batch = records as SubscribedRecord[];
        for (const record of batch) record.partition = request.partition;
        request.startPosition = api.StartPosition.OFFSET;
        request.startOffset = batch.length ? batch[batch.length - 1].offset + 1n : offset;
        emptyEnds = -1;
        if (batch.length) yield batch;
      }
      throw new LiftbridgeError("UNAVAILABLE", "the server has ended the call");
    } catch (error) {
      if (!hasReason(error, "END_OF_READONLY", "STOP_REACHED", "EMPTY_RANGE")) await retries.wait(error, signal);
      // When a call fails, grpc-js can drop all responses but the first. Only a call without any proves the end, or
      // else a second one that has nothing but heartbeats.
      else if (hasResponded && ++emptyEnds <= 1) continue;
      else if (request.stopPosition === STOP_ON_CANCEL && hasReason(error, "END_OF_READONLY")) throw error;
      else return;
    }
  }
}
