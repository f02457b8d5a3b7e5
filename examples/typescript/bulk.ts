// Creates a stream, publishes 100,000 messages in batches, and reads them back in batches. It does not retry them.
//
//     npm ci && npm run build && node dist/bulk.js ADDRESS STREAM
import { Readable, type Writable } from "node:stream";
import { credentials } from "@grpc/grpc-js";
import { call, responses } from "./consumers";
import * as api from "./stubs/api";

const MESSAGES = 100_000, BATCH_SIZE = 1000;

const [address, stream] = process.argv.slice(2);
if (!stream) throw new Error("usage: node dist/bulk.js ADDRESS STREAM");
const client = new api.APIClient(address, credentials.createInsecure());

function* requests() {
  for (let first = 0; first < MESSAGES; first += BATCH_SIZE) {
    const messages = Array.from({ length: BATCH_SIZE }, (_, i) => ({ value: Buffer.from(`item-${first + i}`) }));
    yield api.PublishBatchRequest.create({ stream, messages, ackPolicy: api.AckPolicy.ALL, correlationId: `${first}` });
  }
}

async function publish() {
  const publishing = client.publishBatches();
  Readable.from(requests()).pipe(publishing as Writable); // sends without waiting for the responses
  for await (const response of responses<api.PublishBatchResponse>(publishing)) {
    const error = response.error ?? response.refusals.at(0)?.error;
    if (error) throw new Error(`the batch from item ${response.correlationId} on has failed: ${error.message}`);
  }
}

async function read() {
  const request = api.SubscribeRequest.create({ stream, startPosition: api.StartPosition.EARLIEST });
  let count = 0;
  for await (const batch of responses<api.RecordBatch>(client.subscribeBatches(request))) {
    for (const record of batch.records) {
      if (++count % 25_000 === 0) console.log(`read ${record.value} at offset ${record.offset}`);
    }
    if (count >= MESSAGES) return;
  }
}

async function main() {
  await call(client, client.createStream, api.CreateStreamRequest.create({
    name: stream, subject: stream, replicationFactor: -1,
  }));
  await publish();
  await read();
}

void main();
