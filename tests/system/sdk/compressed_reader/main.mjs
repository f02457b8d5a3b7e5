// Asks for responses in gzip, and prints the size of a stream's first value. Its arguments are LIBRARY ADDRESS STREAM.
import { createRequire } from "node:module";

const [library, address, stream] = process.argv.slice(2);
const { credentials, Metadata } = createRequire(`${library}/`)("@grpc/grpc-js");
const { api } = await import(`${library}/dist/src/index.js`);

const compressed = new Metadata();
compressed.set("liftbridge-compression", "gzip");
const request = api.SubscribeRequest.create({ stream, startPosition: api.StartPosition.EARLIEST });
new api.APIClient(address, credentials.createInsecure()).subscribeBatches(request, compressed).on("data", (batch) => {
  if (batch.records.length > 0) process.stdout.write(`${batch.records[0].value.length}\n`, () => process.exit(0));
});
