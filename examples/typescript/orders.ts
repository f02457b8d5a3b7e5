// Publishes each line of standard input, "CUSTOMER REGION ITEM", as an order. Meanwhile it reads the orders of the
// region "eu" with a cursor, bills all orders as a member of a group, and ships them as a worker of a queue. It runs
// until it is interrupted.
//
//     npm ci && npm run build && node dist/orders.js ADDRESS STREAM
import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";
import { credentials } from "@grpc/grpc-js";
import { call, consume, hasReason, responses, retry, work } from "./consumers";
import * as api from "./stubs/api";
import { QueueClient } from "./stubs/queue";

const PARTITIONS = 3;

const [address, stream] = process.argv.slice(2);
if (!stream) throw new Error("usage: node dist/orders.js ADDRESS STREAM");
const client = new api.APIClient(address, credentials.createInsecure());
const queues = new QueueClient(address, credentials.createInsecure());

async function publish(customer: string, region: string, item: string) {
  const response = await call(client, client.publish, api.PublishRequest.create({
    stream, key: Buffer.from(customer), value: Buffer.from(item),
    partition: api.PublishRequest_Partitioning.PARTITION_BY_KEY, ackPolicy: api.AckPolicy.ALL, expectedOffset: -1n,
    // All attempts have the same id, so the order is stored once.
    headers: { region: Buffer.from(region), "Nats-Msg-Id": Buffer.from(randomUUID()) },
  }));
  console.log(`published ${item} to partition ${response.partition}`);
}

async function read(partition: number) {
  const cursor = { stream, partition, cursorId: "eu" };
  const { offset } = await call(client, client.fetchCursor, cursor);
  const subscription = client.subscribe(api.SubscribeRequest.create({
    stream, partition, headers: { region: Buffer.from("eu") },
    startPosition: api.StartPosition.OFFSET, startOffset: offset + 1n, // a new cursor is -1
  }));
  for await (const message of responses<api.Message>(subscription)) {
    if (!message.stream) continue; // an empty message confirms the subscription
    console.log(`read ${message.value}`);
    await call(client, client.setCursor, api.SetCursorRequest.create({ ...cursor, offset: message.offset }));
  }
}

async function create(name: string, settings: api.DeepPartial<api.CreateStreamRequest> = {}) {
  const request = api.CreateStreamRequest.create({
    name, subject: name, partitions: PARTITIONS, replicationFactor: -1, ...settings,
  });
  await call(client, client.createStream, request).catch((error) => {
    if (!hasReason(error, "ALREADY_EXISTS")) throw error;
  });
}

async function main() {
  await create(stream);
  for (let partition = 0; partition < PARTITIONS; partition++) void retry(() => read(partition));
  void consume(client, `${stream}-billing`, [stream], (order) => console.log(`billed ${order.value}`));
  void work(client, queues, stream, "shipping", (order) => console.log(`shipped ${order.value}`));
  for await (const line of createInterface({ input: process.stdin })) {
    const [customer, region, ...item] = line.split(" ");
    if (item.length) await publish(customer, region, item.join(" "));
    else console.error("write CUSTOMER REGION ITEM");
  }
}

void main();
