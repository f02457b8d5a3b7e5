// The driver of tests/system/sdk, which uses only the public API: node dist/test/driver.js MODE key=value ...
//
// It never calls `process.exit`, so that the suite also shows that a program ends by itself after `close`.
import { readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { Client, LiftbridgeError, RejectJobError, type StoredRecord } from "../src/index.js";

const [mode, ...pairs] = process.argv.slice(2);
const args: Partial<Record<string, string>> = Object.fromEntries(pairs.map((pair) => pair.split(/=(.*)/s, 2)));
const { servers = "", stream = "", group = "", tokenfile } = args;
const number = (name: string) => (args[name] === undefined ? undefined : Number(args[name]));
const file = (path: string | undefined) => (path ? readFileSync(path) : undefined);
const word = (value: Buffer) => value.toString().split(" ", 1)[0];
const delay = () => (number("delay_ms") ? setTimeout(number("delay_ms")) : undefined);

const client = new Client({
  servers: servers.split(","),
  tls: args.ca ? { ca: file(args.ca), cert: file(args.cert), key: file(args.key) } : undefined,
  token: tokenfile ? () => readFileSync(tokenfile, "utf8") : undefined,
});

function untilInputEnds(): AbortSignal {
  const ended = new AbortController();
  process.stdin.on("end", () => ended.abort()).resume();
  return ended.signal;
}

function print(partition: number, { offset, key, value, headers }: StoredRecord): void {
  console.log(`got ${partition} ${offset} ${key} ${word(value)} ${headers.value ?? "-"}`);
}

/** Unlike `readline`, this reads no further while its caller waits. */
async function* lines(): AsyncGenerator<string> {
  let rest = "";
  for await (const chunk of process.stdin.setEncoding("utf8")) {
    const parts = (rest + chunk).split("\n");
    rest = parts.pop() ?? "";
    yield* parts;
  }
  if (rest) yield rest;
}

async function produce(): Promise<void> {
  const producer = client.producer(stream, {
    compression: args.compression === "1",
    bufferBytes: number("buffer"),
    deliveryTimeoutMs: number("timeout_ms"),
  });
  for await (const line of lines()) {
    const [key, name, padding] = line.split(" ");
    const value = padding ? `${name} ${"x".repeat(Number(padding))}` : name;
    await producer.send({ key, value, headers: { value: name } }, (result) => {
      if (result.error) console.log(`failed ${name} ${result.error.reason} ${result.error.errorClass}`);
      else console.log(`acked ${name} ${result.partition} ${result.offset}`);
    });
  }
}

async function subscribe(): Promise<void> {
  const { start = "earliest" } = args;
  const partition = args.partition === "all" ? undefined : (number("partition") ?? 0);
  const signal = untilInputEnds();
  const position = start === "earliest" || start === "new" ? start : BigInt(start);
  try {
    for await (const record of await client.subscribe({ stream, partition, start: position, signal })) {
      print(record.partition, record);
    }
  } catch (error) {
    if (error !== signal.reason) throw error;
  }
}

function consume(): Promise<void> {
  return client.consume({
    group,
    streams: [stream],
    consumerId: args.id,
    signal: untilInputEnds(),
    startAt: () => (args.from === undefined ? undefined : BigInt(args.from)),
    async handler({ partition, records }) {
      for (const record of records) {
        await delay();
        if (word(record.value) === args.fail) throw new Error(`the handler fails at ${args.fail}`);
        print(partition, record);
      }
    },
  });
}

function work(): Promise<void> {
  let hasFailed = false;
  return client.work({
    stream,
    group,
    concurrency: number("concurrency"),
    signal: untilInputEnds(),
    async handler(job) {
      const value = word(job.value);
      await delay();
      if (value === args.reject || (value === args.fail && !hasFailed)) {
        console.log(`raised ${value}`);
        if (value === args.reject) throw new RejectJobError(`the handler rejects ${value}`);
        hasFailed = true;
        throw new Error(`the handler fails at ${value}`);
      }
      console.log(`did ${job.partition} ${job.offset} ${value}`);
    },
  });
}

const modes: Record<string, () => Promise<void>> = { produce, subscribe, consume, work };
try {
  await modes[mode]().finally(() => client.close());
  console.log("closed");
} catch (error) {
  console.error(error);
  console.log(
    error instanceof LiftbridgeError ? `error ${error.reason} ${error.errorClass}` : "error HANDLER permanent",
  );
  process.exitCode = 1;
}
process.stdin.destroy();
