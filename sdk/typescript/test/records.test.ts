import assert from "node:assert/strict";
import { test } from "node:test";
import * as api from "../src/generated/api.js";
import * as queue from "../src/generated/queue.js";
import { CONSUME, SUBSCRIBE, WORK } from "../src/records.js";

const headers = Object.fromEntries(["__proto__", "", "é"].map((name) => [name, Buffer.from(name)]));
const common = { offset: 2n ** 62n, key: Buffer.from("k"), timestamp: -1n, replySubject: "r", headers };
const records = [
  {},
  ...["aa", "aa", "ab", "ü", "b"].map((subject, index) => ({
    ...common,
    subject,
    value: Buffer.alloc(10 ** index, subject),
    continued: true,
    stream: "s",
    partition: index,
  })),
  {},
];

test("records and jobs are decoded as the generated code does it", () => {
  const responses = [
    [
      CONSUME,
      api.APIService.consume,
      api.ConsumeResponse.encode(api.ConsumeResponse.create({ id: 7n, version: 1, records })),
    ],
    [
      SUBSCRIBE,
      api.APIService.subscribeBatches,
      api.RecordBatch.encode(api.RecordBatch.create({ offset: 7n, records })),
    ],
    [
      WORK,
      queue.QueueService.work,
      queue.WorkResponse.encode(queue.WorkResponse.create({ lost: [7n], jobs: records })),
    ],
  ] as const;
  for (const [own, generated, writer] of responses) {
    const data = Buffer.from(
      writer
        .uint32((99 << 3) | 2)
        .string("a future field")
        .finish(),
    );
    assert.deepEqual(own.responseDeserialize(data), generated.responseDeserialize(data));
    assert.throws(() => own.responseDeserialize(data.subarray(0, 5000)), RangeError);
  }
});

test("only a value that is a large part of its response keeps that alive", () => {
  const data = Buffer.from(api.RecordBatch.encode(api.RecordBatch.create({ records })).finish());
  const decoded = SUBSCRIBE.responseDeserialize(data).records;
  const shared = decoded.filter(({ value }) => value.buffer === data.buffer);
  assert.deepEqual(
    shared.map(({ value }) => value.length),
    [10_000],
  );
});
