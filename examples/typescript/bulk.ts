// Creates a stream, publishes the lines of standard input, "KEY VALUE", in batches, and reads them back in batches.
// Both directions are compressed with gzip.
//
//     npm ci && npm run build && seq -f 'ann %g' 100000 | node dist/bulk.js ADDRESS STREAM
import { createInterface } from "node:readline";
import { compressionAlgorithms, credentials, Metadata } from "@grpc/grpc-js";
import { call, responses } from "./consumers";
import { produce } from "./producer";
import * as api from "./stubs/api";

const PARTITIONS = 3;
const BATCH_SIZE = 1000;

const [address, stream] = process.argv.slice(2);
if (!stream) throw new Error("usage: node dist/bulk.js ADDRESS STREAM");
const client = new api.APIClient(address, credentials.createInsecure(), {
  "grpc.default_compression_algorithm": compressionAlgorithms.gzip, // for requests
});
const compressedResponses = new Metadata();
compressedResponses.set("liftbridge-compression", "gzip");

async function* readInput() {
  const batch = [];
  for await (const line of createInterface({ input: process.stdin })) {
    const [key, ...value] = line.split(" ");
    batch.push({ key: Buffer.from(key), value: Buffer.from(value.join(" ")) });
    if (batch.length === BATCH_SIZE) yield batch.splice(0);
  }
  yield batch;
}

/** Returns the number of messages in each partition. */
async function publish() {
  const counts = new Array<number>(PARTITIONS).fill(0);
  await produce(client, stream, readInput(), (batch, response) => {
    const error = response.error ?? response.refusals.at(0)?.error;
    if (error) throw new Error(`messages were refused: ${error.message}`);
    for (const partition of response.partitions) counts[partition]++;
    console.log(`published ${batch.length} messages`);
  });
  return counts;
}

async function read(partition: number, count: number) {
  const request = api.SubscribeRequest.create({ stream, partition, startPosition: api.StartPosition.EARLIEST });
  let received = 0;
  for await (const batch of responses<api.RecordBatch>(client.subscribeBatches(request, compressedResponses))) {
    received += batch.records.length;
    if (received >= count) break;
  }
  console.log(`read ${received} messages from partition ${partition}`);
}

async function main() {
  await call(client, client.createStream, api.CreateStreamRequest.create({
    name: stream, subject: stream, partitions: PARTITIONS, replicationFactor: -1, minIsr: { value: 2 },
  }));
  for (const [partition, count] of (await publish()).entries()) await read(partition, count);
}

void main();
