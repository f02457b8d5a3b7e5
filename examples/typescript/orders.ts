// Publishes each line of standard input, "CUSTOMER REGION ITEM", as an order. Meanwhile it reads the orders of the
// region "eu" with a cursor, bills all orders as a member of a group, and ships them as a worker of a queue. Both
// number their steps in the customer's history with a conditional append. It runs until it is interrupted.
//
//     npm ci && npm run build && node dist/orders.js ADDRESS STREAM
import { createInterface } from "node:readline";
import { credentials } from "@grpc/grpc-js";
import { call, consume, hasReason, responses, retry, work } from "./consumers";
import { produce } from "./producer";
import * as api from "./stubs/api";
import { type Job, QueueClient } from "./stubs/queue";

const PARTITIONS = 3;

const [address, stream] = process.argv.slice(2);
if (!stream) throw new Error("usage: node dist/orders.js ADDRESS STREAM");
const history = `${stream}-history`;
const client = new api.APIClient(address, credentials.createInsecure());
const queues = new QueueClient(address, credentials.createInsecure());

async function* readOrders() {
  for await (const line of createInterface({ input: process.stdin })) {
    const [customer, region, ...item] = line.split(" ");
    if (!item.length) console.error("write CUSTOMER REGION ITEM");
    else yield [{ key: Buffer.from(customer), value: Buffer.from(item.join(" ")), headers: { region: Buffer.from(region) } }];
  }
}

function report([order]: api.BatchMessage[], response: api.PublishBatchResponse) {
  const error = response.error ?? response.refusals.at(0)?.error;
  if (error) throw new Error(`${order.value} was refused: ${error.message}`);
  console.log(`published ${order.value} to partition ${response.partitions[0]}`);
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

/** Appends a numbered step to a customer's history, provided that nobody has appended since it was read. */
async function record(verb: string, partition: number, order: api.Record | Job) {
  const customer = { stream: history, key: order.key };
  // With its id, a step that is retried or delivered again is stored once.
  const headers = { "Nats-Msg-Id": Buffer.from(`${verb} ${partition}/${order.offset}`) };
  for (;;) {
    const found = await call(client, client.fetchKey, api.FetchKeyRequest.create({ ...customer, newestOnly: true }));
    const newest = found.messages.at(0);
    const value = Buffer.from(`${parseInt(`${newest?.value ?? 0}`) + 1} ${verb} ${order.value}`);
    const after = newest?.offset ?? -1n; // -1 means that the customer must have no history
    try {
      await call(client, client.append, api.AppendRequest.create({ ...customer, after, events: [{ value, headers }] }));
      return console.log(`${verb} ${order.value}`);
    } catch (error) {
      if (!hasReason(error, "KEY_CONFLICT")) throw error;
    }
  }
}

async function bill(batch: api.ConsumeResponse) {
  for (const order of batch.records) await record("billed", batch.partition, order);
}

async function create(name: string, settings: api.DeepPartial<api.CreateStreamRequest> = {}) {
  const request = api.CreateStreamRequest.create({
    name, subject: name, partitions: PARTITIONS, replicationFactor: -1, minIsr: { value: 2 }, ...settings,
  });
  await call(client, client.createStream, request).catch((error) => {
    if (!hasReason(error, "ALREADY_EXISTS")) throw error;
  });
}

async function main() {
  await create(stream);
  await create(history, { keyed: { value: true } });
  for (let partition = 0; partition < PARTITIONS; partition++) void retry(() => read(partition));
  void consume(client, { group: `${stream}-billing`, streams: [stream], handle: bill });
  void work(client, queues, stream, "shipping", (order) => record("shipped", order.partition, order));
  await produce(client, stream, readOrders(), report);
}

void main();
