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
import { connected, fakeServer, LIBRARY_URL } from "./fake-server.js";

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
  const retries = new Retries("test", { log() {}, hooks: {} });
  const error = new LiftbridgeError("UNAUTHENTICATED", "expired");
  for (; now < 16_000; now += 4000) await retries.wait(error, new AbortController().signal);
  await assert.rejects(retries.wait(error, new AbortController().signal), error);
});

test("arguments that can never work are refused before any call", async (t) => {
  const { client } = await connected(t);
  const [member, worker] = [
    { group: "g", streams: ["s"], handler() {} },
    { group: "g", stream: "s", handler() {} },
  ];
  assert.throws(() => client.producer(""), /stream must be a name/);
  await assert.rejects(client.ensureStream("\ud800"), /name must be a name/);
  await assert.rejects(client.subscribe({ stream: "s", partition: -1 }), /partition must be an integer/);
  await assert.rejects(client.consume({ ...member, group: "" }), /group must be a name/);
  await assert.rejects(client.consume({ ...member, streams: [] }), /one or more names/);
  await assert.rejects(client.consume({ ...member, timeoutMs: -1 }), /timeoutMs must be an integer/);
  await assert.rejects(client.consume({ ...member, handler: undefined as never }), /needs a handler/);
  await assert.rejects(client.work({ ...worker, stream: "" }), /stream must be a name/);
  await assert.rejects(client.work({ ...worker, leaseMs: 0.5 }), /leaseMs must be an integer/);
  await assert.rejects(client.ensureStream("s", { retention: 1 } as never), /no setting retention/);
  await assert.rejects(client.ensureStream("s", { keyed: "yes" as never }), /keyed must be a boolean/);
  await assert.rejects(client.consume({ ...member, start: new Date(NaN) }), /start must be "earliest", "new"/);
  await assert.rejects(client.subscribe({ stream: "s", partition: 0, start: 2, stop: 1 }), /before the start/);
  await assert.rejects(client.subscribe({ stream: "s", partition: 0, stop: new Date("2200") }), /in the future/);
  await assert.rejects(client.append("s", "k", ["v"], { after: undefined }), /or null for a key without messages/);
  const producer = client.producer("s");
  await assert.rejects(producer.send({ value: "v", delayMs: NaN }), /either delayMs/);
  await assert.rejects(producer.send({ key: "k" } as never), /a value must be .* not undefined/);
  await assert.rejects(producer.send({ value: "v", headers: new Map() as never }), /plain object/);
  await client.close();
});

test("a stream that exists is no error", async (t) => {
  const { client, accept } = await connected(t);
  const created = client.ensureStream("s", { keyed: { value: true }, retentionMaxBytes: { value: 1n } });
  const call = await accept(createStream);
  const { subject, keyed, retentionMaxBytes } = await call.next();
  assert.deepEqual([subject, keyed, retentionMaxBytes], ["s", { value: true }, { value: 1n }]);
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
    import { Client } from "${LIBRARY_URL}";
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
