package liftbridge;

import io.grpc.Channel;
import io.grpc.ChannelCredentials;
import io.grpc.CompositeChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.MethodDescriptor;
import io.grpc.TlsChannelCredentials;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.function.Supplier;
import java.util.stream.Stream;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.CreateStreamRequest;

/** The connection to a cluster, which threads can share. It connects when it is first used. */
public final class Client implements AutoCloseable {
  static final System.Logger LOG = System.getLogger("liftbridge");
  static final long UNARY_TIMEOUT_MS = 60_000;

  final Servers servers;
  final HookCaller hooks;
  final Appender appender = new Appender(this);
  private final List<Task> tasks = new ArrayList<>();
  private boolean closed;

  private Client(Servers servers, Hooks hooks) {
    this.servers = servers;
    this.hooks = new HookCaller(hooks);
  }

  /** Returns a client with the default settings of {@link #builder}. */
  public static Client connect(String... addresses) {
    return builder(addresses).build();
  }

  /**
   * Returns a builder for addresses of the form {@code HOST:PORT}, which are tried in this order.
   * Each string can list several, with commas between them.
   *
   * <p>The addresses, TLS and the token each come from the variables {@code LIFTBRIDGE_CLIENT_*}
   * unless the program sets them. The default address is 127.0.0.1:9292.
   */
  public static Builder builder(String... addresses) {
    return new Builder(System.getenv(), addresses);
  }

  /** The settings of a client. */
  public static final class Builder {
    private final List<Address> addresses;
    private Environment environment;
    private TlsChannelCredentials.Builder tls;
    private Callable<String> token;
    private Hooks hooks;

    Builder(Map<String, String> variables, String... addresses) {
      environment = new Environment(variables);
      this.addresses =
          Stream.of(addresses)
              .flatMap(list -> Address.parseAll(String.valueOf(list)).stream())
              .toList();
    }

    /**
     * Ignores the variables {@code LIFTBRIDGE_CLIENT_*}, which may be meant for another cluster.
     */
    public Builder ignoreEnvironment() {
      environment = new Environment(Map.of());
      return this;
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
     * Sets a function that is asked for the token of each call, from any thread. It can return the
     * content of a token file. A token needs TLS, except on loopback.
     */
    public Builder token(Callable<String> token) {
      this.token = Objects.requireNonNull(token, "token");
      return this;
    }

    /** Sets the hooks for metrics and tracing. */
    public Builder hooks(Hooks hooks) {
      this.hooks = Objects.requireNonNull(hooks, "hooks");
      return this;
    }

    /**
     * Returns the client.
     *
     * @throws IllegalArgumentException if a setting or a variable cannot work
     */
    public Client build() {
      List<Address> servers = addresses.isEmpty() ? environment.addresses() : addresses;
      TlsChannelCredentials.Builder secure = tls == null ? environment.tls() : tls;
      Callable<String> source = token == null ? environment.token() : token;
      if (source != null && secure == null && !servers.stream().allMatch(Address::isLoopback)) {
        throw new IllegalArgumentException(
            "a token needs TLS, except on loopback; call tls(), or set LIFTBRIDGE_CLIENT_TLS");
      }
      ChannelCredentials credentials =
          secure == null ? InsecureChannelCredentials.create() : secure.build();
      if (source != null) {
        credentials = CompositeChannelCredentials.create(credentials, new Bearer(source));
      }
      try {
        return new Client(new Servers(servers, credentials), hooks);
      } catch (RuntimeException error) {
        if (secure == null) {
          throw error;
        }
        throw new IllegalArgumentException(
            "the files for TLS cannot be used; give PEM files, and a key in PKCS #8, as"
                + " `openssl pkcs8 -topk8 -nocrypt` writes it",
            error);
      }
    }
  }

  static String checkName(String kind, String name) {
    if (name == null || name.isEmpty() || !StandardCharsets.UTF_8.newEncoder().canEncode(name)) {
      throw new IllegalArgumentException(
          "the name of a " + kind + " must be valid Unicode, and not empty");
    }
    return name;
  }

  static int checkPartition(int partition) {
    if (partition < 0) {
      throw new IllegalArgumentException("partition must not be negative");
    }
    return partition;
  }

