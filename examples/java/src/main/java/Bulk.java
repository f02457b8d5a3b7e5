import com.google.protobuf.ByteString;
import io.grpc.Channel;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Metadata;
import io.grpc.stub.MetadataUtils;
import io.liftbridge.proto.APIGrpc;
import io.liftbridge.proto.Api.BatchMessage;
import io.liftbridge.proto.Api.CreateStreamRequest;
import io.liftbridge.proto.Api.NullableInt32;
import io.liftbridge.proto.Api.PublishBatchResponse;
import io.liftbridge.proto.Api.StartPosition;
import io.liftbridge.proto.Api.SubscribeRequest;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.concurrent.atomic.AtomicIntegerArray;
import liftbridge.Producer;

/**
 * Creates a stream, publishes the lines of standard input, "KEY VALUE", in batches, and reads them back in batches.
 * Both directions are compressed with gzip.
 *
 * <pre>mvn -q compile && seq -f 'ann %g' 100000 | java -cp 'target/classes:target/dependency/*' Bulk ADDRESS STREAM</pre>
 */
public final class Bulk {
  private static final int PARTITIONS = 3;
  private static final int BATCH_SIZE = 1000;
  private static final AtomicIntegerArray published = new AtomicIntegerArray(PARTITIONS);

  public static void main(String[] args) throws Exception {
    if (args.length != 2) {
      fail("usage: Bulk ADDRESS STREAM");
    }
    Channel channel = Grpc.newChannelBuilder(args[0], InsecureChannelCredentials.create()).build();
    String stream = args[1];
    APIGrpc.newBlockingV2Stub(channel).createStream(CreateStreamRequest.newBuilder()
        .setName(stream).setSubject(stream).setPartitions(PARTITIONS)
        .setReplicationFactor(-1).setMinIsr(NullableInt32.newBuilder().setValue(2))
        .build());
    publish(channel, stream);
    for (int partition = 0; partition < PARTITIONS; partition++) {
      read(channel, stream, partition);
    }
  }

  private static void publish(Channel channel, String stream) throws Exception {
    var input = new BufferedReader(new InputStreamReader(System.in)).lines().iterator();
    try (var producer = new Producer(APIGrpc.newStub(channel).withCompression("gzip"), stream)) {
      while (input.hasNext()) {
        var batch = new ArrayList<BatchMessage>();
        while (batch.size() < BATCH_SIZE && input.hasNext()) {
          String[] words = input.next().split(" ", 2);
          batch.add(BatchMessage.newBuilder()
              .setKey(ByteString.copyFromUtf8(words[0]))
              .setValue(ByteString.copyFromUtf8(words.length == 2 ? words[1] : ""))
              .build());
        }
        producer.send(batch).thenAccept(Bulk::report);
      }
    }
  }

  private static void report(PublishBatchResponse response) {
    if (response.hasError()) {
      fail("a batch was refused: " + response.getError().getMessage());
    } else if (response.getRefusalsCount() > 0) {
      fail("messages were refused: " + response.getRefusals(0).getError().getMessage());
    }
    response.getPartitionsList().forEach(published::incrementAndGet);
    System.out.println("published " + response.getOffsetsCount() + " messages");
  }

  private static void read(Channel channel, String stream, int partition) throws Exception {
    var compressed = new Metadata();
    compressed.put(Metadata.Key.of("liftbridge-compression", Metadata.ASCII_STRING_MARSHALLER), "gzip");
    var call = APIGrpc.newBlockingV2Stub(channel)
        .withInterceptors(MetadataUtils.newAttachHeadersInterceptor(compressed))
        .subscribeBatches(SubscribeRequest.newBuilder()
            .setStream(stream).setPartition(partition).setStartPosition(StartPosition.EARLIEST)
            .build());
    int received = 0;
    while (received < published.get(partition)) {
      received += call.read().getRecordsCount();
    }
    call.cancel("all messages were read", null);
    System.out.println("read " + received + " messages from partition " + partition);
  }

  private static void fail(String message) {
    System.err.println(message);
    System.exit(1);
  }
}
