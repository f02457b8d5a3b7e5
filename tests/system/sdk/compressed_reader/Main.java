import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Metadata;
import io.grpc.stub.MetadataUtils;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.StartPosition;
import liftbridge.proto.SubscribeRequest;

/** Asks for responses in gzip, and prints the size of a stream's first value. Its arguments are ADDRESS STREAM. */
public final class Main {
  public static void main(String[] args) throws Exception {
    var compressed = new Metadata();
    compressed.put(Metadata.Key.of("liftbridge-compression", Metadata.ASCII_STRING_MARSHALLER), "gzip");
    var channel = Grpc.newChannelBuilder(args[0], InsecureChannelCredentials.create()).build();
    var call = APIGrpc.newBlockingV2Stub(channel)
        .withInterceptors(MetadataUtils.newAttachHeadersInterceptor(compressed))
        .subscribeBatches(
            SubscribeRequest.newBuilder().setStream(args[1]).setStartPosition(StartPosition.EARLIEST).build());
    call.read(); // the confirmation
    System.out.println(call.read().getRecords(0).getValue().size());
    channel.shutdownNow();
  }
}
