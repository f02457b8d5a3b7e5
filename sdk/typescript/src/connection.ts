// One gRPC channel to one address. It closes its sockets when its last user has released it.
import { AsyncLocalStorage } from "node:async_hooks";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { isIP, type Socket } from "node:net";
import * as grpc from "@grpc/grpc-js";
import type { Server } from "./settings.js";

const { CONNECTING, IDLE, READY, SHUTDOWN } = grpc.connectivityState;

const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  // A short timeout would expire whenever a handler blocks the event loop, so `Call` detects frozen servers instead.
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 30_000,
  "grpc.max_receive_message_length": -1,
  "grpc-node.flow_control_window": 4 << 20,
  "grpc.use_local_subchannel_pool": 1,
  "grpc.enable_retries": 0,
  // grpc-js reports a write as done at once if it fits this buffer. A handler could then block before it is sent.
  "grpc.per_rpc_retry_buffer_size": 0,
  "grpc.enable_channelz": 0,
  // The stubs keep their channel, which by default would keep the old IP address of a name for 30 s.
  "grpc.dns_min_time_between_resolutions_ms": 1000,
};

// grpc-js always sends a TLS server name, and Node 25 refuses an IP address as that name.
const NO_SERVER_NAME = "ip-address.invalid";

export class Connection {
  readonly address: string;
  readonly client: grpc.Client;
  readonly #sockets = new Set<Socket>();
  users = 1;

  constructor({ host, text, isLoopback, credentials }: Server, options: grpc.ChannelOptions = {}) {
    this.address = text;
    // Without the scheme, a host named "unix" or "dns" would be taken for one.
    this.client = new grpc.Client(`dns:${text}`, credentials, {
      ...CHANNEL_OPTIONS,
      ...(isIP(host) && { "grpc.ssl_target_name_override": NO_SERVER_NAME }),
      "grpc.enable_http_proxy": isLoopback ? 0 : 1,
      ...options,
    });
  }

  get isConnecting(): boolean {
    return this.client.getChannel().getConnectivityState(false) === CONNECTING;
  }

  get bytesRead(): number {
    return [...this.#sockets].reduce((sum, socket) => sum + socket.bytesRead, 0);
  }

  /**
   * Connects an idle channel, and remembers its sockets. grpc-js closes a socket only after its handshake and its
   * writes have finished, so one to a frozen server would keep the process alive.
   *
   * Node announces every socket of the process, and the asynchronous context tells which are this channel's. The
   * program's own callbacks must therefore never run in that context, as those of the generated stubs would.
   */
  dial(): void {
    const channel = this.client.getChannel();
    if (channel.getConnectivityState(false) !== IDLE) return;
    const isOurs = new AsyncLocalStorage<boolean>();
    const remember = (message: unknown) => {
      const { socket } = message as { socket: Socket };
      if (isOurs.getStore()) this.#sockets.add(socket.once("close", () => this.#sockets.delete(socket)));
    };
    const finish = () => {
      unsubscribe("net.client.socket", remember);
      isOurs.disable(); // while it is enabled, it slows down all promises of the process
    };
    // `waitForReady` would not do, because it makes a closed channel connect again.
    const watch = () => {
      const state = channel.getConnectivityState(false);
      // A channel can still create a socket in the turn that closes it.
      if (state === READY || state === SHUTDOWN) setImmediate(finish);
      else channel.watchConnectivityState(state, Infinity, watch);
    };
    subscribe("net.client.socket", remember);
    isOurs.run(true, () => channel.getConnectivityState(true));
    watch();
  }

  release(): void {
    if (--this.users > 0) return;
    this.client.close();
    // The last user may be running in a callback of one of these sockets.
    setImmediate(() => this.#sockets.forEach((socket) => socket.destroy()));
  }
}
