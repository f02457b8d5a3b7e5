import assert from "node:assert/strict";
import { test } from "node:test";
import { status } from "@grpc/grpc-js";
import { api } from "../src/index.js";
import { connected, type FakeCall } from "./fake-server.js";

const { publishBatches } = api.APIService;
const values = (request: api.PublishBatchRequest) => request.messages.map(({ value }) => `${value}`);

/** Stores each message at the offset of its number, apart from the refused ones. */
function answer(
  call: FakeCall<api.PublishBatchRequest, api.PublishBatchResponse>,
  { correlationId, number, messages }: api.PublishBatchRequest,
  refused: number[] = [],
) {
  const offsets = messages.map((_, index) => number + BigInt(index));
  const refusals = refused.length ? [{ indexes: refused, error: { reasonCode: "READONLY", message: "no" } }] : [];
  call.stream.write(api.PublishBatchResponse.create({ correlationId, offsets, refusals }));
}

test("a new call repeats only the unanswered requests, with their numbers", async (t) => {
  const { client, accept } = await connected(t);
  const producer = client.producer("s");
  const first = producer.publish({ value: "a" });
  const broken = await accept(publishBatches);
  const lost = await broken.next();
  const second = producer.publish({ value: "b" });
  const request = await broken.next();
  assert.equal(request.unacked, 1);
  answer(broken, request);
  assert.deepEqual(await second, { partition: 0, offset: 1n });
  broken.fail(status.UNAVAILABLE, "UNAVAILABLE");

  const call = await accept(publishBatches);
  const resent = await call.next();
  assert.ok(resent.age > 0);
  assert.deepEqual({ ...resent, age: 0 }, lost);
  answer(call, resent);
  assert.deepEqual(await first, { partition: 0, offset: 0n });
  await client.close();
});

test("a failure without a callback is logged, and rejects close", async (t) => {
  const { client, accept, logged } = await connected(t);
  const producer = client.producer("s");
  const [stored] = [producer.publish({ value: "a" }), producer.send({ value: "b" })];
  const call = await accept(publishBatches);
  answer(call, await call.next(), [1]);
  await assert.rejects(client.close(), { reason: "READONLY", errorClass: "permanent", message: /^1 of the messages/ });
  assert.equal((await stored).offset, 0n);
  assert.match(logged.join(), /READONLY/);
  await assert.rejects(producer.send({ value: "c" }), /closed/);
});

test("send copies its message, and waits while the buffer is full", async (t) => {
  const { client, accept } = await connected(t);
  const value = Buffer.from("a");
  let hasRoom = false;
  const sent = client
    .producer("s", { bufferBytes: 1 })
    .send({ value })
    .then(() => (hasRoom = true));
  value.fill("b");
  const call = await accept(publishBatches);
  const request = await call.next();
  assert.deepEqual([values(request), hasRoom], [["a"], false]);
  answer(call, request);
  await sent;
  await client.close();
});

test("a request that is too large is split until one message fails alone", async (t) => {
  const { client, accept } = await connected(t);
  const producer = client.producer("s");
  const results = Promise.allSettled(["a", "x".repeat(100), "c"].map((value) => producer.publish({ value })));
  for (let refusals = 0; refusals < 3; refusals++) {
    (await accept(publishBatches)).fail(status.RESOURCE_EXHAUSTED, "MESSAGE_TOO_LARGE");
  }
  const call = await accept(publishBatches);
  answer(call, await call.next());
  answer(call, await call.next());
  const outcomes = (await results).map((each) =>
    each.status === "fulfilled" ? each.value.offset : each.reason.reason,
  );
  assert.deepEqual(outcomes, [0n, "MESSAGE_TOO_LARGE", 2n]);
  await client.close();
});

test("a message that times out is not resent, and the rest of its request keeps its numbers", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  t.mock.timers.enable({ apis: ["setInterval"] });
  const { client, accept } = await connected(t);
  const producer = client.producer("s");
  const early = producer.publish({ value: "a" });
  now = 60_000;
  const late = producer.publish({ value: "b" });
  const broken = await accept(publishBatches);
  assert.deepEqual(values(await broken.next()), ["a", "b"]);
  now = 120_000;
  t.mock.timers.tick(1000);
  await assert.rejects(early, { reason: "OUTCOME_UNKNOWN" });
  broken.fail(status.UNAVAILABLE, "UNAVAILABLE");

  const call = await accept(publishBatches);
  const request = await call.next();
  assert.deepEqual([values(request), request.number], [["b"], 1n]);
  answer(call, request);
  assert.equal((await late).offset, 1n);
  await client.close();
});

test("a value of another type is refused before it gets a number", async (t) => {
  const { client } = await connected(t);
  await assert.rejects(client.producer("s").publish({ value: [1] as never }), TypeError);
  await client.close();
});

test("a permanent error after an unanswered attempt says that the outcome is unknown", async (t) => {
  const { client, accept } = await connected(t);
  const producer = client.producer("s");
  const refused = producer.publish({ value: "a" });
  const broken = await accept(publishBatches);
  await broken.next();
  broken.fail(status.UNAVAILABLE, "UNAVAILABLE");
  const call = await accept(publishBatches);
  answer(call, await call.next(), [0]);
  await assert.rejects(refused, { reason: "READONLY", outcomeUnknown: true });

  const fresh = producer.publish({ value: "b" });
  answer(call, await call.next(), [0]);
  await assert.rejects(fresh, { reason: "READONLY", outcomeUnknown: false });

  await producer.send({ value: "c" });
  await call.next();
  call.fail(status.PERMISSION_DENIED, "PERMISSION_DENIED");
  await assert.rejects(client.close(), { reason: "PERMISSION_DENIED", outcomeUnknown: true });
});
