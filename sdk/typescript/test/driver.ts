// The driver of tests/system/sdk, which uses only the public API: node dist/test/driver.js MODE key=value ...
//
// It never calls `process.exit`, so that the suite also shows that a program ends by itself after `close`.
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import {
  Client,
  DEFAULTS,
  type Hooks,
  KeyConflictError,
  LiftbridgeError,
  RejectJobError,
  startTestServer,
  type StoredRecord,
} from "../src/index.js";

const [mode, ...pairs] = process.argv.slice(2);
const args: Partial<Record<string, string>> = Object.fromEntries(pairs.map((pair) => pair.split(/=(.*)/s, 2)));
const { servers = "", stream = "", group = "", tokenfile } = args;
const number = (name: string) => (args[name] === undefined ? undefined : Number(args[name]));
const file = (path: string | undefined) => (path ? readFileSync(path) : undefined);
const word = (value: Buffer) => value.toString().split(" ", 1)[0];
const delay = () => (number("delay_ms") ? setTimeout(number("delay_ms")) : undefined);
const outcome = (error: unknown) => (error ? "error" : "ok");

/** Converts a position. The library checks the words. */
function position<Word extends string>(text: string | undefined) {
  if (text?.startsWith("time:")) return { timestamp: BigInt(text.slice(5)) };
  return text && /^-?\d+$/.test(text) ? BigInt(text) : (text as Word | undefined);
}

let sending = ""; // stands for the caller's trace context
const hooks: Hooks = {
  onPublished: ({ messages, error }) => console.log(`hook published ${messages} ${outcome(error)}`),
  onHandled: ({ messages, error }) => console.log(`hook handled ${messages} ${outcome(error)}`),
  onRetry: () => console.log("hook retry"),
  injectHeaders: (headers) => (headers.traceparent = `00-${sending}`),
  wrapHandler: ({ headers }, handler) => (console.log(`trace ${headers.traceparent ?? "-"}`), handler()),
};

const client = new Client({
  servers: servers || undefined,
  tls: args.ca ? { ca: file(args.ca), cert: file(args.cert), key: file(args.key) } : undefined,
  token: tokenfile ? () => readFileSync(tokenfile, "utf8") : undefined,
  hooks: args.hooks === "1" ? hooks : undefined,
});

function untilInputEnds(): AbortSignal {
  const ended = new AbortController();
  process.stdin.on("end", () => ended.abort()).resume();
  return ended.signal;
}

function print(partition: number, { offset, key, value, headers }: StoredRecord): void {
  console.log(`got ${partition} ${offset} ${key.length ? key : "-"} ${word(value)} ${headers.value ?? "-"}`);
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
    spread: args.spread === "1",
    bufferBytes: number("buffer"),
    deliveryTimeoutMs: number("timeout_ms"),
  });
  for await (const line of lines()) {
    const [key, name, padding] = line.split(" ");
    const value = padding ? `${name} ${"x".repeat(Number(padding))}` : name;
    const message = { key: key === "-" ? null : key, value, headers: { value: name }, delayMs: number("job_delay_ms") };
    sending = name;
    await producer.send(message, (result) => {
      if (result.error) console.log(`failed ${name} ${result.error.reason} ${result.error.errorClass}`);
      else console.log(`acked ${name} ${result.partition} ${result.offset}`);
    });
  }
}

async function subscribe(): Promise<void> {
  const partition = args.partition === "all" ? undefined : (number("partition") ?? 0);
  const signal = untilInputEnds();
  const [start, stop] = [position<"new">(args.start), position<"latest">(args.stop)];
  try {
    for await (const record of await client.subscribe({ stream, partition, start, stop, signal })) {
      if (args.delay_ms) await delay();
      print(record.partition, record);
    }
  } catch (error) {
    if (error !== signal.reason) throw error;
  }
}

