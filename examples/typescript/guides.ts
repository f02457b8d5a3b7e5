// The examples of docs/guides. docs/generate.py copies the lines between "example" and "end" into the pages.
//
// The named examples run at the same time. Members and workers run until the program is interrupted.
//
//     (cd ../../sdk/typescript && npm ci && npm run build)
//     npm ci && npm run build && node dist/guides.js ADDRESS EXAMPLE...
import { context, propagation } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import { W3CTraceContextPropagator } from "@opentelemetry/core";
import { api, Client, type Hooks, KeyConflictError, type StoredRecord } from "liftbridge-client";

const [address, ...names] = process.argv.slice(2);
if (!names.length) throw new Error("usage: node dist/guides.js ADDRESS EXAMPLE...");
const client = new Client({ servers: address });

/** Stands for a database that already has the first message of each partition. */
const db = {
  nextOffset: async (partition: number) => 1n,
  async store(partition: number, records: StoredRecord[]) {
    for (const { value } of records) console.log(`inserted ${value}`);
  },
};

const examples: Record<string, () => Promise<void>> = {
  async publish() {
    // example: publish
    await client.ensureStream("purchases", { partitions: 3 });
    const producer = client.producer("purchases", { spread: true });
    const ack = await producer.publish({ key: "customer 7", value: "one" }); // waits for the ack
    console.log(`stored in partition ${ack.partition}`);
    await producer.send({ value: "two" }); // waits only while the buffer is full
    await producer.close(); // waits for all acks, and rejects if a message of `send` has failed
    // end
  },

  async "message-id"() {
    // example: message-id
    const producer = client.producer("receipts");
    for (let attempt = 0; attempt < 2; attempt++) {
      const ack = await producer.publish({ value: "paid", headers: { "Nats-Msg-Id": "receipt 7" } });
      console.log(`receipt at offset ${ack.offset}`); // the same both times
    }
    await producer.close();
    // end
  },

  async enrich() {
    // example: enrich
    await client.ensureStream("views", { dedupWindowMs: 3_600_000 });
    const views = client.producer("views");
    await client.consume({
      group: "enrich",
      streams: ["clicks"],
      async handler({ partition, records }) {
        for (const { key, value, offset, timestamp } of records) {
          const headers = { "Nats-Msg-Id": `enrich/${partition}/${offset}/${timestamp}` };
          await views.send({ key, value: value.toString().toUpperCase(), headers });
        }
        await views.flush(); // the batch is committed only if all are acked
      },
    });
    // end
  },

  async subscribe() {
    // example: subscribe
    const readings = await client.subscribe({
      stream: "readings",
      start: new Date(Date.now() - 3_600_000), // or "earliest", "new", an offset
      stop: "latest", // or an offset, a time
    });
    for await (const { value } of readings) console.log(`reading ${value}`);
    // end
  },

  async filter() {
    // example: filter
    const sales = await client.subscribe({ stream: "shop", headers: { region: "eu" } });
    for await (const { value } of sales) console.log(`sold ${value}`);
    // end
  },

  async cursor() {
    // example: cursor
    const cursor = { stream: "alarms", partition: 0, cursorId: "pager" };
    const stored = await client.call(api.APIService.fetchCursor, cursor);
    const alarms = await client.subscribe({ stream: "alarms", partition: 0, start: stored.offset + 1n });
    for await (const { value, offset } of alarms) {
      console.log(`alarm ${value}`);
      await client.call(api.APIService.setCursor, { ...cursor, offset });
    }
    // end
  },

  async group() {
    // example: group
    await client.consume({
      group: "workers",
      streams: ["tasks"],
      concurrency: 4, // batches of different partitions
      onAssigned: (stream, partition) => console.log(`assigned ${stream} ${partition}`),
      handler({ records }) {
        for (const { value } of records) console.log(`task ${value}`);
      }, // returning commits the batch
    }); // until the client is closed, or the option `signal` is aborted
    // end
  },

  async commit() {
    // example: commit
    await client.consume({
      group: "printer",
      streams: ["letters"],
      async handler({ records, commit }) {
        for (const letter of records) {
          console.log(`printed ${letter.value}`);
          await commit(letter);
        }
      },
    });
    // end
  },

  async pause() {
    // example: pause
    const member = client.consume({
      group: "crawler",
      streams: ["links"],
      handler({ stream, partition, records }) {
        for (const { value } of records) console.log(`fetched ${value}`);
        member.pause(stream, partition);
        setTimeout(() => member.resume(stream, partition), 1000);
      },
    });
    await member;
    // end
  },

  async sink() {
    // example: sink
    await client.consume({
      group: "sink",
      streams: ["clicks"],
      startAt: (stream, partition) => db.nextOffset(partition),
      handler: ({ partition, records }) => db.store(partition, records), // one transaction, like `store` in Python
    });
    // end
  },

  async pattern() {
    // example: pattern
    await client.consume({
      group: "audit",
      streams: ["orders.*"],
      handler({ stream, records }) {
        for (const { value } of records) console.log(`${stream} has ${value}`);
      },
    });
    // end
  },

  async append() {
    // example: append
    async function ship(order: string) {
      for (;;) {
        const newest = (await client.history("orders", order)).at(-1); // oldest first
        if (newest?.value.toString() !== "paid") return false;
        try {
          await client.append("orders", order, ["shipped"], { after: newest.offset });
          return true;
        } catch (error) {
          if (!(error instanceof KeyConflictError)) throw error; // after a conflict, decide again
        }
      }
    }

    await client.ensureStream("orders", { partitions: 8, keyed: true });
    await client.append("orders", "order 7", ["placed", "paid"], { after: null }); // only if the order is new
    await ship("order 7");
    // end
  },

  async snapshot() {
    // example: snapshot
    const snapshot = await client.latest("balances", "ann");
    let [balance, start] = snapshot ? JSON.parse(snapshot.value.toString()) : [0, 0];
    const events = await client.history("accounts", "ann", { start });
    if (events.truncated) throw new Error("events since the snapshot were removed");
    for (const event of events) {
      balance += Number(event.value.toString());
      start = Number(event.offset) + 1;
    }
    await client.append("balances", "ann", [JSON.stringify([balance, start])]);
    // end
  },

  async total() {
    // example: total
    async function add(partition: number, payment: StoredRecord) {
      for (;;) {
        const newest = await client.latest("totals", payment.key);
        const state = newest ? JSON.parse(newest.value.toString()) : { total: 0, counted: {} };
        if (payment.offset <= (state.counted[partition] ?? -1)) return; // the total includes this payment already
        state.total += Number(payment.value.toString());
        state.counted[partition] = Number(payment.offset);
        try {
          await client.append("totals", payment.key, [JSON.stringify(state)], { after: newest?.offset ?? null });
          return;
        } catch (error) {
          if (!(error instanceof KeyConflictError)) throw error; // after a conflict, read again
        }
      }
    }

    await client.consume({
      group: "totals",
      streams: ["payments"],
      async handler({ partition, records }) {
        for (const payment of records) await add(partition, payment);
      },
    });
    // end
  },

  async lock() {
    // example: lock
    await client.ensureStream("locks", { keyed: true, compactEnabled: true, compactTombstones: true });
    const headers = { "Nats-TTL": "30s" };
    let held = await client.append("locks", "report", ["worker 1"], { after: null, headers }); // or KeyConflictError
    held = await client.append("locks", "report", ["worker 1"], { after: held.offset, headers }); // renew
    await client.append("locks", "report", [""], { after: held.offset }); // release
    // end
  },

  async work() {
    // example: work
    await client.work({
      stream: "emails",
      group: "senders",
      concurrency: 10,
      maxDeliveries: 2,
      handler({ value }) {
        if (!value.includes("@")) throw new Error(`${value} is no address`);
        console.log(`sent to ${value}`);
      },
    }); // until the client is closed, or the option `signal` is aborted
    // end
  },

  async enqueue() {
    // example: enqueue
    const emails = client.producer("emails");
    await emails.send({ value: "ann@example.org" });
    await emails.send({ value: "bob@example.org", delayMs: 2000 });
    await emails.send({ value: "nobody" });
    await emails.close();
    // end
  },

  async ordered() {
    // example: ordered
    await client.work({
      stream: "bills",
      group: "billing",
      concurrency: 50,
      ordered: true,
      handler({ key, value, delivery }) {
        if (`${key} ${value}` === "ann charge" && delivery === 1) throw new Error("the bank is down");
        console.log(`${key} ${value}`);
      },
    });
    // end
  },

  /** Continues the trace of each job of "checkouts" in a message of "invoices". */
  async trace() {
    // In an application, OpenTelemetry's SDK sets these two.
    context.setGlobalContextManager(new AsyncLocalStorageContextManager());
    propagation.setGlobalPropagator(new W3CTraceContextPropagator());
    // example: trace
    const getter = { keys: Object.keys, get: (all: Record<string, Buffer>, name: string) => all[name]?.toString() };
    const hooks: Hooks = {
      injectHeaders: (headers) => propagation.inject(context.active(), headers),
      wrapHandler: ({ headers }, handler) =>
        context.with(propagation.extract(context.active(), headers, getter), handler),
    };
    const client = new Client({ servers: address, hooks });
    // end
    const invoices = client.producer("invoices");
    await client.work({ stream: "checkouts", group: "invoicing", handler: ({ value }) => invoices.publish({ value }) });
  },
};

for (const name of names) if (!Object.hasOwn(examples, name)) throw new Error(`there is no example ${name}`);
await Promise.all(names.map((name) => examples[name]()));
await client.close();
