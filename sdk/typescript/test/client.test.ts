import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, connect, createServer } from "node:net";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { promisify } from "node:util";
import { Metadata, status } from "@grpc/grpc-js";
import { fromStatus } from "../src/errors.js";
import { api, Client, LiftbridgeError } from "../src/index.js";
import { Retries } from "../src/retries.js";
import { connected, fakeServer } from "./fake-server.js";

const { createStream, fetchCursor } = api.APIService;

test("an error has the class of its reason, or else of its code, and is retried without a reason", () => {
  function classify(code: status, reason?: string) {
    const metadata = Metadata.fromHttp2Headers(reason ? { "liftbridge-reason": reason } : {});
    const error = fromStatus({ code, details: "", metadata });
    return `${error.reason} ${error.errorClass}`;
  }
  assert.equal(classify(status.FAILED_PRECONDITION, "NOT_LEADER"), "NOT_LEADER wait");
  assert.equal(classify(status.INTERNAL, "FROM_THE_FUTURE"), "FROM_THE_FUTURE wait");
  assert.equal(classify(status.UNIMPLEMENTED), "UNIMPLEMENTED reconnect");
});

test("a refused token is retried for a limited time", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const retries = new Retries("test", () => {});
  const error = new LiftbridgeError("UNAUTHENTICATED", "expired");
  for (; now < 16_000; now += 4000) await retries.wait(error, new AbortController().signal);
  await assert.rejects(retries.wait(error, new AbortController().signal), error);
});

test("a token is not sent without TLS", () => {
  assert.throws(() => new Client({ servers: "127.0.0.1:1", token: () => "secret" }), /needs tls/);
});

test("a stream that exists is no error", async (t) => {
  const { client, accept } = await connected(t);
  const created = client.ensureStream("s");
  const call = await accept(createStream);
  assert.equal((await call.next()).subject, "s");
  call.fail(status.ALREADY_EXISTS, "ALREADY_EXISTS");
  assert.equal(await created, false);
  await client.close();
});

test("the stubs reach the server", async (t) => {
  const { client, accept } = await connected(t);
  const stubs = await client.stubs();
  const response = new Promise((resolve) =>
    stubs.api.fetchCursor(api.FetchCursorRequest.create(), stubs.metadata, (error, found) => resolve(error ?? found)),
  );
  (await accept(fetchCursor)).respond({ offset: 3n });
  assert.deepEqual(await response, { offset: 3n });
  await client.close();
});

test("a call leaves a silent server for the next address", async (t) => {
  t.mock.timers.enable({ apis: ["setInterval"] });
  const [silent, healthy] = [await fakeServer(t), await fakeServer(t)];
  const client = new Client({ servers: [silent.address, healthy.address], log() {} });
  const first = (await client.subscribe({ stream: "s", partition: 0 })).next();
  await silent.accept(api.APIService.subscribeBatches);
  t.mock.timers.tick(10_000);
  const call = await healthy.accept(api.APIService.subscribeBatches);
  call.stream.write(api.RecordBatch.create({ records: [{ offset: 3n }] }));
  assert.equal((await first).value?.offset, 3n);
  await client.close();
});

test("a program ends after close, although a frozen server never finishes its TLS handshake", async (t) => {
  const frozen = createServer((socket) => t.after(() => socket.destroy())).listen(0, "127.0.0.1");
  t.after(() => frozen.close());
  await once(frozen, "listening");
  const program = `
    import { Client } from "${new URL("../src/index.js", import.meta.url)}";
    const client = new Client({ servers: "127.0.0.1:${(frozen.address() as AddressInfo).port}", tls: true });
    client.ensureStream("s").catch((error) => console.log(error.message));
    process.stdin.on("end", () => client.close()).resume();`;
  const running = promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], { signal: t.signal });
  const [socket] = await once(frozen, "connection");
  await once(socket, "data");
  running.child.stdin?.end();
  assert.equal((await running).stdout, "the client is closed\n");
});

test("close leaves the sockets of the program open", async (t) => {
  const echo = createServer((socket) => socket.pipe(socket)).listen(0, "127.0.0.1");
  t.after(() => echo.close());
  await once(echo, "listening");
  const { client, accept } = await connected(t);
  const created = client.ensureStream("s");
  await nextTurn(); // the client is connecting now
  const socket = connect((echo.address() as AddressInfo).port, "127.0.0.1");
  t.after(() => socket.destroy());
  (await accept(createStream)).respond(api.CreateStreamResponse.create());
  await created;
  await client.close();
  await nextTurn();
  assert.equal(socket.destroyed, false);
});
