// One gRPC channel to one address. It closes its sockets when its last user has released it.
import type { Socket } from "node:net";
import * as grpc from "@grpc/grpc-js";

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
};

/**
 * Credentials that remember their sockets. grpc-js closes a socket only after its handshake and its writes have
 * finished, so one to a frozen server would keep the process alive.
 */
class SocketOwner extends grpc.ChannelCredentials {
  readonly sockets = new Set<Socket>();

  constructor(private readonly inner: grpc.ChannelCredentials) {
    super();
  }

  _isSecure(): boolean {
    return this.inner._isSecure();
  }

  _equals(other: grpc.ChannelCredentials): boolean {
    return other === this;
  }

  _createSecureConnector(
    ...args: Parameters<grpc.ChannelCredentials["_createSecureConnector"]>
  ): grpc.experimental.SecureConnector {
    const connector = this.inner._createSecureConnector(...args);
    const connect = connector.connect.bind(connector);
    connector.connect = (socket) => {
      this.sockets.add(socket.once("close", () => this.sockets.delete(socket)));
      return connect(socket);
    };
    return connector;
  }
}

export class Connection {
  readonly client: grpc.Client;
  readonly #credentials: SocketOwner;
  users = 1;

  constructor(
    readonly address: string,
    credentials: grpc.ChannelCredentials,
    options: grpc.ChannelOptions = {},
  ) {
    this.#credentials = new SocketOwner(credentials);
    this.client = new grpc.Client(address, this.#credentials, { ...CHANNEL_OPTIONS, ...options });
  }

  get isConnecting(): boolean {
    return this.client.getChannel().getConnectivityState(false) === grpc.connectivityState.CONNECTING;
  }

  release(): void {
    if (--this.users > 0) return;
    this.client.close();
    // The last user may be running in a callback of one of these sockets.
    setImmediate(() => this.#credentials.sockets.forEach((socket) => socket.destroy()));
  }
}