function consume(): Promise<void> {
  const stop = new AbortController();
  let unblock = () => {};
  let blocking: Promise<void> | undefined = new Promise((resolve) => (unblock = resolve));
  const member = client.consume({
    group,
    streams: [stream],
    consumerId: args.id,
    start: position<"new">(args.start),
    concurrency: number("concurrency"),
    timeoutMs: number("timeout_ms"),
    signal: stop.signal,
    startAt: () => (args.from === undefined ? undefined : BigInt(args.from)),
    onAssigned: (stream, partition) => console.log(`assigned ${stream} ${partition}`),
    onRevoked: (stream, partition) => console.log(`revoked ${stream} ${partition}`),
    onLost: (stream, partition) => console.log(`lost ${stream} ${partition}`),
    async handler({ stream, partition, records, commit }) {
      if (partition === number("block") && blocking) {
        console.log(`blocked ${partition}`);
        await blocking;
        blocking = undefined;
      }
      for (const record of records) {
        await delay();
        if (word(record.value) === args.fail) throw new Error(`the handler fails at ${args.fail}`);
        if (args.streams === "1") console.log(`from ${stream} ${partition} ${record.offset} ${word(record.value)}`);
        else print(partition, record);
        if (args.commit_each !== "1") continue;
        const verb = await commit(record).then(
          () => "committed",
          () => "uncommitted",
        );
        console.log(`${verb} ${partition} ${record.offset}`);
      }
    },
  });
  async function obey(): Promise<void> {
    for await (const line of lines()) {
      const [verb, partition] = line.split(" ");
      if (verb === "unblock") unblock();
      if (verb !== "pause" && verb !== "resume") continue;
      member[verb](stream, Number(partition));
      console.log(`${verb}d ${partition}`);
    }
    stop.abort();
    return member;
  }
  return Promise.race([member, obey()]);
}

function work(): Promise<void> {
  let hasFailed = false;
  return client.work({
    stream,
    group,
    concurrency: number("concurrency"),
    maxDeliveries: number("max_deliveries"),
    retryDelayMs: number("retry_delay_ms"),
    ordered: args.ordered === "1",
    signal: untilInputEnds(),
    async handler(job) {
      const value = word(job.value);
      await delay();
      if (value === args.reject || value === args.fail_always || (value === args.fail && !hasFailed)) {
        console.log(`raised ${value}`);
        if (value === args.reject) throw new RejectJobError(`the handler rejects ${value}`);
        hasFailed ||= value === args.fail;
        throw new Error(`the handler fails at ${value}`);
      }
      console.log(`did ${job.partition} ${job.offset} ${value}`);
    },
  });
}

async function answer([verb, key, after, ...values]: string[]): Promise<string> {
  if (verb === "history")
    return ["history", ...(await client.history(stream, key)).map((each) => each.value)].join(" ");
  if (verb === "latest") {
    const newest = await client.latest(stream, key);
    return newest ? `latest ${newest.offset} ${newest.value}` : "latest none";
  }
  const condition = after === "any" ? {} : { after: after === "none" ? null : BigInt(after) };
  return `appended ${(await client.append(stream, key, values, condition)).offset}`;
}

async function keyed(): Promise<void> {
  for await (const line of lines()) {
    try {
      console.log(await answer(line.split(" ").map((word) => (word === "-" ? "" : word))));
    } catch (error) {
      if (error instanceof KeyConflictError) console.log(`conflict ${error.newestOffset ?? -1}`);
      else if (error instanceof LiftbridgeError) console.log(`failed - ${error.reason} ${error.errorClass}`);
      else throw error;
    }
  }
}

async function create(): Promise<void> {
  await client.ensureStream(stream, {
    partitions: number("partitions"),
    retentionMaxAgeMs: number("retention_ms"),
    retentionMaxBytes: number("retention_bytes"),
    compactEnabled: args.compact ? args.compact === "1" : undefined,
  });
}

async function defaults(): Promise<void> {
  const { server, producer, subscription, member, worker } = DEFAULTS;
  const values = {
    address: server,
    delivery_timeout_ms: producer.deliveryTimeoutMs,
    append_timeout_ms: DEFAULTS.callTimeoutMs,
    buffer_bytes: producer.bufferBytes,
    compression: Number(producer.compression),
    spread: Number(producer.spread),
    subscription_start: subscription.start,
    group_start: member.start,
    member_timeout_ms: member.timeoutMs,
    member_concurrency: member.concurrency,
    worker_concurrency: worker.concurrency,
  };
  for (const [name, value] of Object.entries(values)) console.log(`default ${name} ${value}`);
}

async function helper(): Promise<void> {
  const server = await startTestServer();
  console.log(`server ${server.address}`);
  await once(untilInputEnds(), "abort");
  await server.stop();
}

const modes: Record<string, () => Promise<void>> = {
  produce,
  subscribe,
  consume,
  work,
  keyed,
  create,
  defaults,
  helper,
};

async function main(): Promise<void> {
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
}

void main();
