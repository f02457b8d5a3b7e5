// A member that fails at the record "bad", for test_examples.py.
const { createRequire } = require("node:module");

const [builtExample, address, stream, first] = process.argv.slice(2);
const load = createRequire(`${builtExample}/`);
const { APIClient } = load("./dist/stubs/api");

function handle({ records }) {
  if (records.some(({ value }) => `${value}` === "bad")) throw new Error("refused");
  for (const { value } of records) console.log(`${value}`);
}

const client = new APIClient(address, load("@grpc/grpc-js").credentials.createInsecure());
const member = { group: stream, streams: [stream], handle, start: first && (() => BigInt(first)) };
load("./dist/consumers").consume(client, member).catch((error) => console.log(error.message));
