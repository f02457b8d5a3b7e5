package liftbridge;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.List;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Chooses the server for new calls. All calls go to one address until one of them finds it
 * unusable, and then to the next. Many calls that fail together advance by only one address.
 */
final class Servers extends Channel {
  private final List<ManagedChannel> channels;
  private final AtomicLong turn = new AtomicLong();

  Servers(List<ManagedChannel> channels) {
    this.channels = channels;
  }

  long turn() {
    return turn.get();
  }

  ManagedChannel channel(long turn) {
    return channels.get((int) (turn % channels.size()));
  }

  void leave(long failed) {
    if (turn.compareAndSet(failed, failed + 1)) {
      // Open calls continue. The next one gets a new connection, which a balancer can give to
      // another server, and does not wait for gRPC's own backoff of up to two minutes.
      channel(failed).enterIdle();
    }
  }

  void close() {
    channels.forEach(ManagedChannel::shutdownNow);
  }

  @Override
  public String authority() {
    return channel(turn()).authority();
  }

  @Override
  public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    return newCall(turn(), method, options);
  }

  <Q, R> ClientCall<Q, R> newCall(long turn, MethodDescriptor<Q, R> method, CallOptions options) {
    return new SimpleForwardingClientCall<>(channel(turn).newCall(method, options)) {
      private volatile boolean cancelled;

      @Override
      public void cancel(String message, Throwable cause) {
        cancelled = true;
        super.cancel(message, cause);
      }

      @Override
      public void start(Listener<R> listener, Metadata headers) {
        super.start(
            new SimpleForwardingClientCallListener<>(listener) {
              @Override
              public void onClose(Status status, Metadata trailers) {
                if (!status.isOk()
                    && !cancelled
                    && LiftbridgeException.of(status, trailers).errorClass()
                        == ErrorClass.RECONNECT) {
                  leave(turn);
                }
                super.onClose(status, trailers);
              }
            },
            headers);
      }
    };
  }
}
