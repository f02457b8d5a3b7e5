package liftbridge;

import io.grpc.CallCredentials;
import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.CompositeChannelCredentials;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.TlsChannelCredentials;
import java.io.IOException;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import java.util.regex.Pattern;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.CreateStreamRequest;

/** The connection to a cluster, which threads can share. It connects when it is first used. */
public final class Client implements AutoCloseable {
  static final System.Logger LOG = System.getLogger("liftbridge");
  private static final Predicate<String> LOOPBACK =
      Pattern.compile("(localhost|127(\\.\\d+){3}|\\[::1]):\\d+").asMatchPredicate();
  private static final long UNARY_TIMEOUT_MS = 60_000;

  final Servers servers;
  private final List<Task> tasks = new ArrayList<>();
  private boolean closed;

  private Client(Servers servers) {
    this.servers = servers;
  }

  /** Returns a client without TLS for addresses of the form {@code HOST:PORT}. */
  public static Client connect(String... addresses) {
    return builder(addresses).build();
  }

  /**
   * Returns a builder for addresses of the form {@code HOST:PORT}, which are tried in this order.
   */
  public static Builder builder(String... addresses) {
    return new Builder(List.of(addresses));
  }

  /** The settings of a client. */
  public static final class Builder {
    private final List<String> addresses;
    private TlsChannelCredentials.Builder tls;
    private Callable<String> token;

    private Builder(List<String> addresses) {
      if (addresses.isEmpty()) {
        throw new IllegalArgumentException("a client needs at least one address");
      }
      this.addresses = addresses;
    }

    /** Turns TLS on, and trusts the JVM's certificate authorities. */
    public Builder tls() {
      if (tls == null) {
        tls = TlsChannelCredentials.newBuilder();
      }
      return this;
    }

    /** Turns TLS on, and trusts only the authorities in a PEM file. */
    public Builder tls(Path authorities) throws IOException {
      tls().tls.trustManager(authorities.toFile());
      return this;
    }

    /** Turns TLS on, and presents a certificate. Both files are PEM, and the key is in PKCS #8. */
    public Builder clientCertificate(Path certificate, Path key) throws IOException {
      tls().tls.keyManager(certificate.toFile(), key.toFile());
      return this;
    }

    /**
     * Sets a function that is asked for the token of each call, from any thread. It needs TLS,
     * except on loopback.
     */
    public Builder token(Callable<String> token) {
      this.token = token;
      return this;
    }

    /** Returns the client. */
    public Client build() {
      if (token != null && tls == null && !addresses.stream().allMatch(LOOPBACK)) {
        throw new IllegalStateException("a token needs TLS, except on loopback");
      }
      ChannelCredentials transport =
          tls == null ? InsecureChannelCredentials.create() : tls.build();
      ChannelCredentials credentials =
          token == null
              ? transport
              : CompositeChannelCredentials.create(transport, new Bearer(token));
      return new Client(
          new Servers(
              addresses.stream()
                  .map(
                      address ->
                          Grpc.newChannelBuilder(address, credentials)
                              .keepAliveTime(10, TimeUnit.SECONDS) // the least that gRPC allows
                              // On a slow link, a ping waits behind a batch. Calls notice silence.
                              .keepAliveTimeout(60, TimeUnit.SECONDS)
                              .maxInboundMessageSize(Integer.MAX_VALUE) // the server has the limit
                              .disableRetry()
                              .build())
                  .toList()));
    }
  }

  private static final class Bearer extends CallCredentials {
    private final Callable<String> token;

    Bearer(Callable<String> token) {
      this.token = token;
    }

    @Override
    public void applyRequestMetadata(
        RequestInfo request, Executor executor, MetadataApplier applier) {
      executor.execute(
          () -> {
            var metadata = new Metadata();
            try {
              metadata.put(Call.key("authorization"), "Bearer " + token.call().strip());
            } catch (Exception error) {
              applier.fail(
                  Status.UNAUTHENTICATED
                      .withDescription("the token function has failed")
                      .withCause(error));
              return;
            }
            applier.apply(metadata);
          });
    }
  }

  /** Returns the builder of a producer. */
  public Producer.Builder producer(String stream) {
    return new Producer.Builder(this, stream);
  }

  /** Returns the builder of a subscription to one partition. */
  public Subscription.Builder subscription(String stream, int partition) {
    return new Subscription.Builder(this, stream, partition);
  }

  /** Returns the builder of a member of a consumer group. */
  public Member.Builder member(String group, String... streams) {
    return new Member.Builder(this, group, List.of(streams));
  }

  /** Returns the builder of a worker of a queue. */
  public Worker.Builder worker(String group, String stream) {
    return new Worker.Builder(this, group, stream);
  }

  /** Creates a stream with one replica and its name as its subject, unless it exists. */
  public void ensureStream(String name, int partitions) throws InterruptedException {
    ensureStream(
        CreateStreamRequest.newBuilder()
            .setName(name)
            .setSubject(name)
            .setPartitions(partitions)
            .build());
  }

  /** Creates a stream unless it exists, in which case it keeps its settings. */
  public void ensureStream(CreateStreamRequest request) throws InterruptedException {
    try {
      call(APIGrpc.getCreateStreamMethod(), request);
    } catch (LiftbridgeException error) {
      if (!error.is(Reason.ALREADY_EXISTS)) {
        throw error;
      }
    }
  }

  /**
   * Returns the channel for the stubs in {@code liftbridge.proto}. Their calls carry the token, and
   * are not retried. Give them a deadline. After an error of the class {@code RECONNECT}, the next
   * call goes to the next address.
   */
  public Channel channel() {
    return servers;
  }

  /** Makes a unary call that is safe to repeat, and retries it for up to a minute. */
  <Q, R> R call(MethodDescriptor<Q, R> method, Q request) throws InterruptedException {
    var signal = new Signal();
    var backoff = new Backoff(method.getBareMethodName());
    for (long deadline = Signal.now() + UNARY_TIMEOUT_MS; ; ) {
      requireOpen();
      var call = new Call<>(servers, method, signal);
      try {
        call.send(request);
        call.finish(signal, Call.SILENCE_MS);
      } finally {
        call.cancel();
      }
      if (call.answered()) {
        return call.poll();
      }
      if (Signal.now() > deadline || !backoff.retry(call.end())) {
        throw call.end();
      }
      while (!backoff.due()) {
        signal.await();
      }
    }
  }

  private synchronized void requireOpen() {
    if (closed) {
      throw new IllegalStateException("the client is closed");
    }
  }

  synchronized void register(Task task) {
    requireOpen();
    tasks.add(task);
  }

  synchronized void unregister(Task task) {
    tasks.remove(task);
  }

  /**
   * Closes the readers, then the producers, which their handlers may use, and then the connections.
   * It waits for that, unless a handler calls it or the caller is interrupted.
   *
   * @throws LiftbridgeException if closing one of the producers would
   */
  @Override
  public void close() {
    List<Task> open;
    synchronized (this) {
      closed = true;
      open = List.copyOf(tasks);
    }
    List<Task> readers = open.stream().filter(task -> !(task instanceof Producer)).toList();
    readers.forEach(Task::stop);
    // Another thread keeps the connections open for the last commits if this one cannot wait.
    var closer =
        new Thread(
            () -> {
              readers.forEach(Task::stopAndWait);
              open.forEach(Task::stopAndWait);
              servers.close();
            },
            "liftbridge close");
    closer.setDaemon(false);
    closer.start();
    if (open.stream().noneMatch(Task::inOwnThread)) {
      try {
        closer.join();
        open.forEach(Task::throwUnobserved);
      } catch (InterruptedException interrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }
}
