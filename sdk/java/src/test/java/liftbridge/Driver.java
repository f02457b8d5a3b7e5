package liftbridge;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BiConsumer;
import java.util.function.Consumer;
import java.util.function.LongConsumer;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * Lets tests/system/sdk use the library's public API. Its arguments are {@code MODE key=value ...}.
 */
public final class Driver {
  private final Map<String, String> options = new HashMap<>();
  private final ThreadLocal<String> trace = new ThreadLocal<>();
  private final CountDownLatch unblocked = new CountDownLatch(1);

  private Driver() {}

  /** Runs a mode until standard input ends. */
  public static void main(String[] args) throws Exception {
    var driver = new Driver();
    for (int index = 1; index < args.length; index++) {
      String[] pair = args[index].split("=", 2);
      driver.options.put(pair[0], pair[1]);
    }
    try (Client client = driver.connect()) {
      String stream = driver.options.get("stream");
      switch (args[0]) {
        case "produce" -> driver.produce(client, stream);
        case "subscribe" -> driver.runUntilEndOfInput(driver.subscribe(client, stream));
        case "consume" -> driver.runUntilEndOfInput(driver.consume(client, stream));
        case "work" -> driver.runUntilEndOfInput(driver.work(client, stream));
        case "keyed" -> driver.keyed(client, stream);
        case "create" -> driver.create(client, stream);
        case "defaults" -> printDefaults();
        case "helper" -> runTestServer();
        default -> throw new IllegalArgumentException("unknown mode " + args[0]);
      }
    } catch (CompletionException | LiftbridgeException error) {
      System.out.println(
          "error " + describe(error instanceof CompletionException ? error.getCause() : error));
      System.exit(1);
    }
    System.out.println("closed");
  }

  private static String describe(Throwable error) {
    return error instanceof LiftbridgeException known
        ? known.reason() + " " + known.errorClass().name().toLowerCase(Locale.ROOT)
        : "HANDLER permanent";
  }

  private static void say(Object... words) {
    System.out.println(Stream.of(words).map(String::valueOf).collect(Collectors.joining(" ")));
  }

  private static Iterable<String[]> input() {
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    return input.lines().map(line -> line.split(" "))::iterator;
  }

  private int number(String name, int fallback) {
    return options.containsKey(name) ? Integer.parseInt(options.get(name)) : fallback;
  }

  private boolean flag(String name) {
    return number(name, 0) == 1;
  }

  private void ifGiven(String name, LongConsumer action) {
    if (options.containsKey(name)) {
      action.accept(Long.parseLong(options.get(name)));
    }
  }

  /** Applies the option of a start or a stop, which may be the {@code end} of the log. */
  private void position(String name, Runnable end, LongConsumer offset, Consumer<Instant> time) {
    String given = options.getOrDefault(name, "earliest");
    if (given.equals("new") || given.equals("latest")) {
      end.run();
    } else if (given.startsWith("time:")) {
      time.accept(Instant.ofEpochSecond(0, Long.parseLong(given.substring("time:".length()))));
    } else if (!given.equals("earliest")) {
      offset.accept(Long.parseLong(given));
    }
  }

  private final class PrintingHooks implements Hooks {
    @Override
    public void published(
        String stream, int messages, long bytes, Duration duration, LiftbridgeException error) {
      say("hook published", messages, error == null ? "ok" : "error");
    }

    @Override
    public void handled(
        String stream, int partition, int messages, Duration duration, Throwable error) {
      say("hook handled", messages, error == null ? "ok" : "error");
    }

    @Override
    public void retrying(String what, LiftbridgeException error) {
      say("hook retry");
    }

    @Override
    public void inject(BiConsumer<String, String> headers) {
      headers.accept("traceparent", "00-" + trace.get());
    }

    @Override
    public AutoCloseable enter(StoredMessage message) {
      say("trace", Objects.requireNonNullElse(message.headerAsString("traceparent"), "-"));
      return null;
    }
  }