  static long checkOffset(long offset) {
    if (offset < 0) {
      throw new IllegalArgumentException("an offset must not be negative");
    }
    return offset;
  }

  /** Returns the builder of a producer. */
  public Producer.Builder producer(String stream) {
    return new Producer.Builder(this, checkName("stream", stream));
  }

  /**
   * Returns the builder of a subscription to all partitions. Without a stop, it also reads those
   * that are added later.
   */
  public Subscription.Builder subscription(String stream) {
    return new Subscription.Builder(this, checkName("stream", stream), Subscription.ALL_PARTITIONS);
  }

  /** Returns the builder of a subscription to one partition. */
  public Subscription.Builder subscription(String stream, int partition) {
    return new Subscription.Builder(this, checkName("stream", stream), checkPartition(partition));
  }

  /**
   * Returns the builder of a member of a consumer group. A final * makes a pattern: {@code
   * orders.*}.
   */
  public Member.Builder member(String group, String... streams) {
    if (streams.length == 0) {
      throw new IllegalArgumentException("a member needs at least one stream");
    }
    List<String> names = Stream.of(streams).map(stream -> checkName("stream", stream)).toList();
    return new Member.Builder(this, checkName("group", group), names);
  }

  /** Returns the builder of a worker of a queue. */
  public Worker.Builder worker(String group, String stream) {
    return new Worker.Builder(this, checkName("group", group), checkName("stream", stream));
  }

  /** Returns a key of a keyed stream, which is encoded as UTF-8. */
  public StreamKey key(String stream, String key) {
    return new StreamKey(this, checkName("stream", stream), Message.bytes(key));
  }

  /** Returns a binary key of a keyed stream. */
  public StreamKey key(String stream, byte[] key) {
    return new StreamKey(this, checkName("stream", stream), Message.bytes(key));
  }

  /** Creates a stream with the server's settings and its name as its subject, unless it exists. */
  public void ensureStream(String name, int partitions) throws InterruptedException {
    ensureStream(name, new StreamSettings().partitions(partitions));
  }

  /** Creates a stream unless it exists, in which case it keeps its settings. */
  public void ensureStream(String name, StreamSettings settings) throws InterruptedException {
    ensureStream(settings.request(checkName("stream", name)));
  }

  /** Creates a stream unless it exists, in which case it keeps its settings. */
  public void ensureStream(CreateStreamRequest request) throws InterruptedException {
    checkName("stream", request.getName());
    if (request.getPartitions() < 0) {
      throw new IllegalArgumentException("partitions must not be negative");
    }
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
   * call goes to the next address. The jar has its own gRPC, so other stubs cannot use the channel.
   */
  public Channel channel() {
    return servers;
  }

  /** Makes a unary call that is safe to repeat, and retries it for up to a minute. */
  <Q, R> R call(MethodDescriptor<Q, R> method, Q request) throws InterruptedException {
    return call(method, request, () -> request);
  }

  /** Takes the request of each retry from {@code repeated}. */
  <Q, R> R call(MethodDescriptor<Q, R> method, Q request, Supplier<Q> repeated)
      throws InterruptedException {
    var signal = new Signal();
    var backoff = new Backoff(hooks, method.getBareMethodName());
    for (long deadline = Signal.now() + UNARY_TIMEOUT_MS; ; request = repeated.get()) {
      if (!inOwnThread()) { // the connections stay open until the handlers have returned
        requireOpen();
      }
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

  /** Returns whether the caller is a handler, or an action of a future, of one of the tasks. */
  synchronized boolean inOwnThread() {
    return tasks.stream().anyMatch(Task::inOwnThread);
  }

  synchronized void unregister(Task task) {
    tasks.remove(task);
  }

  /**
   * Closes the readers, then the producers, which their handlers may use, and then the connections.
   * It waits for that, unless the caller is interrupted. In a handler, it only flushes the
   * producers before it returns.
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
    try {
      if (!inOwnThread()) {
        closer.join();
        open.forEach(Task::throwUnobserved);
      } else if (readers.stream().anyMatch(Task::inOwnThread)) {
        for (Task task : open) {
          if (task instanceof Producer producer) {
            producer.flush();
          }
        }
      }
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
  }
}
