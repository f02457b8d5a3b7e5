import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.propagation.TextMapGetter;
import io.opentelemetry.context.propagation.TextMapPropagator;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;
import liftbridge.Ack;
import liftbridge.Client;
import liftbridge.ConflictException;
import liftbridge.Hooks;
import liftbridge.Member;
import liftbridge.Message;
import liftbridge.Producer;
import liftbridge.StoredMessage;
import liftbridge.StreamKey;
import liftbridge.StreamSettings;
import liftbridge.Subscription;
import liftbridge.Worker;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.FetchCursorRequest;
import liftbridge.proto.SetCursorRequest;

/**
 * The examples of docs/guides. docs/generate.py copies the lines between "example" and "end" into the pages.
 *
 * <p>The named examples run at the same time. Members and workers run until the program is interrupted.
 *
 * <pre>
 * mvn -q -f ../../sdk/java install -Dmaven.test.skip && mvn -q compile
 * java -cp 'target/classes:target/dependency/*' Guides ADDRESS EXAMPLE...
 * </pre>
 */
public record Guides(String address, Client client) {
  public static void main(String[] args) {
    if (args.length < 2) {
      System.err.println("usage: Guides ADDRESS EXAMPLE...");
      System.exit(1);
    }
    var guides = new Guides(args[0], Client.connect(args[0]));
    Runtime.getRuntime().addShutdownHook(new Thread(guides.client()::close));
    for (String name : List.of(args).subList(1, args.length)) {
      new Thread(() -> {
        try {
          guides.run(name);
        } catch (Exception error) {
          error.printStackTrace();
          System.exit(1);
        }
      }).start();
    }
  }

  private void run(String name) throws Exception {
    switch (name) {
      case "publish" -> publish();
      case "message-id" -> messageId();
      case "enrich" -> enrich();
      case "subscribe" -> subscribe();
      case "cursor" -> cursor();
      case "group" -> group();
      case "commit" -> commit();
      case "pause" -> pause();
      case "sink" -> sink(new Database());
      case "pattern" -> pattern();
      case "append" -> append();
      case "snapshot" -> snapshot();
      case "total" -> total();
      case "lock" -> lock();
      case "work" -> work();
      case "enqueue" -> enqueue();
      case "ordered" -> ordered();
      case "trace" -> trace();
      default -> throw new IllegalArgumentException("there is no example " + name);
    }
  }

  private void publish() throws Exception {
    // example: publish
    client.ensureStream("purchases", 3);
    try (Producer producer = client.producer("purchases").spread(true).start()) {
      CompletableFuture<Ack> ack = producer.send(Message.of("customer 7", "one")); // only this reports a failure
      producer.enqueue(Message.of("two")); // close throws its failure
      System.out.println("stored in partition " + ack.get().partition());
    } // waits for all acks
    // end
  }

  private void messageId() throws Exception {
    // example: message-id
    try (Producer producer = client.producer("receipts").start()) {
      Message receipt = Message.of("paid").withHeader("Nats-Msg-Id", "receipt 7");
      for (int attempt = 0; attempt < 2; attempt++) {
        System.out.println("receipt at offset " + producer.send(receipt).get().offset()); // the same both times
      }
    }
    // end
  }

  private void enrich() throws Exception {
    // example: enrich
    client.ensureStream("views", new StreamSettings().dedupWindow(Duration.ofHours(1)));
    Producer views = client.producer("views").start();
    Member member = client.member("enrich", "clicks").start(clicks -> {
      for (StoredMessage click : clicks) {
        String origin = "enrich/" + click.partition() + "/" + click.offset() + "/" + click.timestamp();
        String value = click.valueAsString().toUpperCase(Locale.ROOT);
        views.enqueue(Message.of(click.keyAsString(), value).withHeader("Nats-Msg-Id", origin));
      }
      views.flush(); // the batch is committed only if all are acked
    });
    member.done().get();
    // end
  }

  private void subscribe() throws Exception {
    // example: subscribe
    Subscription readings = client.subscription("readings")
        .fromTime(Instant.now().minus(Duration.ofHours(1))) // or newOnly, fromOffset
        .untilLatest() // or untilOffset, untilTime
        .start(reading -> System.out.println("reading " + reading.valueAsString()));
    readings.done().get();
    // end
  }

