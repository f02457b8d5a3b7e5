import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.liftbridge.proto.APIGrpc;
import io.liftbridge.proto.Api.ConsumeOpen;
import io.liftbridge.proto.Api.ConsumeResponse;
import java.util.OptionalLong;
import java.util.concurrent.ExecutionException;
import liftbridge.Member;

/** A member that fails at the record "bad", for test_examples.py. Its arguments are ADDRESS STREAM [FIRST_OFFSET]. */
public final class Main {
  public static void main(String[] args) throws Exception {
    var channel = Grpc.newChannelBuilder(args[0], InsecureChannelCredentials.create()).build();
    var open = ConsumeOpen.newBuilder().setGroupId(args[1]).addStreams(args[1]).build();
    var handler = new Member.Handler() {
      @Override
      public void handle(ConsumeResponse batch) throws Exception {
        var values = batch.getRecordsList().stream().map(record -> record.getValue().toStringUtf8()).toList();
        if (values.contains("bad")) {
          throw new Exception("refused");
        }
        values.forEach(System.out::println);
      }

      @Override
      public OptionalLong start(String stream, int partition) {
        return args.length > 2 ? OptionalLong.of(Long.parseLong(args[2])) : OptionalLong.empty();
      }
    };
    try {
      new Member(APIGrpc.newStub(channel), open, handler).run();
    } catch (ExecutionException error) {
      System.out.println(error.getCause().getMessage());
    }
  }
}
