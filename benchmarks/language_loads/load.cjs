// Our TypeScript library beside kafkajs. ../languages.py describes the requests and responses.
const { randomBytes } = require("node:crypto");
const { createInterface } = require("node:readline");
const { Kafka, Partitioners, logLevel } = require("kafkajs");

const [library, system, address] = process.argv.slice(2);
const { Client } = require(library);

const CALLERS = 64;
const OPENING = 100; // messages that open a producer's connections before the clock starts
const KEYS = Array.from({ length: 10_007 }, (_, number) => Buffer.from(`key${number}`));

/** The messages of one request, and the clock that times them. */
class Turn {
  done = 0;

  constructor(stream, count, size, group) {
    Object.assign(this, { stream, count: Number(count), size: Number(size), group });
    this.values = Array.from({ length: 1000 }, () => randomBytes(this.size));
  }

  message(number) {
    return { key: KEYS[number % KEYS.length], value: this.values[number % this.values.length] };
  }

  /** Counts messages, and returns whether they were the last. The first ones only start the clock. */
  add(count) {
    if (this.done === 0) this.start = { untimed: count, wall: performance.now(), cpu: process.cpuUsage() };
    this.done += count;
    if (this.done < this.count) return false;
    const { untimed, wall, cpu } = this.start;
    const { user, system } = process.cpuUsage(cpu);
    this.response = `${this.done} ${untimed} ${(performance.now() - wall) / 1e3} ${(user + system) / 1e6}`;
    return true;
  }

  read(records) {
    let whole = 0;
    for (const { value } of records) if (value.length === this.size) whole++;
    return this.add(whole);
  }

  /** Times a function that publishes a range of the messages and waits for their acks. */
  async publish(range) {
    await range(0, OPENING);
    this.add(OPENING);
    await range(OPENING, this.count);
    this.add(this.count - OPENING);
  }

  call(publishOne) {
    return this.publish((next, end) => {
      const caller = async () => {
        while (next < end) await publishOne(this.message(next++));
      };
      return Promise.all(Array.from({ length: CALLERS }, caller));
    });
  }
}

function liftbridge() {
  const client = new Client({ servers: [address] });
  return {
    async pipelined(turn) {
      const producer = client.producer(turn.stream);
      await turn.publish(async (first, end) => {
        for (let number = first; number < end; number++) await producer.send(turn.message(number));
        await producer.flush();
      });
      await producer.close();
    },
    async callers(turn) {
      const producer = client.producer(turn.stream);
      await turn.call((message) => producer.publish(message));
      await producer.close();
    },
    group(turn) {
      const stop = new AbortController();
      const handler = ({ records }) => void (turn.read(records) && stop.abort());
      return client.consume({ group: turn.group, streams: [turn.stream], signal: stop.signal, handler });
    },
    worker(turn) {
      const stop = new AbortController();
      const handler = (job) => void (turn.read([job]) && stop.abort());
      return client.work({ group: turn.group, stream: turn.stream, signal: stop.signal, handler });
    },
  };
}

function kafka() {
  const client = new Kafka({ brokers: [address], logLevel: logLevel.NOTHING });
  async function producing(use) {
    const producer = client.producer({ createPartitioner: Partitioners.DefaultPartitioner });
    await producer.connect();
    await use(producer);
    await producer.disconnect();
  }
  async function consume(turn, handlers) {
    const consumer = client.consumer({ groupId: turn.group, maxWaitTimeInMs: 100 });
    await consumer.subscribe({ topic: turn.stream, fromBeginning: true });
    await new Promise((stop) => consumer.run(handlers(stop)));
    await consumer.disconnect();
  }
  return {
    // kafkajs has no buffer of its own, so it gets arrays of messages.
    pipelined: (turn) =>
      producing((producer) =>
        turn.publish(async (first, end) => {
          const most = Math.min(1000, Math.floor((4 << 20) / turn.size));
          for (let next = first; next < end; next += most) {
            const messages = Array.from({ length: Math.min(most, end - next) }, (_, i) => turn.message(next + i));
            await producer.send({ topic: turn.stream, messages });
          }
        }),
      ),
    callers: (turn) =>
      producing((producer) => turn.call((message) => producer.send({ topic: turn.stream, messages: [message] }))),
    group: (turn) => consume(turn, (stop) => ({ eachBatch: async ({ batch }) => turn.read(batch.messages) && stop() })),
    // kafkajs has no share groups, so a member of a consumer group takes one message at a time.
    worker: (turn) => consume(turn, (stop) => ({ eachMessage: async ({ message }) => turn.read([message]) && stop() })),
  };
}

async function main() {
  const load = { liftbridge, kafka }[system]();
  for await (const line of createInterface({ input: process.stdin })) {
    const [action, ...fields] = line.split(" ");
    const turn = new Turn(...fields);
    await load[action](turn);
    console.log(turn.response);
  }
  process.exit();
}

main();