  private void cursor() throws Exception {
    // example: cursor
    var api = APIGrpc.newBlockingV2Stub(client.channel()); // its calls are not retried
    var cursor = FetchCursorRequest.newBuilder().setStream("alarms").setCursorId("pager").build();
    long stored = api.withDeadlineAfter(30, TimeUnit.SECONDS).fetchCursor(cursor).getOffset();
    Subscription alarms = client.subscription("alarms", 0).fromOffset(stored + 1).start(alarm -> {
      System.out.println("alarm " + alarm.valueAsString());
      var handled = SetCursorRequest.newBuilder().setStream("alarms").setCursorId("pager").setOffset(alarm.offset());
      api.withDeadlineAfter(30, TimeUnit.SECONDS).setCursor(handled.build());
    });
    alarms.done().get();
    // end
  }

  private void group() throws Exception {
    // example: group
    Member member = client.member("workers", "tasks")
        .concurrency(4) // batches of different partitions
        .onAssigned((stream, partition) -> System.out.println("assigned " + stream + " " + partition))
        .start(tasks -> {
          tasks.forEach(task -> System.out.println("task " + task.valueAsString()));
        }); // returning commits the batch
    member.done().get(); // until the member or the client is closed
    // end
  }

  private void commit() throws Exception {
    // example: commit
    client.member("printer", "letters").startWithMember((letters, member) -> {
      for (StoredMessage letter : letters) {
        System.out.println("printed " + letter.valueAsString());
        member.commit(letter);
      }
    }).done().get();
    // end
  }

  private void pause() throws Exception {
    // example: pause
    client.member("crawler", "links").startWithMember((links, member) -> {
      links.forEach(link -> System.out.println("fetched " + link.valueAsString()));
      int partition = links.get(0).partition();
      member.pause("links", partition);
      CompletableFuture.delayedExecutor(1, TimeUnit.SECONDS).execute(() -> member.resume("links", partition));
    }).done().get();
    // end
  }

  /** Stands for a database that already has the first message of each partition. */
  private static final class Database {
    long nextOffset(int partition) {
      return 1;
    }

    void store(List<StoredMessage> messages) {
      messages.forEach(message -> System.out.println("inserted " + message.valueAsString()));
    }
  }

  private void sink(Database db) throws Exception {
    // example: sink
    Member member = client.member("sink", "clicks")
        .positions((stream, partition) -> db.nextOffset(partition))
        .start(clicks -> db.store(clicks)); // one transaction, like `store` in Python
    member.done().get();
    // end
  }

  private void pattern() throws Exception {
    // example: pattern
    Member member = client.member("audit", "orders.*").start(orders -> {
      orders.forEach(order -> System.out.println(order.stream() + " has " + order.valueAsString()));
    });
    member.done().get();
    // end
  }

  private void append() throws Exception {
    // example: append
    client.ensureStream("orders", new StreamSettings().partitions(8).keyed(true));
    StreamKey order = client.key("orders", "order 7");
    order.append(StreamKey.NO_MESSAGE, List.of(Message.of("placed"), Message.of("paid"))); // only if the order is new
    while (true) {
      List<StoredMessage> events = order.history().messages(); // oldest first
      StoredMessage newest = events.get(events.size() - 1);
      if (!newest.valueAsString().equals("paid")) {
        break;
      }
      try {
        order.append(newest.offset(), List.of(Message.of("shipped")));
        break;
      } catch (ConflictException conflict) {
        continue; // another writer was faster, so decide again
      }
    }
    // end
  }

  private void snapshot() throws Exception {
    // example: snapshot
    StreamKey snapshots = client.key("balances", "ann");
    String snapshot = snapshots.latest().map(StoredMessage::valueAsString).orElse("[0, 0]");
    String[] fields = snapshot.substring(1, snapshot.length() - 1).split(", *");
    long balance = Long.parseLong(fields[0]);
    long start = Long.parseLong(fields[1]);
    StreamKey.History events;
    do {
      events = client.key("accounts", "ann").history(start, 1000);
      if (events.truncated()) {
        throw new IllegalStateException("events since the snapshot were removed");
      }
      for (StoredMessage event : events.messages()) {
        balance += Long.parseLong(event.valueAsString());
        start = event.offset() + 1;
      }
    } while (!events.messages().isEmpty());
    snapshots.append(List.of(Message.of("[" + balance + ", " + start + "]")));
    // end
  }

