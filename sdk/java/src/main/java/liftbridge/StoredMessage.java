package liftbridge;

import com.google.protobuf.ByteString;
import java.time.Instant;
import java.util.Map;
import liftbridge.proto.Record;

/** A message that was read from a stream. */
public record StoredMessage(
    String stream,
    int partition,
    long offset,
    Instant timestamp,
    String subject,
    ByteString key,
    ByteString value,
    Map<String, ByteString> headers) {

  static StoredMessage of(String stream, int partition, Record record) {
    return new StoredMessage(
        stream,
        partition,
        record.getOffset(),
        Instant.ofEpochSecond(0, record.getTimestamp()),
        record.getSubject(),
        record.getKey(),
        record.getValue(),
        record.getHeadersMap());
  }
}