  private Client connect() throws IOException {
    String servers = options.getOrDefault("servers", "");
    var builder = servers.isEmpty() ? Client.builder() : Client.builder(servers);
    if (options.containsKey("ca")) {
      builder.tls(Path.of(options.get("ca")));
    }
    if (options.containsKey("cert")) {
      builder.clientCertificate(Path.of(options.get("cert")), Path.of(options.get("key")));
    }
    if (options.containsKey("tokenfile")) {
      builder.token(() -> Files.readString(Path.of(options.get("tokenfile"))));
    }
    if (flag("hooks")) {
      builder.hooks(new PrintingHooks());
    }
    return builder.build();
  }

  private void runUntilEndOfInput(Task task) {
    var input =
        new Thread(
            () -> {
              try (task) {
                input().forEach(words -> obey(task, words));
              }
            });
    input.setDaemon(true);
    input.start();
    task.done().join();
  }

  private void obey(Task task, String[] words) {
    if (words[0].equals("unblock")) {
      unblocked.countDown();
    } else if (task instanceof Member member && words[0].equals("pause")) {
      member.pause(options.get("stream"), Integer.parseInt(words[1]));
      say("paused", words[1]);
    } else if (task instanceof Member member && words[0].equals("resume")) {
      member.resume(options.get("stream"), Integer.parseInt(words[1]));
      say("resumed", words[1]);
    }
  }

  private void produce(Client client, String stream) throws InterruptedException {
    var builder = client.producer(stream).compression(flag("compression")).spread(flag("spread"));
    ifGiven("buffer", builder::bufferBytes);
    ifGiven("timeout_ms", millis -> builder.deliveryTimeout(Duration.ofMillis(millis)));
    try (Producer producer = builder.start()) {
      for (String[] words : input()) {
        String value = words[1];
        String padding = words.length > 2 ? " " + "x".repeat(Integer.parseInt(words[2])) : "";
        var message = Message.of(words[0].equals("-") ? null : words[0], value + padding);
        if (options.containsKey("job_delay_ms")) {
          message = message.withDelay(Duration.ofMillis(number("job_delay_ms", 0)));
        }
        trace.set(value);
        producer
            .send(message.withHeader("value", value))
            .whenComplete(
                (ack, error) -> {
                  if (error == null) {
                    say("acked", value, ack.partition(), ack.offset());
                  } else {
                    say("failed", value, describe(error));
                  }
                });
      }
    }
  }

  private static String word(StoredMessage message) {
    return message.valueAsString().split(" ", 2)[0];
  }

  private void print(StoredMessage message) {
    if (flag("streams")) {
      say("from", message.stream(), message.partition(), message.offset(), word(message));
    } else {
      String key = message.keyAsString().isEmpty() ? "-" : message.keyAsString();
      String header = Objects.requireNonNullElse(message.headerAsString("value"), "-");
      say("got", message.partition(), message.offset(), key, word(message), header);
    }
  }

  private void delay() throws InterruptedException {
    int millis = number("delay_ms", 0);
    if (millis > 0) {
      Thread.sleep(millis);
    }
  }

  private Task subscribe(Client client, String stream) throws InterruptedException {
    var builder =
        "all".equals(options.get("partition"))
            ? client.subscription(stream)
            : client.subscription(stream, number("partition", 0));
    position("start", builder::newOnly, builder::fromOffset, builder::fromTime);
    position("stop", builder::untilLatest, builder::untilOffset, builder::untilTime);
    return builder.start(
        message -> {
          delay();
          print(message);
        });
  }

  private Task consume(Client client, String stream) {
    var builder =
        client
            .member(options.get("group"), stream)
            .consumerId(options.getOrDefault("id", ""))
            .onAssigned((name, partition) -> say("assigned", name, partition))
            .onRevoked((name, partition) -> say("revoked", name, partition))
            .onLost((name, partition) -> say("lost", name, partition));
    position("start", builder::newOnly, builder::fromOffset, builder::fromTime);
    ifGiven("concurrency", count -> builder.concurrency((int) count));
    ifGiven("from", offset -> builder.positions((name, partition) -> offset));
    return builder.startWithMember(this::handle);
  }

