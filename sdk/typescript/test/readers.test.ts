import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { test, type TestContext } from "node:test";
import { status } from "@grpc/grpc-js";
import { callHandler } from "../src/hooks.js";
import { api, hasReason, type Job, queue } from "../src/index.js";
import { creditFor, JobDuration } from "../src/worker.js";
import { connected, fakeServer, gate, LIBRARY_URL } from "./fake-server.js";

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
  await assert.rejects(second, { reason: "END_OF_READONLY" });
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

test("a member pauses after the running batch, and drops the records that arrive before the answer", async (t) => {
  const { client, accept } = await connected(t);
  const handled: bigint[] = [];
  const member = client.consume({
    group: "g",
    streams: ["s"],
    handler: ({ records: [{ offset }] }) => handled.push(offset) === 1 && member.pause("s", 0),
  });
  const call = await accept(consume);
  const send = (id: bigint, offset: bigint) =>
    call.stream.write(api.ConsumeResponse.create({ id, stream: "s", records: [{ offset }] }));
  send(1n, 0n);
  send(2n, 1n);
  assert.equal((await call.next(({ commit, pause }) => commit || pause.length)).commit, 1n);
  assert.deepEqual((await call.next()).pause, [{ stream: "s", partition: 0 }]);
  member.resume("s", 0);
  send(3n, 2n);
  call.stream.write(api.ConsumeResponse.create({ kind: api.ConsumeResponse_Kind.PAUSED, stream: "s", version: 1 }));
  send(4n, 1n);
  await call.next(({ commit }) => commit === 4n);
  assert.deepEqual(handled, [0n, 1n]);
  call.fail(status.RESOURCE_EXHAUSTED, "END_OF_READONLY");
  await assert.rejects(member, { reason: "END_OF_READONLY" });
  await client.close();
});

test("a member rejoins if its handler passes on a failed commit, and an older server refuses", async (t) => {
  const { client, accept } = await connected(t);
  const ends: string[] = [];
  const member = client.consume({
    group: "g",
    streams: ["s"],
    onRevoked: () => ends.push("revoked"),
    onLost: () => ends.push("lost"),
    handler: ({ commit, records }) =>
      commit(records[0]).catch((cause) => Promise.reject(new Error("cannot commit", { cause }))),
  });
  async function deliver(version: number) {
    const call = await accept(consume);
    const kind = api.ConsumeResponse_Kind.ASSIGNED;
    call.stream.write(api.ConsumeResponse.create({ id: 1n, kind, stream: "s", version }));
    call.stream.write(api.ConsumeResponse.create({ id: 2n, stream: "s", records: [{}] }));
    return call;
  }
  const current = await deliver(1);
  await current.next(({ confirm }) => confirm);
  current.stream.write(api.ConsumeResponse.create({ kind: api.ConsumeResponse_Kind.STORED, lost: [{ stream: "s" }] }));
  await current.halfClosed;
  current.stream.end();
  const older = await deliver(0);
  await older.halfClosed;
  assert.throws(() => member.pause("s", 0), { reason: "UNIMPLEMENTED" });
  older.stream.end();
  await assert.rejects(member, (error: Error) => hasReason(error.cause, "UNIMPLEMENTED"));
  assert.deepEqual(ends, ["lost", "revoked"]);
  await client.close();
});

test("a pause that has ended before an older server's first response commits no records", async (t) => {
  const { client, accept } = await connected(t);
  const member = client.consume({ group: "g", streams: ["s"], handler() {} });
  member.pause("s", 0);
  const call = await accept(consume);
  member.resume("s", 0);
  call.stream.on("data", ({ commit }) => assert.equal(commit, 0n));
  call.stream.write(api.ConsumeResponse.create({ id: 1n, kind: api.ConsumeResponse_Kind.ASSIGNED, stream: "s" }));
  call.stream.write(api.ConsumeResponse.create({ id: 2n, stream: "s", records: [{}] }));
  await call.halfClosed;
  call.stream.end();
  await assert.rejects(member, { reason: "UNIMPLEMENTED" });
  await client.close();
});

