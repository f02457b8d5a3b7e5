import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.liftbridge.proto.APIGrpc;
import io.liftbridge.proto.Api.ConsumeOpen;
import liftbridge.Member;

/** A member of the group "slow" that needs 80 ms per record, for test_examples.py. Its argument is the address. */
public final class Main {
  public static void main(String[] args) throws Exception {
    var channel = Grpc.newChannelBuilder(args[0], InsecureChannelCredentials.create()).build();
    var open = ConsumeOpen.newBuilder().setGroupId("slow").addStreams("slow").build();
    new Member(APIGrpc.newStub(channel), open, batch -> {
      for (var record : batch.getRecordsList()) {
        long began = System.currentTimeMillis();
        Thread.sleep(80);
        long ended = System.currentTimeMillis();
        System.out.println("handled " + began + "," + ended + "," + batch.getPartition() + "," + record.getOffset());
      }
    }).run();
  }
}