  private void handle(List<StoredMessage> messages, Member member) throws Exception {
    for (StoredMessage message : messages) {
      if (message.partition() == number("block", -1) && unblocked.getCount() > 0) {
        say("blocked", message.partition());
        unblocked.await();
      }
      delay();
      if (word(message).equals(options.get("fail"))) {
        throw new IOException("the handler fails at " + word(message));
      }
      print(message);
      if (flag("commit_each")) {
        try {
          member.commit(message);
          say("committed", message.partition(), message.offset());
        } catch (LiftbridgeException error) {
          say("uncommitted", message.partition(), message.offset());
        }
      }
    }
  }

  private Task work(Client client, String stream) {
    var failed = new AtomicBoolean();
    var builder = client.worker(options.get("group"), stream).ordered(flag("ordered"));
    ifGiven("concurrency", count -> builder.concurrency((int) count));
    ifGiven("max_deliveries", count -> builder.maxDeliveries((int) count));
    ifGiven("retry_delay_ms", millis -> builder.retryDelay(Duration.ofMillis(millis)));
    return builder.start(
        job -> {
          String value = word(job.message());
          delay();
          if (value.equals(options.get("reject"))) {
            say("raised", value);
            throw new RejectException("the handler rejects " + value);
          }
          if (value.equals(options.get("fail_always"))
              || (value.equals(options.get("fail")) && !failed.getAndSet(true))) {
            say("raised", value);
            throw new IOException("the handler fails at " + value);
          }
          say("did", job.message().partition(), job.message().offset(), value);
        });
  }

  private void keyed(Client client, String stream) throws InterruptedException {
    for (String[] words : input()) {
      try {
        say(answer(client.key(stream, words[1]), words));
      } catch (ConflictException conflict) {
        say("conflict", conflict.newestOffset());
      } catch (LiftbridgeException error) {
        say("failed -", describe(error));
      }
    }
  }

  private static String answer(StreamKey key, String[] words) throws InterruptedException {
    if (words[0].equals("latest")) {
      return "latest " + key.latest().map(each -> each.offset() + " " + word(each)).orElse("none");
    } else if (words[0].equals("history")) {
      var values = key.history().messages().stream().map(each -> " " + word(each));
      return "history" + values.collect(Collectors.joining());
    }
    List<Message> messages = Stream.of(words).skip(3).map(Message::of).toList();
    Ack ack =
        switch (words[2]) {
          case "any" -> key.append(messages);
          case "none" -> key.append(StreamKey.NO_MESSAGE, messages);
          default -> key.append(Long.parseLong(words[2]), messages);
        };
    return "appended " + ack.offset();
  }

  private void create(Client client, String stream) throws InterruptedException {
    var settings = new StreamSettings();
    ifGiven("partitions", count -> settings.partitions((int) count));
    ifGiven("retention_ms", millis -> settings.retentionMaxAge(Duration.ofMillis(millis)));
    ifGiven("retention_bytes", settings::retentionMaxBytes);
    ifGiven("compact", value -> settings.compactEnabled(value == 1));
    client.ensureStream(stream, settings);
  }

  private static void printDefaults() {
    say("default address", Environment.DEFAULT_ADDRESS);
    say("default delivery_timeout_ms", Producer.DEFAULT_DELIVERY_TIMEOUT.toMillis());
    say("default append_timeout_ms", Client.UNARY_TIMEOUT_MS);
    say("default buffer_bytes", Producer.DEFAULT_BUFFER_BYTES);
    say("default compression", Producer.DEFAULT_COMPRESSION ? 1 : 0);
    say("default spread", Producer.DEFAULT_SPREAD ? 1 : 0);
    say("default subscription_start", Subscription.DEFAULT_START.name().toLowerCase(Locale.ROOT));
    say("default group_start", Member.DEFAULT_START.name().toLowerCase(Locale.ROOT));
    say("default member_timeout_ms", Member.DEFAULT_TIMEOUT_MS);
    say("default member_concurrency", Member.DEFAULT_CONCURRENCY);
    say("default worker_concurrency", Worker.DEFAULT_CONCURRENCY);
  }

  private static void runTestServer() throws IOException, InterruptedException {
    try (var server = TestServer.start()) {
      say("server", server.address());
      System.in.readAllBytes();
    }
  }
}
