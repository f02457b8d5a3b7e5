// Publishes each line of standard input, "CUSTOMER REGION ITEM", as an order. Meanwhile it reads the orders of the
// region "eu" with a cursor, and ships all orders as a worker of a queue. It runs until it is interrupted.
//
//     npm ci && npm run build && node dist/orders.js ADDRESS STREAM
import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { type CallOptions, credentials, Metadata, type ServiceError } from "@grpc/grpc-js";
import * as api from "./stubs/api";
import { type DeepPartial, QueueClient, WorkRequest, type WorkResponse } from "./stubs/queue";

const PARTITIONS = 3;
// The reasons of errors that pass. An error without a reason comes from the network or from a proxy.
const TEMPORARY = new Set<unknown>([undefined, "UNAVAILABLE", "DEADLINE_EXCEEDED", "ABORTED",
  "NOT_LEADER", "NO_CONTROLLER", "PUBLISH_AGAIN", "OUTCOME_UNKNOWN", "NATS_UNAVAILABLE"]);

const [address, stream] = process.argv.slice(2);
if (!stream) throw new Error("usage: node dist/orders.js ADDRESS STREAM");
const client = new api.APIClient(address, credentials.createInsecure());
const queues = new QueueClient(address, credentials.createInsecure());

function reasonOf(error: unknown) {
  const { metadata } = error as Partial<ServiceError>;
  if (!metadata) throw error; // not an error of gRPC
  return metadata.get("liftbridge-reason")[0];
}

async function retry<T>(attempt: () => Promise<T>): Promise<T> {
  for (let delay = 100; ; delay = Math.min(2 * delay, 2000)) {
    try {
      return await attempt();
    } catch (error) {
      if (!TEMPORARY.has(reasonOf(error))) throw error;
      console.error(`retrying: ${error}`);
      await sleep(delay);
    }
  }
}

type Done<Response> = (error: ServiceError | null, response: Response) => void;

/** Makes a unary call with a deadline. Without one, Publish does not wait for the ack. */
function unary<Request, Response>(
  method: (request: Request, metadata: Metadata, options: CallOptions, done: Done<Response>) => unknown,
  request: Request,
): Promise<Response> {
  return new Promise((resolve, reject) => {
    const done: Done<Response> = (error, response) => (error ? reject(error) : resolve(response));
    method.call(client, request, new Metadata(), { deadline: Date.now() + 5000 }, done);
  });
}

async function publish(customer: string, region: string, item: string) {
  const request = api.PublishRequest.create({
    stream, key: Buffer.from(customer), value: Buffer.from(item),
    partition: api.PublishRequest_Partitioning.PARTITION_BY_KEY, ackPolicy: api.AckPolicy.ALL, expectedOffset: -1n,
    // All attempts have the same id, so the order is stored once.
    headers: { region: Buffer.from(region), "Nats-Msg-Id": Buffer.from(randomUUID()) },
  });
  const response = await retry(() => unary(client.publish, request));
  console.log(`published ${item} to partition ${response.partition}`);
}

async function read(partition: number) {
  const cursor = { stream, partition, cursorId: "eu" };
  const { offset } = await unary(client.fetchCursor, cursor);
  const messages = client.subscribe(api.SubscribeRequest.create({
    stream, partition, headers: { region: Buffer.from("eu") },
    startPosition: api.StartPosition.OFFSET, startOffset: offset + 1n, // a new cursor is -1
  }));
  let confirmed = false; // by the first message, which is empty
  try {
    for await (const message of messages as AsyncIterable<api.Message>) {
      if (confirmed) {
        console.log(`read ${message.value}`);
        await unary(client.setCursor, api.SetCursorRequest.create({ ...cursor, offset: message.offset }));
      }
      confirmed = true;
    }
  } finally {
    messages.on("error", () => {}).cancel();
  }
}

async function work(partition: number, worker: string) {
  const call = queues.work();
  let sequence = 0n;
  const send = (request: DeepPartial<WorkRequest>) =>
    call.write(WorkRequest.create({ ...request, sequence: ++sequence }));
  send({ open: { stream, partition, group: "shipping", worker }, credit: 1 });
  const lease = setInterval(() => send({ extend: true }), 1000);
  try {
    for await (const response of call as AsyncIterable<WorkResponse>) {
      for (const job of response.jobs) {
        send({ start: [job.offset] });
        console.log(`shipped ${job.value}`);
        send({ done: [job.offset] });
      }
    }
  } finally {
    clearInterval(lease);
  }
}

async function main() {
  const request = api.CreateStreamRequest.create({
    name: stream, subject: stream, partitions: PARTITIONS, replicationFactor: -1,
  });
  await retry(() => unary(client.createStream, request)).catch((error) => {
    if (reasonOf(error) !== "ALREADY_EXISTS") throw error;
  });
  const worker = randomUUID();
  for (let partition = 0; partition < PARTITIONS; partition++) {
    void retry(() => read(partition));
    void retry(() => work(partition, worker));
  }
  for await (const line of createInterface({ input: process.stdin })) {
    const [customer, region, ...item] = line.split(" ");
    if (item.length) await publish(customer, region, item.join(" "));
    else console.error("write CUSTOMER REGION ITEM");
  }
}

void main();
