// The subscription to one partition, which continues after its last record whenever its call breaks.
import type { Call } from "./call.js";
import { hasReason, LiftbridgeError } from "./errors.js";
import * as api from "./generated/api.js";
import { Retries } from "./retries.js";
import type { Transport } from "./transport.js";
import { type Bytes, toHeaders } from "./values.js";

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
   * The offset of the first record, or `earliest`, which is the default, or `new`. If the log lacks the offset, reading
   * begins at its nearest end, with a warning. An offset other than 0 needs a `partition` if the stream has several.
   */
  start?: "earliest" | "new" | bigint | number;
  /** Delivers only the records that have all of these headers with these values. */
  headers?: Record<string, Bytes>;
  /** Ends the iteration, without an error. */
  signal?: AbortSignal;
}

/** Returns the first request. A start at the end of the log or beyond it is fixed here, because the end moves. */
export async function firstRequest(
  transport: Transport,
  { stream, start = "earliest", headers }: SubscribeOptions,
  partition: number,
  signal: AbortSignal,
): Promise<api.SubscribeRequest> {
  const request = api.SubscribeRequest.create({ stream, partition, headers: toHeaders(headers) });
  request.maxBatchBytes = MAX_BATCH_BYTES;
  request.startPosition = start === "earliest" ? api.StartPosition.EARLIEST : api.StartPosition.OFFSET;
  if (start !== "new" && start !== "earliest") request.startOffset = BigInt(start);
  if (start === "new" || request.startOffset > 0n) {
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
  }
  api.SubscribeRequest.encode(request); // grpc-js would report an invalid request like a failure of the network
  return request;
}

/** Yields the records of each response, until the signal aborts or a read-only partition ends. Advances `request`. */
export async function* read(
  transport: Transport,
  request: api.SubscribeRequest,
  signal: AbortSignal,
): AsyncGenerator<SubscribedRecord[], void> {
  const what = `subscription to ${request.stream}/${request.partition}`;
  const retries = new Retries(what, transport.log);
  let call: Call<api.SubscribeRequest, api.RecordBatch> | undefined;
  while (!signal.aborted) {
    let hasDelivered = false;
    try {
      call = await transport.open(api.APIService.subscribeBatches, {
        signal,
        headers: REQUEST_HEADERS,
        previous: call,
      });
      call.maxArrived = 4;
      void call.write({ ...request });
      call.end();
      for await (const { records, offset } of call) {
        retries.reset();
        // With this state, the next call fails instead of continuing in a log that has lost what was read.
        request.readerState = call.headers?.get("liftbridge-reader-state").at(0)?.toString() ?? request.readerState;
        if (offset > 0n) transport.log(`${what}: records before offset ${offset} were removed before they were read`);
        if (!records.length) continue;
        const batch = records as SubscribedRecord[];
        for (const record of batch) record.partition = request.partition;
        request.startPosition = api.StartPosition.OFFSET;
        request.startOffset = batch[batch.length - 1].offset + 1n;
        hasDelivered = true;
        yield batch;
      }
      throw new LiftbridgeError("UNAVAILABLE", "the server has ended the call");
    } catch (error) {
      if (!hasReason(error, "END_OF_READONLY")) await retries.wait(error, signal);
      // grpc-js drops unread responses when a call fails, so only a call without records proves the end.
      else if (!hasDelivered) return;
    }
  }
}
