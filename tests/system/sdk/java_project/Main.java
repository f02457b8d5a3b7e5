import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CyclicBarrier;
import java.util.logging.Logger;
import liftbridge.Client;
import liftbridge.Message;
import liftbridge.Producer;
import liftbridge.Subscription;
import liftbridge.Task;

/** Uses the library's jar with the settings of the environment. A step that fails throws, or never ends. */
public final class Main {
  private static final Logger LOG = Logger.getLogger("liftbridge");

  public static void main(String[] args) throws Exception {
    try (Client client = Client.connect()) {
      client.ensureStream("orders", 1);
      client.producer("orders").start().send(Message.of(null, "tea")).get();
      closeEachOther(client);
      hangUntilItIsReported(client);
      closeWithQueuedMessages(client);
    }
  }

  private static void closeEachOther(Client client) throws Exception {
    var both = new CompletableFuture<List<Task>>();
    var handling = new CyclicBarrier(2);
    Subscription.Handler closeBoth = message -> {
      handling.await();
      both.get().forEach(Task::close);
    };
    var builder = client.subscription("orders", 0);
    both.complete(List.of(builder.start(closeBoth), builder.start(closeBoth)));
    both.get().forEach(task -> task.done().join());
  }

  private static void hangUntilItIsReported(Client client) throws Exception {
    var warning = new CompletableFuture<String>();
    LOG.setFilter(entry -> !entry.getMessage().contains("offset 0") || warning.complete(entry.getMessage()));
    try (var member = client.member("billing", "orders").timeout(Duration.ofSeconds(1)).start(all -> warning.get())) {
      System.out.println(warning.get());
    }
  }

  private static void closeWithQueuedMessages(Client client) throws Exception {
    client.ensureStream("invoices", 1);
    Producer producer = client.producer("invoices").start();
    client.subscription("orders", 0).start(message -> {
      for (int count = 0; count < 1000; count++) {
        producer.enqueue(Message.of(message.key(), message.value()));
      }
      client.close();
    }).done().get();
  }
}
