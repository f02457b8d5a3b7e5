package liftbridge;

import io.grpc.Drainable;
import io.grpc.KnownLength;
import io.grpc.MethodDescriptor;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.PublishBatchResponse;

/** A request whose fields are already encoded, so that gRPC only copies them, and does so once. */
final class EncodedRequest extends InputStream implements Drainable, KnownLength {
  static final MethodDescriptor<InputStream, PublishBatchResponse> PUBLISH_BATCHES =
      APIGrpc.getPublishBatchesMethod().toBuilder(
              new Unchanged(), APIGrpc.getPublishBatchesMethod().getResponseMarshaller())
          .build();

  private static final class Unchanged implements MethodDescriptor.Marshaller<InputStream> {
    @Override
    public InputStream stream(InputStream request) {
      return request;
    }

    @Override
    public InputStream parse(InputStream request) {
      return request;
    }
  }

  private final byte[][] parts;
  private int part;
  private int position;
  private int remaining;

  EncodedRequest(byte[][] parts) {
    this.parts = parts;
    for (byte[] each : parts) {
      remaining += each.length;
    }
  }

  @Override
  public int available() {
    return remaining;
  }

  @Override
  public int drainTo(OutputStream target) throws IOException {
    for (; part < parts.length; part++, position = 0) {
      target.write(parts[part], position, parts[part].length - position);
    }
    int written = remaining;
    remaining = 0;
    return written;
  }

  @Override
  public int read() {
    if (remaining == 0) {
      return -1;
    }
    for (; position == parts[part].length; position = 0) {
      part++;
    }
    remaining--;
    return parts[part][position++] & 0xff;
  }
}
