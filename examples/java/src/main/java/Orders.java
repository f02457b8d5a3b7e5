import com.google.protobuf.ByteString;
import io.grpc.Channel;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.StatusException;
import io.liftbridge.proto.APIGrpc;
import io.liftbridge.proto.Api.BatchMessage;
import io.liftbridge.proto.Api.ConsumeOpen;
import io.liftbridge.proto.Api.ConsumeResponse;
import io.liftbridge.proto.Api.CreateStreamRequest;
import io.liftbridge.proto.Api.NullableInt32;
import io.liftbridge.proto.Api.PublishBatchResponse;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.TimeUnit;
import liftbridge.Member;
import liftbridge.Producer;
import liftbridge.Retry;

/**
 * Publishes each line of standard input, "CUSTOMER REGION ITEM", as an order. Meanwhile it bills all orders as a member
 * of a group. It runs until it is interrupted.
 *
 * <pre>mvn -q compile && java -cp 'target/classes:target/dependency/*' Orders ADDRESS STREAM</pre>
 */
public final class Orders {
  private static final int PARTITIONS = 3;

  public static void main(String[] args) throws Exception {
    if (args.length != 2) {
      fail("usage: Orders ADDRESS STREAM");
    }
    Channel channel = Grpc.newChannelBuilder(args[0], InsecureChannelCredentials.create()).build();
    String stream = args[1];
    create(channel, stream);
    var publisher = new Thread(() -> publish(channel, stream));
    publisher.setDaemon(true); // so that the program ends if the member fails
    publisher.start();
    var billing = ConsumeOpen.newBuilder().setGroupId(stream + "-billing").addStreams(stream).build();
    new Member(APIGrpc.newStub(channel), billing, Orders::bill).run();
  }

  private static void create(Channel channel, String stream) throws StatusException, InterruptedException {
    var request = CreateStreamRequest.newBuilder()
        .setName(stream).setSubject(stream).setPartitions(PARTITIONS)
        .setReplicationFactor(-1).setMinIsr(NullableInt32.newBuilder().setValue(2))
        .build();
    try {
      Retry.run(() -> APIGrpc.newBlockingV2Stub(channel).withDeadlineAfter(5, TimeUnit.SECONDS).createStream(request));
    } catch (StatusException error) {
      if (!Retry.reason(error).equals("ALREADY_EXISTS")) {
        throw error;
      }
    }
  }

  private static void publish(Channel channel, String stream) {
    try (var producer = new Producer(APIGrpc.newStub(channel), stream); var input = new Scanner(System.in)) {
      while (input.hasNextLine()) {
        String[] words = input.nextLine().split(" ", 3);
        if (words.length < 3) {
          System.err.println("write CUSTOMER REGION ITEM");
          continue;
        }
        var order = BatchMessage.newBuilder()
            .setKey(ByteString.copyFromUtf8(words[0]))
            .putHeaders("region", ByteString.copyFromUtf8(words[1]))
            .setValue(ByteString.copyFromUtf8(words[2]))
            .build();
        producer.send(List.of(order)).whenComplete((response, error) -> report(words[2], response, error));
      }
    } catch (Exception error) {
      fail(error.getMessage());
    }
  }

  private static void report(String item, PublishBatchResponse response, Throwable error) {
    if (error != null) {
      fail(item + " got no response: " + error.getMessage());
    } else if (response.hasError() || response.getRefusalsCount() > 0) {
      fail(item + " was refused: " + response);
    } else {
      System.out.println("published " + item + " to partition " + response.getPartitions(0));
    }
  }

  private static void bill(ConsumeResponse batch) {
    for (var order : batch.getRecordsList()) {
      System.out.println("billed " + order.getValue().toStringUtf8());
    }
  }

  private static void fail(String message) {
    System.err.println(message);
    System.exit(1);
  }
}
