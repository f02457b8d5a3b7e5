package liftbridge;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ClientStreamTracer;
import io.grpc.ConnectivityState;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;

/**
 * One gRPC call that never blocks, and that gives up a silent server. Its owner uses it from one
 * thread at a time, and is woken by a signal whenever something has happened.
 */
final class Call<Q, R> {
  /**
   * A proxy answers pings itself, so only missing responses show that the server behind it is
   * frozen.
   */
  static final long SILENCE_MS = 10_000;

  /** A frozen server accepts TCP connections, and gRPC would wait for its handshake forever. */
  private static final long CONNECT_MS = 4_000;

  final long openedAt = Signal.now();
  private final Servers.RoutedCall<Q, R> call;
  private final Queue<R> responses = new ConcurrentLinkedQueue<>();
  private final AtomicReference<LiftbridgeException> end = new AtomicReference<>();
  private volatile Metadata headers = new Metadata();
  private volatile long heardAt = openedAt;
  private volatile boolean answered;
  private volatile boolean succeeded;
  private boolean silent;

  Call(Servers servers, MethodDescriptor<Q, R> method, Signal signal) {
    this(servers, method, CallOptions.DEFAULT, new Metadata(), Integer.MAX_VALUE, signal, null);
  }

  /**
   * Starts a call that holds at most {@code readAhead} responses which were not polled. If there is
   * a {@code receiver}, it gets each response in a thread of gRPC instead.
   */
  Call(
      Servers servers,
      MethodDescriptor<Q, R> method,
      CallOptions options,
      Metadata metadata,
      int readAhead,
      Signal signal,
      Consumer<R> receiver) {
    call = servers.newCall(method, options.withStreamTracerFactory(new Progress()));
    call.start(
        new ClientCall.Listener<>() {
          @Override
          public void onHeaders(Metadata received) {
            headers = received;
          }

          @Override
          public void onMessage(R response) {
            heardAt = Signal.now();
            answered = true;
            if (receiver == null) {
              responses.add(response);
              signal.raise();
            } else {
              receiver.accept(response);
              call.request(1);
            }
          }

          @Override
          public void onReady() {
            signal.raise();
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            succeeded = status.isOk();
            Status cause =
                status.isOk()
                    ? Status.UNAVAILABLE.withDescription("the server has ended the call")
                    : status;
            end.compareAndSet(null, LiftbridgeException.of(cause, trailers));
            signal.raise();
          }
        },
        metadata);
    call.request(readAhead);
  }

  /** Counts each piece of a response, because a whole one can take long on a narrow link. */
  private final class Progress extends ClientStreamTracer.Factory {
    @Override
    public ClientStreamTracer newClientStreamTracer(
        ClientStreamTracer.StreamInfo info, Metadata sent) {
      return new ClientStreamTracer() {
        @Override
        public void inboundWireSize(long bytes) {
          resetSilence();
        }
      };
    }
  }

  static Metadata.Key<String> key(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }

  void send(Q request) {
    if (end() == null) {
      call.sendMessage(request);
    }
  }

  /** Returns whether a request would be sent without being buffered for long. */
  boolean ready() {
    return end() == null && call.isReady();
  }

  void closeSending() {
    resetSilence();
    if (end() == null) {
      call.halfClose();
    }
  }

  /** Returns the next response, or null. */
  R poll() {
    R response = responses.poll();
    if (response != null) {
      call.request(1);
    }
    return response;
  }

  Metadata headers() {
    return headers;
  }

  /**
   * Returns why the call has ended, or null. Read this before polling, so that no response is
   * missed.
   */
  LiftbridgeException end() {
    return end.get();
  }

  boolean answered() {
    return answered;
  }

  /**
   * Returns whether {@link #watch} has ended the call because a connected server did not respond.
   */
  boolean silent() {
    return silent;
  }

  /** Excuses the silence so far, during which the server owed no response. */
  void resetSilence() {
    heardAt = Signal.now();
  }

  /**
   * Ends the call and leaves its server if that cannot be reached, or has been silent for too long.
   */
  void watch(long limitMs) {
    if (end() != null) {
      return;
    }
    long silence = Signal.now() - heardAt;
    var channel = call.channel();
    silent = silence > limitMs;
    if (silent
        || (silence > CONNECT_MS
            && !answered
            && channel.getState(false) == ConnectivityState.CONNECTING)) {
      call.leaveServer();
      cancel(channel.authority() + " has not responded for " + silence + " ms");
    }
  }

  /**
   * Closes the sending side, waits for a limited time, and returns whether the call ended with OK.
   */
  boolean finish(Signal signal, long limitMs) throws InterruptedException {
    closeSending();
    for (long began = Signal.now(); end() == null; ) {
      signal.await();
      heardAt = began; // responses do not extend the limit
      watch(limitMs);
    }
    return succeeded;
  }

  void cancel() {
    cancel("the client has given up the call");
  }

  private void cancel(String why) {
    if (end.compareAndSet(null, new LiftbridgeException(Reason.UNAVAILABLE, why, null))) {
      call.cancel(why, null);
    }
  }
}
