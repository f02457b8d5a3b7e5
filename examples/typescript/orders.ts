// Publishes each line of standard input, "CUSTOMER REGION ITEM", as an order. Meanwhile it reads the orders of the
// region "eu" with a cursor, bills all orders as a member of a group, and ships them as a worker of a queue. Both
// number their steps in the customer's history with a conditional append. It runs until it is interrupted.
//
//     (cd ../../sdk/typescript && npm ci && npm run build)
//     npm ci && npm run build && node dist/orders.js ADDRESS STREAM
import { createInterface } from "node:readline";
import { api, type Batch, Client, type Job, KeyConflictError, type StoredRecord } from "liftbridge-client";

const [address, stream] = process.argv.slice(2);
if (!stream) throw new Error("usage: node dist/orders.js ADDRESS STREAM");
const history = `${stream}-history`;
const client = new Client({ servers: address.split(",") });
const { fetchCursor, setCursor } = api.APIService;

async function publish() {
  const producer = client.producer(stream);
  for await (const line of createInterface({ input: process.stdin })) {
    const [key, region, ...words] = line.split(" ");
    const value = words.join(" ");
    if (!value) console.error("write CUSTOMER REGION ITEM");
    else {
      await producer.send({ key, value, headers: { region } }, (result) => {
        if (result.error) throw result.error;
        console.log(`published ${value} to partition ${result.partition}`);
      });
    }
  }
  await producer.close();
}

async function read(partition: number) {
  const cursor = { stream, partition, cursorId: "eu" };
  const start = (await client.call(fetchCursor, cursor)).offset + 1n; // a new cursor is -1
  for await (const { value, offset } of await client.subscribe({
    stream,
    partition,
    start,
    headers: { region: "eu" },
  })) {
    console.log(`read ${value}`);
    await client.call(setCursor, { ...cursor, offset });
  }
}

/** Appends a numbered step to a customer's history, provided that nobody has appended since it was read. */
async function record(verb: string, partition: number, order: StoredRecord | Job) {
  // With its id, a step that is retried or delivered again is stored once.
  const headers = { "Nats-Msg-Id": `${verb} ${partition}/${order.offset}` };
  for (;;) {
    const newest = await client.latest(history, order.key);
    const value = `${parseInt(`${newest?.value ?? 0}`) + 1} ${verb} ${order.value}`;
    try {
      await client.append(history, order.key, [value], { after: newest?.offset ?? null, headers });
      return console.log(`${verb} ${order.value}`);
    } catch (error) {
      if (!(error instanceof KeyConflictError)) throw error;
    }
  }
}

async function bill({ partition, records }: Batch) {
  for (const order of records) await record("billed", partition, order);
}

const settings = { partitions: 3 };
await client.ensureStream(stream, settings);
await client.ensureStream(history, { ...settings, keyed: true });
await Promise.all([
  publish(),
  ...Array.from({ length: settings.partitions }, (_, partition) => read(partition)),
  client.consume({ group: `${stream}-billing`, streams: [stream], handler: bill }),
  client.work({ stream, group: "shipping", handler: (job) => record("shipped", job.partition, job) }),
]);
