import java.util.Scanner;
import liftbridge.Client;
import liftbridge.Message;
import liftbridge.Producer;
import liftbridge.StoredMessage;
import liftbridge.Task;

/**
 * Publishes each line of standard input, "CUSTOMER REGION ITEM", as an order. Meanwhile it reads the orders of the
 * region "eu", bills all orders as a member of a group, and ships them as a worker of a queue. It runs until it is
 * interrupted.
 *
 * <pre>
 * mvn -q -f ../../sdk/java install -Dmaven.test.skip && mvn -q compile
 * java -cp 'target/classes:target/dependency/*' Orders ADDRESS STREAM
 * </pre>
 */
public final class Orders {
  private static final int PARTITIONS = 3;

  public static void main(String[] args) throws InterruptedException {
    if (args.length != 2) {
      System.err.println("usage: Orders ADDRESS STREAM");
      System.exit(1);
    }
    String stream = args[1];
    Client client = Client.connect(args[0]);
    Runtime.getRuntime().addShutdownHook(new Thread(client::close)); // flushes, commits and leaves the group
    client.ensureStream(stream, PARTITIONS);

    exitIfItFails(client.subscription(stream).start(order -> {
      if ("eu".equals(order.headerAsString("region"))) {
        print("read", order);
      }
    }));
    exitIfItFails(client.member(stream + "-billing", stream).start(all -> all.forEach(order -> print("billed", order))));
    exitIfItFails(client.worker("shipping", stream).start(job -> print("shipped", job.message())));

    Producer producer = client.producer(stream).start();
    for (var input = new Scanner(System.in); input.hasNextLine(); ) {
      String[] words = input.nextLine().split(" ", 3);
      if (words.length < 3) {
        System.err.println("write CUSTOMER REGION ITEM");
        continue;
      }
      producer.send(Message.of(words[0], words[2]).withHeader("region", words[1]))
          .thenAccept(ack -> System.out.println("published " + words[2] + " to partition " + ack.partition()))
          .exceptionallyAsync(Orders::exit);
    }
    producer.done().join();
  }

  private static void print(String step, StoredMessage order) {
    System.out.println(step + " " + order.valueAsString());
  }

  private static void exitIfItFails(Task task) {
    task.done().exceptionallyAsync(Orders::exit); // in another thread, because the shutdown hook waits for the task's
  }

  private static Void exit(Throwable error) {
    System.err.println(error.getMessage());
    System.exit(1);
    return null;
  }
}
