// A member of the group "slow" that needs 80 ms per record, for test_examples.py.
const { createRequire } = require("node:module");
const { setTimeout } = require("node:timers/promises");

const [builtExample, address] = process.argv.slice(2);
const load = createRequire(`${builtExample}/`);
const { APIClient } = load("./dist/stubs/api");

async function handle({ partition, records }) {
  for (const { offset } of records) {
    const began = Date.now();
    await setTimeout(80);
    console.log(`handled ${began},${Date.now()},${partition},${offset}`);
  }
}

const client = new APIClient(address, load("@grpc/grpc-js").credentials.createInsecure());
load("./dist/consumers").consume(client, { group: "slow", streams: ["slow"], handle });
