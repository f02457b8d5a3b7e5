import com.sun.management.OperatingSystemMXBean;
import java.lang.management.ManagementFactory;
import java.time.Duration;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import liftbridge.Client;
import liftbridge.Message;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Our Java library beside kafka-clients. The callers are threads. ../languages.py describes the
 * requests and responses.
 */
public final class Load {
  private static final int CALLERS = 64;
  /** So many messages open a producer's connections before the clock starts. */
  private static final int OPENING = 100;

  interface Send {
    void message(int number) throws Exception;
  }

  interface Actions {
    void pipelined(Turn turn) throws Exception;

    void callers(Turn turn) throws Exception;

    void group(Turn turn) throws Exception;

    void worker(Turn turn) throws Exception;
  }

  /** The messages of one request, and the clock that times them. */
  static final class Turn {
    final String stream;
    final String group;
    final int size;
    final CompletableFuture<String> response = new CompletableFuture<>();
    private final int count;
    private final byte[][] keys = new byte[10_007][];
    private final byte[][] values;
    private int done;
    private int untimed;
    private long startNanos;
    private long startCpuNanos;

    Turn(String stream, int count, int size, String group) {
      this.stream = stream;
      this.count = count;
      this.size = size;
      this.group = group;
      values = new byte[1000][size];
      var random = new Random();
      for (byte[] value : values) {
        random.nextBytes(value);
      }
      for (int number = 0; number < keys.length; number++) {
        keys[number] = ("key" + number).getBytes();
      }
    }

    byte[] key(int number) {
      return keys[number % keys.length];
    }

    byte[] value(int number) {
      return values[number % values.length];
    }

    private static long cpuNanos() {
      return ManagementFactory.getPlatformMXBean(OperatingSystemMXBean.class).getProcessCpuTime();
    }

    /** Counts messages. The first ones only start the clock, and the last ones stop it. */
    void add(int more) {
      if (done == 0 && more > 0) {
        untimed = more;
        startCpuNanos = cpuNanos();
        startNanos = System.nanoTime();
      }
      done += more;
      if (done >= count) {
        double seconds = (System.nanoTime() - startNanos) / 1e9;
        response.complete(
            done + " " + untimed + " " + seconds + " " + (cpuNanos() - startCpuNanos) / 1e9);
      }
    }

    int whole(byte[] value) {
      return value.length == size ? 1 : 0;
    }

    void pipeline(Send send, Callable<?> flush) throws Exception {
      for (int end : new int[] {OPENING, count}) {
        for (int number = done; number < end; number++) {
          send.message(number);
        }
        flush.call();
        add(end - done);
      }
    }

    void call(Send sendAndWait) throws Exception {
      var threads = Executors.newFixedThreadPool(CALLERS);
      for (int end : new int[] {OPENING, count}) {
        var next = new AtomicInteger(done);
        Callable<Void> caller =
            () -> {
              for (int number; (number = next.getAndIncrement()) < end; ) {
                sendAndWait.message(number);
              }
              return null;
            };
        for (var each : threads.invokeAll(Collections.nCopies(CALLERS, caller))) {
          each.get();
        }
        add(end - done);
      }
      threads.shutdown();
    }
  }

  record Liftbridge(Client client) implements Actions {
    public void pipelined(Turn turn) throws Exception {
      try (var producer = client.producer(turn.stream).start()) {
        turn.pipeline(
            number -> producer.enqueue(Message.of(turn.key(number), turn.value(number))),
            () -> {
              producer.flush();
              return null;
            });
      }
    }

    public void callers(Turn turn) throws Exception {
      try (var producer = client.producer(turn.stream).start()) {
        turn.call(number -> producer.send(Message.of(turn.key(number), turn.value(number))).get());
      }
    }

    public void group(Turn turn) throws Exception {
      var builder = client.member(turn.group, turn.stream);
      try (var member =
          builder.start(
              messages -> {
                int whole = 0;
                for (var message : messages) {
                  whole += turn.whole(message.value());
                }
                turn.add(whole);
              })) {
        CompletableFuture.anyOf(turn.response, member.done()).get();
      }
    }

    public void worker(Turn turn) throws Exception {
      var builder = client.worker(turn.group, turn.stream);
      try (var worker = builder.start(job -> turn.add(turn.whole(job.message().value())))) {
        CompletableFuture.anyOf(turn.response, worker.done()).get();
      }
    }
  }

  record Kafka(String address) implements Actions {
    private Map<String, Object> config(Map<String, Object> own) {
      var config = new HashMap<>(own);
      config.put("bootstrap.servers", address);
      return config;
    }

    private KafkaProducer<byte[], byte[]> producer(Map<String, Object> own) {
      return new KafkaProducer<>(config(own), new ByteArraySerializer(), new ByteArraySerializer());
    }

    private static ProducerRecord<byte[], byte[]> record(Turn turn, int number) {
      return new ProducerRecord<>(turn.stream, turn.key(number), turn.value(number));
    }

    private static void check(Object metadata, Exception error) {
      if (error != null) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
      }
    }

    public void pipelined(Turn turn) throws Exception {
      try (var producer = producer(Map.of("batch.size", 256 << 10))) {
        turn.pipeline(
            number -> producer.send(record(turn, number), Kafka::check),
            () -> {
              producer.flush();
              return null;
            });
      }
    }

    public void callers(Turn turn) throws Exception {
      try (var producer = producer(Map.of("linger.ms", 0))) {
        turn.call(number -> producer.send(record(turn, number)).get());
      }
    }

    public void group(Turn turn) {
      var config =
          config(
              Map.of(
                  "group.id", turn.group, "auto.offset.reset", "earliest", "fetch.max.wait.ms", 100));
      var bytes = new ByteArrayDeserializer();
      try (var consumer = new KafkaConsumer<>(config, bytes, bytes)) {
        consumer.subscribe(List.of(turn.stream));
        while (!turn.response.isDone()) {
          int whole = 0;
          for (var record : consumer.poll(Duration.ofMillis(100))) {
            whole += turn.whole(record.value());
          }
          turn.add(whole);
        }
      }
    }

    public void worker(Turn turn) {
      var config = config(Map.of("group.id", turn.group, "share.acknowledgement.mode", "explicit"));
      var bytes = new ByteArrayDeserializer();
      try (var consumer = new KafkaShareConsumer<>(config, bytes, bytes)) {
        consumer.subscribe(List.of(turn.stream));
        while (!turn.response.isDone()) {
          for (var job : consumer.poll(Duration.ofMillis(100))) {
            turn.add(turn.whole(job.value()));
            consumer.acknowledge(job);
          }
        }
      }
    }
  }

  public static void main(String[] args) throws Exception {
    Actions load =
        args[0].equals("kafka") ? new Kafka(args[1]) : new Liftbridge(Client.connect(args[1]));
    for (var input = new Scanner(System.in); input.hasNext(); ) {
      String action = input.next();
      var turn = new Turn(input.next(), input.nextInt(), input.nextInt(), input.next());
      Actions.class.getMethod(action, Turn.class).invoke(load, turn);
      System.out.println(turn.response.getNow(""));
    }
  }
}