test("an append that is aborted on its way may be stored, and is reported to the hooks", async (t) => {
  const errors: unknown[] = [];
  const { client, accept } = await connected(t, {
    hooks: { onPublished: ({ error }) => errors.push(error), injectHeaders: (headers) => (headers.trace = "new") },
  });
  const abort = new AbortController();
  const appended = client.append("s", "k", [{ value: "v", headers: { trace: "old" } }], { signal: abort.signal });
  const { events } = await (await accept(api.APIService.append)).next();
  assert.equal(`${events[0].headers.trace}`, "new");
  abort.abort();
  await assert.rejects(appended, (error) => hasReason(error, "OUTCOME_UNKNOWN") && error === errors[0]);
  await client.close();
});

test("a handler's failure counts although the wrapping hook ignores it", async () => {
  const [error, delivery] = [new Error("bad record"), { stream: "s", partition: 0, messages: 1, headers: {} }];
  const handler = () => Promise.reject(error);
  await assert.rejects(callHandler({ wrapHandler: (_, run) => void run() }, delivery, handler), error);
  await assert.rejects(callHandler({ wrapHandler() {} }, delivery, handler), /without calling the handler/);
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
  await assert.rejects(member, { reason: "END_OF_READONLY" });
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

test("a worker warns once of a handler that hangs, and lets it finish", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  t.mock.timers.enable({ apis: ["setInterval"] });
  const [began, mayEnd] = [gate(), gate()];
  const { acceptWork, stop, logged } = await startWorker(t, () => (began.open(), mayEnd));
  const { call, respond } = await acceptWork();
  respond({ jobs: [{ offset: 5n }] });
  await began;
  t.mock.timers.tick(1000);
  assert.equal(logged.length, 0);
  now = 60_000;
  t.mock.timers.tick(2000);
  assert.match(logged.join(), /^job 5 of s\/0: the handler has not returned within 60s/);
  mayEnd.open();
  await call.next(({ done }) => done.length);
  await stop();
  assert.equal(logged.length, 1);
});

test("the credit follows the examples of the worker protocol", () => {
  assert.deepEqual([creditFor(10, 100, 10), creditFor(10, 0, 10), creditFor(1, 100, 5000)], [235, 35, 1]);
  assert.equal(creditFor(100, 100, 0.01), 10_000);
});

test("the duration of jobs ignores one pause, and follows slow jobs", () => {
  const duration = new JobDuration();
  for (let job = 0; job < 50_000; job++) duration.add(0.001);
  duration.add(10);
  assert.ok(duration.ms < 0.002);
  for (let job = 0; job < 10; job++) duration.add(1000);
  assert.ok(duration.ms > 500);
});

async function startWorker(t: TestContext, handler: (job: Job) => unknown) {
  const { client, accept, logged } = await connected(t);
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
  return { acceptWork, logged, stop: () => Promise.all([client.close(), worker]) };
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

test("short jobs share requests, but the start and the result of a suspect never wait", async (t) => {
  t.mock.method(performance, "now", () => 0);
  const { acceptWork, stop } = await startWorker(t, () => {});
  const { call, respond } = await acceptWork();
  const next = async () => {
    const { start, done } = await call.next(({ start, done }) => start.length || done.length);
    return `start ${start}, done ${done}`;
  };
  respond({ jobs: [{ offset: 0n }, { offset: 1n }, { offset: 2n }] });
  assert.deepEqual([await next(), await next()], ["start 0, done ", "start 1,2, done 0,1,2"]);
  respond({ jobs: [{ offset: 3n }, { offset: 4n }], deliveries: [1, 1] });
  assert.deepEqual([await next(), await next(), await next()], ["start 3, done ", "start 4, done 3", "start , done 4"]);
  await stop();
});

test("what short jobs have collected is sent while a later one is still running", async (t) => {
  t.mock.method(performance, "now", () => 0);
  const mayEnd = gate();
  const { acceptWork, stop } = await startWorker(t, ({ offset }) => offset && mayEnd);
  const { call, respond } = await acceptWork();
  respond({ jobs: [{ offset: 0n }, { offset: 1n }] });
  const { start, done } = await call.next(({ done }) => done.length);
  assert.deepEqual([start, done], [[1n], [0n]]);
  mayEnd.open();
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
    import { Client } from "${LIBRARY_URL}";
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