  private void total() throws Exception {
    // example: total
    // The value is the total, and a header for each partition has the last offset that is counted.
    Member member = client.member("totals", "payments").start(payments -> {
      for (StoredMessage payment : payments) {
        StreamKey account = client.key("totals", payment.key());
        String partition = "counted-" + payment.partition();
        while (true) {
          Optional<StoredMessage> newest = account.latest();
          if (payment.offset() <= Long.parseLong(newest.map(it -> it.headerAsString(partition)).orElse("-1"))) {
            break; // the total includes this payment already
          }
          long total = Long.parseLong(newest.map(StoredMessage::valueAsString).orElse("0"));
          Message state = Message.of(Long.toString(total + Long.parseLong(payment.valueAsString())));
          for (var counted : newest.map(StoredMessage::headers).orElse(Map.of()).entrySet()) {
            state = state.withHeader(counted.getKey(), counted.getValue());
          }
          state = state.withHeader(partition, Long.toString(payment.offset()));
          try {
            account.append(newest.map(StoredMessage::offset).orElse(StreamKey.NO_MESSAGE), List.of(state));
            break;
          } catch (ConflictException conflict) {
            continue; // another copy was faster, so read again
          }
        }
      }
    });
    member.done().get();
    // end
  }

  private void lock() throws Exception {
    // example: lock
    client.ensureStream("locks", new StreamSettings().keyed(true).compactEnabled(true).compactTombstones(true));
    StreamKey lock = client.key("locks", "report");
    List<Message> lease = List.of(Message.of("worker 1").withHeader("Nats-TTL", "30s"));
    Ack held = lock.append(StreamKey.NO_MESSAGE, lease); // or ConflictException
    held = lock.append(held.offset(), lease); // renew
    lock.append(held.offset(), List.of(Message.of(""))); // release
    // end
  }

  private void work() throws Exception {
    // example: work
    Worker worker = client.worker("senders", "emails").concurrency(10).maxDeliveries(2).start(job -> {
      String address = job.message().valueAsString();
      if (!address.contains("@")) {
        throw new IllegalArgumentException(address + " is no address");
      }
      System.out.println("sent to " + address);
    });
    worker.done().get(); // until the worker or the client is closed
    // end
  }

  private void enqueue() throws Exception {
    // example: enqueue
    try (Producer emails = client.producer("emails").start()) {
      emails.enqueue(Message.of("ann@example.org"));
      emails.enqueue(Message.of("bob@example.org").withDelay(Duration.ofSeconds(2)));
      emails.enqueue(Message.of("nobody"));
    }
    // end
  }

  private void ordered() throws Exception {
    // example: ordered
    Worker worker = client.worker("billing", "bills").concurrency(50).ordered(true).start(job -> {
      String action = job.message().keyAsString() + " " + job.message().valueAsString();
      if (action.equals("ann charge") && job.delivery() == 1) {
        throw new IllegalStateException("the bank is down");
      }
      System.out.println(action);
    });
    worker.done().get();
    // end
  }

  /** Continues the trace of each job of "checkouts" in a message of "invoices". */
  private void trace() throws Exception {
    // example: trace
    TextMapPropagator propagator = W3CTraceContextPropagator.getInstance();
    TextMapGetter<StoredMessage> getter = new TextMapGetter<>() {
      public Iterable<String> keys(StoredMessage message) { return message.headers().keySet(); }
      public String get(StoredMessage message, String name) { return message.headerAsString(name); }
    };
    Hooks hooks = new Hooks() {
      public void inject(BiConsumer<String, String> headers) {
        propagator.inject(Context.current(), headers, BiConsumer::accept);
      }
      public AutoCloseable enter(StoredMessage message) {
        return propagator.extract(Context.root(), message, getter).makeCurrent();
      }
    };
    Client client = Client.builder(address).hooks(hooks).build();
    // end
    Producer invoices = client.producer("invoices").start();
    client.worker("invoicing", "checkouts").start(job -> invoices.send(Message.of(job.message().value())).get())
        .done().get();
  }
}
