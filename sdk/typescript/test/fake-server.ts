// A gRPC server on loopback whose calls a test answers by hand.
import { on } from "node:events";
import { PassThrough } from "node:stream";
import type { TestContext } from "node:test";
import { pathToFileURL } from "node:url";
import * as grpc from "@grpc/grpc-js";
import { api, Client, type ClientOptions, queue } from "../src/index.js";

/** For the programs that tests start. */
export const LIBRARY_URL = pathToFileURL(require.resolve("../src/index.js"));

export class FakeCall<In, Out> {
  readonly #requests: AsyncIterator<In[]>;
  /** Resolves when the client has closed its side. */
  readonly halfClosed: Promise<void>;

  constructor(readonly stream: grpc.ServerDuplexStream<In, Out>) {
    this.#requests = on(stream, "data");
    this.halfClosed = new Promise((resolve) => stream.on("end", resolve));
  }

  /** Returns the next request that meets a condition. */
  async next(condition = (_: In): unknown => true): Promise<In> {
    for (;;) {
      const [request] = (await this.#requests.next()).value;
      if (condition(request)) return request;
    }
  }

  /** Ends a unary call. */
  respond(response: Out): void {
    this.stream.write(response);
    this.stream.end();
  }

  fail(code: grpc.status, reason: string): void {
    const metadata = grpc.Metadata.fromHttp2Headers({ "liftbridge-reason": reason });
    this.stream.emit("error", { code, details: `failed with ${reason}`, metadata });
  }
}

export async function fakeServer(t: TestContext) {
  const server = new grpc.Server();
  const calls = new Map<string, AsyncIterator<unknown>>();
  for (const method of [...Object.values(api.APIService), ...Object.values(queue.QueueService)]) {
    const arrived = new PassThrough({ objectMode: true });
    calls.set(method.path, arrived[Symbol.asyncIterator]());
    const { path, responseSerialize, requestDeserialize } = method as grpc.MethodDefinition<unknown, unknown>;
    const handler = (call: grpc.ServerDuplexStream<unknown, unknown>) => arrived.write(new FakeCall(call));
    server.register(path, handler, responseSerialize, requestDeserialize, "bidi");
  }
  const port = await new Promise<number>((resolve, reject) =>
    server.bindAsync("127.0.0.1:0", grpc.ServerCredentials.createInsecure(), (error, port) =>
      error ? reject(error) : resolve(port),
    ),
  );
  t.after(() => server.forceShutdown());
  const accept = async <In, Out>(method: grpc.MethodDefinition<In, Out>) =>
    (await calls.get(method.path)?.next())?.value as FakeCall<In, Out>;
  return { address: `127.0.0.1:${port}`, accept };
}

export async function connected(t: TestContext, options: Partial<ClientOptions> = {}) {
  const server = await fakeServer(t);
  const logged: string[] = [];
  const client = new Client({ servers: server.address, log: (line) => logged.push(line), ...options });
  return { client, logged, accept: server.accept };
}

/** A promise that the test resolves. */
export function gate(): Promise<void> & { open(): void } {
  let open = () => {};
  const promise = new Promise<void>((resolve) => (open = resolve));
  return Object.assign(promise, { open });
}
