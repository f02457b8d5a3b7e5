// A real server with embedded NATS, for the tests of applications.
//
// Invariants:
// - The server listens only on loopback, on ports that the operating system chooses.
// - The server and its directory end with the process that started it, even if that process is killed.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";

const START_MS = 60_000;
const NOT_EXECUTABLE = [126, 127]; // the exit statuses of a shell
const CONFIG = {
  listen: "127.0.0.1:0",
  "clustering.raft.bootstrap.seed": true,
  "cursors.stream.partitions": 1,
  "streams.replication.factor.cap": 1, // reduces the replication factors that applications request
  "streams.sync.policy": "never", // tests do not need to survive a power loss
};
// The shell forks a guard, and then becomes the server. The guard reads from a pipe whose other end only this process
// has. If that ends without a line, this process has died.
const GUARD = '( read -r word <&3 || { kill -KILL $$; sleep 1; rm -rf "$0"; } ) >/dev/null 2>&1 & exec "$@" 3<&-';

export interface TestServer {
  /** `HOST:PORT`, for the option `servers` of a client. */
  address: string;
  /** Stops the server, and removes its files. */
  stop(): Promise<void>;
  [Symbol.asyncDispose](): Promise<void>;
}

/**
 * Starts the program that `LIFTBRIDGE_TEST_PROGRAM` names, or else `liftbridge` on the `PATH`, and resolves when it is ready.
 * `config` has further keys of the server's configuration.
 */
export async function startTestServer(config: Record<string, unknown> = {}): Promise<TestServer> {
  const program = process.env.LIFTBRIDGE_TEST_PROGRAM || "liftbridge";
  const directory = await mkdtemp(join(tmpdir(), "liftbridge-"));
  const [nats, file, data] = ["nats.conf", "liftbridge.yaml", "data"].map((name) => join(directory, name));
  await writeFile(nats, "host: 127.0.0.1\nport: -1\n");
  // Node cannot receive the server's notification, which is a Unix datagram, so the address has to come from the log.
  await writeFile(
    file,
    JSON.stringify({ ...CONFIG, "nats.embedded.config": nats, ...config, "logging.level": "info" }),
  );
  const forOtherServers = /^(LIFTBRIDGE_|NOTIFY_SOCKET$)/;
  const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !forOtherServers.test(name)));
  const command = ["-c", GUARD, directory, program, "--config", file, "--data-dir", data];
  const child = spawn("/bin/sh", command, { env, stdio: ["ignore", "ignore", "pipe", "pipe"] });
  const [log, lifeline] = child.stdio.slice(2) as Socket[];
  lifeline.on("error", () => {}); // a signal for the whole process group has ended the guard
  const ended = once(child, "exit").finally(async () => {
    lifeline.end("ended\n"); // otherwise the guard might kill a process that reuses the id
    await rm(directory, { recursive: true, force: true, maxRetries: 5 });
  });
  const stop = async () => {
    child.ref();
    child.kill("SIGKILL"); // its data is not needed, and its NATS server has a guard too
    await ended;
  };

  let output = "";
  const timer = setTimeout(stop, START_MS);
  const address = await new Promise<string | undefined>((resolve, reject) => {
    log.setEncoding("utf8").on("data", function collect(text) {
      const found = /serving clients on (\S+) as server/.exec((output += text));
      if (found) resolve((log.off("data", collect), found[1]));
    });
    Promise.all([ended, once(log, "close")]).then(() => resolve(undefined), reject);
  }).finally(() => clearTimeout(timer));
  if (!address && NOT_EXECUTABLE.includes(child.exitCode ?? 0)) {
    throw new Error(
      `the tests need the program ${program} as their server, and it is not found; install it, as \`pipx install .\` ` +
        "in its repository does, or set LIFTBRIDGE_TEST_PROGRAM to its path",
    );
  }
  if (!address) throw new Error(`the Liftbridge server for tests does not start; its output:\n${output}`);
  for (const handle of [child, log, lifeline]) handle.unref(); // a forgotten server must not keep the tests from ending
  return { address, stop, [Symbol.asyncDispose]: stop };
}
