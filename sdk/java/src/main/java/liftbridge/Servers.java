package liftbridge;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.ClientCall;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Chooses the server and the connection for new calls. All calls go to one address until one of
 * them finds it unusable, and then to the next. Many calls that fail together advance by only one
 * address.
 */
final class Servers extends Channel {
  /** HAProxy allows 100, and gRPC would let further calls wait until others have ended. */
  private static final int CALLS_PER_CONNECTION = 90;

  private record Connection(Address address, ManagedChannel channel, AtomicInteger calls) {}

  private final List<Address> addresses;
  private final ChannelCredentials credentials;
  private final List<Connection> connections = new ArrayList<>();
  private long turn;
  private boolean closed;

  Servers(List<Address> addresses, ChannelCredentials credentials) {
    this.addresses = addresses;
    this.credentials = credentials;
    addresses.forEach(this::addConnection); // so that gRPC checks the settings now
  }

  private Connection addConnection(Address address) {
    String target = "dns:///" + URLEncoder.encode(address.toString(), StandardCharsets.UTF_8);
    ManagedChannel channel =
        Grpc.newChannelBuilder(target, credentials)
            .keepAliveTime(10, TimeUnit.SECONDS) // the least that gRPC allows
            // On a slow link, a ping waits behind a batch. Calls notice silence.
            .keepAliveTimeout(60, TimeUnit.SECONDS)
            .maxInboundMessageSize(Integer.MAX_VALUE) // the server has the limit
            .disableRetry()
            .build();
    var connection = new Connection(address, channel, new AtomicInteger());
    connections.add(connection);
    return connection;
  }

  private Address current() {
    return addresses.get((int) (turn % addresses.size()));
  }

  private synchronized void leave(long failed) {
    if (turn == failed) {
      // Open calls continue. The next one gets a new connection, which a balancer can give to
      // another server, and does not wait for gRPC's own backoff of up to two minutes.
      Address address = current();
      turn++;
      connections.stream()
          .filter(connection -> connection.address.equals(address))
          .forEach(connection -> connection.channel.enterIdle());
    }
  }

  synchronized void close() {
    closed = true;
    connections.forEach(connection -> connection.channel.shutdownNow());
  }

  @Override
  public synchronized String authority() {
    return current().toString();
  }

  @Override
  public synchronized <Q, R> RoutedCall<Q, R> newCall(
      MethodDescriptor<Q, R> method, CallOptions options) {
    Address address = current();
    Connection connection =
        connections.stream()
            .filter(each -> each.address.equals(address))
            .filter(each -> closed || each.calls.get() < CALLS_PER_CONNECTION)
            .findFirst()
            .orElseGet(() -> addConnection(address));
    return new RoutedCall<>(connection, connection.channel.newCall(method, options));
  }

  /** A call that occupies a place on its connection until it ends. */
  final class RoutedCall<Q, R> extends SimpleForwardingClientCall<Q, R> {
    private final long ownTurn = turn;
    private final Connection connection;
    private final AtomicBoolean occupies = new AtomicBoolean(true);
    private volatile boolean cancelled;

    private RoutedCall(Connection connection, ClientCall<Q, R> call) {
      super(call);
      this.connection = connection;
      connection.calls.incrementAndGet();
    }

    ManagedChannel channel() {
      return connection.channel;
    }

    private void release() {
      if (occupies.getAndSet(false)) {
        connection.calls.decrementAndGet();
      }
    }

    void leaveServer() {
      leave(ownTurn);
    }

    @Override
    public void cancel(String message, Throwable cause) {
      cancelled = true;
      release(); // a blocking stub that is no longer read never gets onClose
      super.cancel(message, cause);
    }

    @Override
    public void start(Listener<R> listener, Metadata headers) {
      super.start(
          new SimpleForwardingClientCallListener<>(listener) {
            @Override
            public void onClose(Status status, Metadata trailers) {
              release();
              if (!status.isOk()
                  && !cancelled
                  && LiftbridgeException.of(status, trailers).errorClass()
                      == ErrorClass.RECONNECT) {
                leaveServer();
              }
              super.onClose(status, trailers);
            }
          },
          headers);
    }
  }
}
