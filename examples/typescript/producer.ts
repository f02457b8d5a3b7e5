// A producer with one rule: when the call ends, reconnect and resend what is unanswered, in order.
// Copy this file together with consumers.ts, which has `retry`.
import { randomBytes } from "node:crypto";
import { responses, retry } from "./consumers";
import * as api from "./stubs/api";

const MAX_UNANSWERED = 8; // batches
const MAX_SILENCE_MS = 40_000; // a server answers within 30 s, but a proxy hides one that hangs

type Batch = api.DeepPartial<api.BatchMessage>[];

/**
 * Publishes batches by key, until they end and `handle` has got the response to each.
 * A message is stored once and in the order of its key, unless its response refuses it.
 */
export async function produce(
  client: api.APIClient, stream: string, batches: AsyncIterable<Batch> | Iterable<Batch>,
  handle: (messages: api.BatchMessage[], response: api.PublishBatchResponse) => void,
) {
  const producer = randomBytes(8).readBigUInt64LE() | 1n; // never 0
  const unanswered: (api.PublishBatchRequest & { firstSent: number })[] = [];
  const finished = new AbortController();
  const watchdog = setInterval(() => unanswered.length && call?.cancel(), MAX_SILENCE_MS);
  let call: ReturnType<api.APIClient["publishBatches"]> | undefined;
  let onResponse = () => {};

  async function waitUntilFewerThan(count: number) {
    while (unanswered.length >= count) await new Promise<void>((resolve) => (onResponse = resolve));
  }

  async function send() {
    let number = 0n;
    for await (const messages of batches) {
      finished.signal.throwIfAborted();
      if (!messages.length) continue;
      const request = api.PublishBatchRequest.create({
        stream, messages, partition: api.PublishRequest_Partitioning.PARTITION_BY_KEY,
        ackPolicy: api.AckPolicy.ALL, producer, number, correlationId: `${number}`,
        unacked: Number(number - (unanswered.at(0)?.number ?? number)),
      });
      if (unanswered.push({ ...request, firstSent: performance.now() }) === 1) watchdog.refresh();
      number += BigInt(messages.length);
      call?.write(request);
      await waitUntilFewerThan(MAX_UNANSWERED);
    }
    await waitUntilFewerThan(1);
  }

  async function runCall() {
    call = client.publishBatches();
    watchdog.refresh();
    try {
      for (const request of unanswered) call.write({ ...request, age: Math.ceil(performance.now() - request.firstSent) });
      for await (const response of responses<api.PublishBatchResponse>(call, finished.signal)) {
        watchdog.refresh();
        const index = unanswered.findIndex((request) => request.correlationId === response.correlationId);
        handle(unanswered[index].messages, response);
        unanswered.splice(index, 1);
        onResponse();
      }
    } finally {
      call = undefined;
    }
  }

  async function stayConnected() {
    for (;;) await retry(runCall, finished.signal);
  }

  try {
    await Promise.race([send(), stayConnected()]);
  } finally {
    clearInterval(watchdog);
    finished.abort();
  }
}
