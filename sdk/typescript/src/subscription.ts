// A subscription to one partition, which continues after its last record whenever its call breaks.
import { Patience } from "./call.js";
import { hasReason, LiftbridgeError } from "./errors.js";
import * as api from "./generated/api.js";
import { Retries } from "./retries.js";
import type { Transport } from "./transport.js";
import { type Bytes, toHeaders } from "./values.js";

const REQUEST_HEADERS = { "liftbridge-heartbeat": "2000", "liftbridge-gaps": "1" };
const HEARTBEAT_OFFSET = -1n;
const MAX_BATCH_BYTES = 256 << 10; // grpc-js buffers 16 responses for a reader that has stopped

export interface SubscribeOptions {
  stream: string;
  /** The default is 0. */
  partition?: number;
  /** The offset of the first record, or `earliest`, which is the default, or `new`. */
  start?: "earliest" | "new" | bigint | number;
  /** Delivers only the records that have all of these headers with these values. */
  headers?: Record<string, Bytes>;
  /** Ends the iteration, without an error. */
  signal?: AbortSignal;
}

/** Returns the first request. "New" becomes an offset here, because it would move while the call is broken. */
export async function firstRequest(
  transport: Transport,
  { stream, partition = 0, start = "earliest", headers }: SubscribeOptions,
  signal: AbortSignal,
): Promise<api.SubscribeRequest> {
  const request = api.SubscribeRequest.create({ stream, partition, headers: toHeaders(headers) });
  request.maxBatchBytes = MAX_BATCH_BYTES;
  request.startPosition = start === "earliest" ? api.StartPosition.EARLIEST : api.StartPosition.OFFSET;
  if (start === "new") {
    const where = api.FetchPartitionMetadataRequest.create({ stream, partition });
    const { metadata } = await transport.unary(api.APIService.fetchPartitionMetadata, where, signal);
    request.startOffset = (metadata?.highWatermark ?? -1n) + 1n;
  } else if (start !== "earliest") {
    request.startOffset = BigInt(start);
  }
  api.SubscribeRequest.encode(request); // grpc-js would report an invalid request like a failure of the network
  return request;
}

export async function* read(
  transport: Transport,
  request: api.SubscribeRequest,
  signal: AbortSignal,
): AsyncGenerator<api.Record, void> {
  const what = `subscription to ${request.stream}/${request.partition}`;
  const retries = new Retries(what, transport.log);
  const patience = new Patience();
  while (!signal.aborted) {
    let hasDelivered = false;
    try {
      const call = await transport.open(api.APIService.subscribeBatches, { signal, headers: REQUEST_HEADERS });
      call.maxArrived = 4;
      patience.apply(call);
      void call.write({ ...request });
      call.end();
      for await (const { records, offset } of call) {
        retries.reset();
        if (records.length || offset === HEARTBEAT_OFFSET) patience.reset(); // the confirmation crosses any link
        // With this state, the next call fails instead of continuing in a log that has lost what was read.
        request.readerState = call.headers?.get("liftbridge-reader-state").at(0)?.toString() ?? request.readerState;
        if (offset > 0n) transport.log(`${what}: records before offset ${offset} were removed before they were read`);
        for (const record of records) {
          if (signal.aborted) return;
          request.startPosition = api.StartPosition.OFFSET;
          request.startOffset = record.offset + 1n;
          hasDelivered = true;
          yield record;
        }
      }
      throw new LiftbridgeError("UNAVAILABLE", "the server has ended the call");
    } catch (error) {
      if (!hasReason(error, "END_OF_READONLY")) await retries.wait(error, signal);
      // grpc-js drops unread responses when a call fails, so only a call without records proves the end.
      else if (!hasDelivered) return;
    }
  }
}
