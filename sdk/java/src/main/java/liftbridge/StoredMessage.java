package liftbridge;

import com.google.protobuf.ByteString;
import java.nio.charset.StandardCharsets;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.Arrays;
import java.util.Map;
import java.util.Objects;
import liftbridge.proto.Record;

/**
 * A message that was read from a stream. It returns its own arrays for the key and the value, which
 * no other message shares.
 */
public final class StoredMessage {
  private static final byte[] EMPTY = {};

  private final String stream;
  private final int partition;
  private final long offset;
  private final long timestamp;
  private final byte[] key;
  private final byte[] value;
  private final Record details; // the other fields, which are often the same in many messages

  StoredMessage(
      String stream,
      int partition,
      long offset,
      long timestamp,
      byte[] key,
      byte[] value,
      Record details) {
    this.stream = stream;
    this.partition = partition;
    this.offset = offset;
    this.timestamp = timestamp;
    this.key = key == null ? EMPTY : key;
    this.value = value == null ? EMPTY : value;
    this.details = details;
  }

  /** Creates a message, for example to test a handler. */
  public StoredMessage(
      String stream,
      int partition,
      long offset,
      Instant timestamp,
      String subject,
      byte[] key,
      byte[] value,
      Map<String, byte[]> headers) {
    this(
        stream,
        partition,
        offset,
        ChronoUnit.NANOS.between(Instant.EPOCH, timestamp),
        key,
        value,
        details(subject, headers));
  }

  private static Record details(String subject, Map<String, byte[]> headers) {
    var details = Record.newBuilder().setSubject(subject);
    headers.forEach((name, header) -> details.putHeaders(name, Message.bytes(header)));
    return details.build();
  }

  /** Returns the name of the stream. */
  public String stream() {
    return stream;
  }

  /** Returns the number of the partition. */
  public int partition() {
    return partition;
  }

  /** Returns the position in the partition. */
  public long offset() {
    return offset;
  }

  /** Returns when the server received the message. */
  public Instant timestamp() {
    return Instant.ofEpochSecond(0, timestamp);
  }

  /** Returns the subject to which the message was published. */
  public String subject() {
    return details.getSubject();
  }

  /** Returns the key, which is empty if the message has none. */
  public byte[] key() {
    return key;
  }

  /** Returns the key, decoded as UTF-8. */
  public String keyAsString() {
    return new String(key, StandardCharsets.UTF_8);
  }

  /** Returns the value. */
  public byte[] value() {
    return value;
  }

  /** Returns the value, decoded as UTF-8. */
  public String valueAsString() {
    return new String(value, StandardCharsets.UTF_8);
  }

  /** Returns a copy of the headers. */
  public Map<String, byte[]> headers() {
    return Message.arrays(details.getHeadersMap());
  }

  /** Returns a header, decoded as UTF-8, or null if the message lacks it. */
  public String headerAsString(String name) {
    ByteString header = details.getHeadersOrDefault(name, null);
    return header == null ? null : header.toStringUtf8();
  }

  /** Returns whether the next message belongs to the same append. */
  public boolean continued() {
    return details.getContinued();
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof StoredMessage message
        && stream.equals(message.stream)
        && partition == message.partition
        && offset == message.offset
        && timestamp == message.timestamp
        && Arrays.equals(key, message.key)
        && Arrays.equals(value, message.value)
        && details.equals(message.details);
  }

  @Override
  public int hashCode() {
    return Objects.hash(stream, partition, offset());
  }

  @Override
  public String toString() {
    return "offset " + offset() + " of " + stream + "/" + partition;
  }
}
