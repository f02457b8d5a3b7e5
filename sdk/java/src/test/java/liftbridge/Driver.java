package liftbridge;

import com.google.protobuf.ByteString;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.CompletionException;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Lets tests/system/sdk use the library's public API. Its arguments are {@code MODE key=value ...}.
 */
public final class Driver {
  private final Map<String, String> options = new HashMap<>();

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
        case "subscribe" -> runUntilEndOfInput(driver.subscribe(client, stream));
        case "consume" -> runUntilEndOfInput(driver.consume(client, stream));
        case "work" -> runUntilEndOfInput(driver.work(client, stream));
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

  private int number(String name, int fallback) {
    return options.containsKey(name) ? Integer.parseInt(options.get(name)) : fallback;
  }

  private Client connect() throws IOException {
    var builder = Client.builder(options.get("servers").split(","));
    if (options.containsKey("ca")) {
      builder.tls(Path.of(options.get("ca")));
    }
    if (options.containsKey("cert")) {
      builder.clientCertificate(Path.of(options.get("cert")), Path.of(options.get("key")));
    }
    if (options.containsKey("tokenfile")) {
      builder.token(() -> Files.readString(Path.of(options.get("tokenfile"))));
    }
    return builder.build();
  }

  private static void runUntilEndOfInput(Task task) {
    var input =
        new Thread(
            () -> {
              try {
                System.in.transferTo(OutputStream.nullOutputStream());
              } catch (IOException error) {
                throw new UncheckedIOException(error);
              } finally {
                task.close();
              }
            });
    input.setDaemon(true);
    input.start();
    task.done().join();
  }

  private void produce(Client client, String stream) throws IOException, InterruptedException {
    var builder = client.producer(stream).compression(number("compression", 0) == 1);
    if (options.containsKey("buffer")) {
      builder.bufferBytes(number("buffer", 0));
    }
    if (options.containsKey("timeout_ms")) {
      builder.deliveryTimeout(Duration.ofMillis(number("timeout_ms", 0)));
    }
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    try (Producer producer = builder.start()) {
      for (String line; (line = input.readLine()) != null; ) {
        String[] words = line.split(" ");
        String value = words[1];
        String padding = words.length > 2 ? " " + "x".repeat(Integer.parseInt(words[2])) : "";
        producer
            .send(Message.of(words[0], value + padding).withHeader("value", value))
            .whenComplete(
                (ack, error) ->
                    System.out.println(
                        error == null
                            ? "acked " + value + " " + ack.partition() + " " + ack.offset()
                            : "failed " + value + " " + describe(error)));
      }
    }
  }

  private static String word(StoredMessage message) {
    return message.value().toStringUtf8().split(" ", 2)[0];
  }

  private static void print(StoredMessage message) {
    String header =
        message.headers().getOrDefault("value", ByteString.copyFromUtf8("-")).toStringUtf8();
    System.out.println(
        "got "
            + message.partition()
            + " "
            + message.offset()
            + " "
            + message.key().toStringUtf8()
            + " "
            + word(message)
            + " "
            + header);
  }

  private void delay() throws InterruptedException {
    int millis = number("delay_ms", 0);
    if (millis > 0) {
      Thread.sleep(millis);
    }
  }

  private Task subscribe(Client client, String stream) throws InterruptedException {
    var builder = client.subscription(stream, number("partition", 0));
    String start = options.getOrDefault("start", "earliest");
    if (start.equals("new")) {
      builder.newOnly();
    } else if (!start.equals("earliest")) {
      builder.fromOffset(Long.parseLong(start));
    }
    return builder.start(Driver::print);
  }

  private Task consume(Client client, String stream) {
    var builder =
        client.member(options.get("group"), stream).consumerId(options.getOrDefault("id", ""));
    if (options.containsKey("from")) {
      builder.positions((name, partition) -> number("from", 0));
    }
    return builder.start(
        messages -> {
          for (StoredMessage message : messages) {
            delay();
            if (word(message).equals(options.get("fail"))) {
              throw new IOException("the handler fails at " + word(message));
            }
            print(message);
          }
        });
  }

  private Task work(Client client, String stream) {
    var failed = new AtomicBoolean();
    return client
        .worker(options.get("group"), stream)
        .concurrency(number("concurrency", 1))
        .start(
            job -> {
              String value = word(job.message());
              delay();
              if (value.equals(options.get("reject"))) {
                System.out.println("raised " + value);
                throw new RejectException("the handler rejects " + value);
              }
              if (value.equals(options.get("fail")) && !failed.getAndSet(true)) {
                System.out.println("raised " + value);
                throw new IOException("the handler fails at " + value);
              }
              System.out.println(
                  "did " + job.message().partition() + " " + job.message().offset() + " " + value);
            });
  }
}
