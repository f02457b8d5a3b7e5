import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { test, type TestContext } from "node:test";
import { status } from "@grpc/grpc-js";
import { api, type Job, queue } from "../src/index.js";
import { creditFor } from "../src/worker.js";
import { connected, fakeServer, gate } from "./fake-server.js";

const { consume, fetchMetadata, subscribeBatches } = api.APIService;

test("a subscription continues after its last record, and ends with a read-only partition", async (t) => {
  const { client, accept } = await connected(t);
  const records = await client.subscribe({ stream: "s", partition: 0 });
  const first = records.next();
  const broken = await accept(subscribeBatches);
  broken.stream.write(api.RecordBatch.create({ offset: -1n }));
  broken.stream.write(api.RecordBatch.create({ records: [{ offset: 7n }] }));
  assert.equal((await first).value?.offset, 7n);
  broken.fail(status.UNAVAILABLE, "UNAVAILABLE");

  const second = records.next();
  const call = await accept(subscribeBatches);
  const { startPosition, startOffset } = await call.next();
  assert.deepEqual([startPosition, startOffset], [api.StartPosition.OFFSET, 8n]);
  call.fail(status.RESOURCE_EXHAUSTED, "END_OF_READONLY");
  assert.equal((await second).done, true);
  await client.close();
});

test("a subscription leaves each of many silent servers after the same time", async (t) => {
  t.mock.timers.enable({ apis: ["setInterval"] });
  const { client, accept } = await connected(t);
  t.after(() => client.close());
  const first = (await client.subscribe({ stream: "s", partition: 0 })).next();
  for (let calls = 0; calls < 4; calls++) {
    await accept(subscribeBatches);
    t.mock.timers.tick(10_000);
  }
  (await accept(subscribeBatches)).stream.write(api.RecordBatch.create({ records: [{ offset: 7n }] }));
  assert.equal((await first).value?.offset, 7n);
});

test("a member commits nothing after its handler has failed, and leaves", async (t) => {
  const { client, accept } = await connected(t);
  const error = new Error("bad record");
  const handled: bigint[] = [];
  const member = client.consume({
    group: "g",
    streams: ["s"],
    handler({ records: [{ offset }] }) {
      if (handled.push(offset) === 2) throw error;
    },
  });
  const call = await accept(consume);
  const commits: bigint[] = [];
  await call.next();
  call.stream.on("data", ({ commit }) => commits.push(commit));
  for (const id of [1n, 2n, 3n]) call.stream.write(api.ConsumeResponse.create({ id, records: [{ offset: id }] }));
  await call.halfClosed;
  call.stream.end();
  await assert.rejects(member, error);
  assert.deepEqual([handled, commits], [[1n, 2n], [1n]]);
  await client.close();
});

test("a member logs an uncovered period, and commits it", async (t) => {
  const { client, accept, logged } = await connected(t);
  const member = client.consume({ group: "g", streams: ["s"], handler() {} });
  const call = await accept(consume);
  const kind = api.ConsumeResponse_Kind.UNCOVERED;
  call.stream.write(
    api.ConsumeResponse.create({ id: 1n, kind, stream: "s", uncoveredUntil: 10n ** 9n, cause: "lost" }),
  );
  await call.next(({ commit }) => commit === 1n);
  assert.match(logged.join(), /s\/0 from 1970-01-01T00:00:00.000Z to 1970-01-01T00:00:01.000Z may be missing \(lost\)/);
  call.fail(status.RESOURCE_EXHAUSTED, "END_OF_READONLY");
  await member;
  await client.close();
});

test("closing the client waits for a member's handler, and commits its batch", async (t) => {
  const { client, accept } = await connected(t);
  const [began, mayEnd] = [gate(), gate()];
  const member = client.consume({ group: "g", streams: ["s"], handler: () => (began.open(), mayEnd) });
  const call = await accept(consume);
  call.stream.write(api.ConsumeResponse.create({ id: 1n, records: [{}] }));
  await began;
  const closed = client.close();
  mayEnd.open();
  await call.next(({ commit }) => commit === 1n);
  await call.halfClosed;
  call.stream.end();
  await Promise.all([member, closed]);
});

test("the credit follows the examples of the worker protocol", () => {
  assert.deepEqual([creditFor(10, 100, 10), creditFor(10, 0, 10), creditFor(1, 100, 5000)], [235, 35, 1]);
  assert.equal(creditFor(100, 100, 0.01), 10_000);
});

async function startWorker(t: TestContext, handler: (job: Job) => unknown) {
  const { client, accept } = await connected(t);
  const worker = client.work({ stream: "s", group: "g", handler });
  const metadata = await accept(fetchMetadata);
  metadata.respond(api.FetchMetadataResponse.create());
  async function acceptWork() {
    const call = await accept(queue.QueueService.work);
    const first = await call.next();
    const respond = (response: queue.DeepPartial<queue.WorkResponse>) =>
      call.stream.write(queue.WorkResponse.create(response));
    respond({ opened: { reserveMs: 4000, leaseMs: 10_000 }, received: first.sequence });
    void call.halfClosed.then(() => call.stream.end());
    return { call, first, respond };
  }
  return { acceptWork, stop: () => Promise.all([client.close(), worker]) };
}

test("a worker reclaims a job whose result is unconfirmed, and sends the result again", async (t) => {
  const { acceptWork, stop } = await startWorker(t, () => {});
  const broken = await acceptWork();
  broken.respond({ jobs: [{ offset: 5n }], deliveries: [2] });
  await broken.call.next(({ done }) => done.length);
  broken.call.fail(status.UNAVAILABLE, "UNAVAILABLE");
  const { open, done } = (await acceptWork()).first;
  assert.deepEqual(open, { ...broken.first.open, attempt: 2n, working: [{ offset: 5n, delivery: 2 }] });
  assert.deepEqual(done, [5n]);
  await stop();
});

test("after a handler has blocked the event loop, the reserve waits for the server", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const handled: bigint[] = [];
  const { acceptWork, stop } = await startWorker(t, ({ offset }) => (handled.push(offset), (now += 5000)));
  const { call, respond } = await acceptWork();
  respond({ jobs: [{ offset: 0n }, { offset: 1n }] });
  assert.deepEqual((await call.next(({ done }) => done.length)).start, []);
  const { sequence } = await call.next(({ extend }) => extend);
  respond({ lost: [1n], received: sequence, jobs: [{ offset: 2n }] });
  await call.next(({ done }) => done.length);
  assert.deepEqual(handled, [0n, 2n]);
  await stop();
});

test("the start of a job reaches the server although its handler blocks the event loop", async (t) => {
  const { address, accept } = await fakeServer(t);
  const program = `
    import { readSync } from "node:fs";
    import { Client } from "${new URL("../src/index.js", import.meta.url)}";
    const handler = () => (readSync(0, Buffer.alloc(1)), process.exit());
    await new Client({ servers: "${address}" }).work({ stream: "s", group: "g", handler });`;
  const child = spawn(process.execPath, ["--input-type=module", "-e", program]);
  t.after(() => child.kill());
  (await accept(fetchMetadata)).respond(api.FetchMetadataResponse.create());
  const call = await accept(queue.QueueService.work);
  await call.next();
  const opened = { reserveMs: 60_000, leaseMs: 60_000 };
  call.stream.write(queue.WorkResponse.create({ opened, received: 1n, jobs: [{ offset: 5n }] }));
  assert.deepEqual((await call.next(({ start }) => start.length)).start, [5n]);
});

test("a member with a fixed id ends when it is replaced", async (t) => {
  const { client, accept } = await connected(t);
  const consuming = client.consume({ group: "g", streams: ["s"], consumerId: "pod-1", handler() {} });
  const call = await accept(api.APIService.consume);
  assert.equal((await call.next()).open?.consumerId, "pod-1");
  call.fail(status.ABORTED, "MEMBER_REPLACED");
  await assert.rejects(consuming, { reason: "MEMBER_REPLACED" });
  await client.close();
});
