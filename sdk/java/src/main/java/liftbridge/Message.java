package liftbridge;

import com.google.protobuf.ByteString;
import com.google.protobuf.CodedOutputStream;
import com.google.protobuf.UnsafeByteOperations;
import com.google.protobuf.WireFormat;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.math.BigDecimal;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.Map;
import liftbridge.proto.BatchMessage;
import liftbridge.proto.PublishBatchRequest;

/**
 * A message to publish. Its key chooses the partition, and an empty key means that it has none. A
 * key or value that is null is the same as an empty one. A message is immutable, so it copies the
 * arrays that it takes and returns.
 */
public final class Message {
  private static final long MAX_DELAY_MS = Duration.ofDays(3650).toMillis();

  private static final byte[] EMPTY = {};

  /**
   * The message as a field of a PublishBatchRequest. It is a single array, because the garbage
   * collector has to move each object of the messages in a producer's buffer.
   */
  final byte[] encoded;

  private Message(byte[] encoded) {
    this.encoded = encoded;
  }

  /** Returns a message without a key, whose value is encoded as UTF-8. */
  public static Message of(String value) {
    return of(null, value);
  }

  /** Returns a message without a key. */
  public static Message of(byte[] value) {
    return of(null, value);
  }

  /** Returns a message whose key and value are encoded as UTF-8. */
  public static Message of(String key, String value) {
    return of(utf8(key), utf8(value));
  }

  /** Returns a message with a binary key and value. */
  public static Message of(byte[] key, byte[] value) {
    int size = fieldSize(key) + fieldSize(value);
    byte[] encoded = new byte[prefixSize(size) + size];
    int end = writePrefix(encoded, 0, PublishBatchRequest.MESSAGES_FIELD_NUMBER, size);
    end = writeField(encoded, end, BatchMessage.KEY_FIELD_NUMBER, key);
    writeField(encoded, end, BatchMessage.VALUE_FIELD_NUMBER, value);
    return new Message(encoded);
  }

  /** Returns a copy with one more header, which is encoded as UTF-8. */
  public Message withHeader(String name, String text) {
    return withHeader(name, utf8(text));
  }

  /** Returns a copy with one more binary header. */
  public Message withHeader(String name, byte[] value) {
    var fields = fields().toBuilder().putHeaders(name, bytes(value));
    return new Message(PublishBatchRequest.newBuilder().addMessages(fields).build().toByteArray());
  }

  /** Returns a copy that workers get only this long after it is stored. Readers get it at once. */
  public Message withDelay(Duration delay) {
    Duration positive = delay.isNegative() ? Duration.ZERO : delay;
    return withHeader("Liftbridge-Delay", Units.millis("delay", positive, 0, MAX_DELAY_MS) + "ms");
  }

  /** Returns a copy that workers get only from this time on. */
  public Message withDeliveryTime(Instant time) {
    return withHeader(
        "Liftbridge-Deliver-At", BigDecimal.valueOf(Units.nanos(time), 9).toPlainString());
  }

  /** Returns a copy of the key. */
  public byte[] key() {
    return fields().getKey().toByteArray();
  }

  /** Returns a copy of the value. */
  public byte[] value() {
    return fields().getValue().toByteArray();
  }

  /** Returns a copy of the headers. */
  public Map<String, byte[]> headers() {
    return arrays(fields().getHeadersMap());
  }

  /** Decodes the message, without copying its value. */
  BatchMessage fields() {
    var input = UnsafeByteOperations.unsafeWrap(encoded).newCodedInput();
    input.enableAliasing(true);
    try {
      return PublishBatchRequest.parseFrom(input).getMessages(0);
    } catch (IOException impossible) {
      throw new UncheckedIOException(impossible);
    }
  }

  private static byte[] utf8(String text) {
    return text == null ? EMPTY : text.getBytes(StandardCharsets.UTF_8);
  }

  /** Returns the size of a field's tag and length. All fields here have a number below 16. */
  private static int prefixSize(int length) {
    return 1 + CodedOutputStream.computeUInt32SizeNoTag(length);
  }

  private static int fieldSize(byte[] content) {
    return content == null || content.length == 0 ? 0 : prefixSize(content.length) + content.length;
  }

  private static int writePrefix(byte[] target, int position, int field, int length) {
    target[position++] = (byte) (field << 3 | WireFormat.WIRETYPE_LENGTH_DELIMITED);
    for (; length >= 0x80; length >>>= 7) {
      target[position++] = (byte) (length | 0x80);
    }
    target[position] = (byte) length;
    return position + 1;
  }

  private static int writeField(byte[] target, int position, int field, byte[] content) {
    if (fieldSize(content) == 0) {
      return position;
    }
    int start = writePrefix(target, position, field, content.length);
    System.arraycopy(content, 0, target, start, content.length);
    return start + content.length;
  }

  static ByteString bytes(String text) {
    return text == null ? ByteString.EMPTY : ByteString.copyFromUtf8(text);
  }

  static ByteString bytes(byte[] array) {
    return array == null ? ByteString.EMPTY : ByteString.copyFrom(array);
  }

  static Map<String, byte[]> arrays(Map<String, ByteString> headers) {
    var copy = new HashMap<String, byte[]>();
    headers.forEach((name, value) -> copy.put(name, value.toByteArray()));
    return copy;
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Message message && fields().equals(message.fields());
  }

  @Override
  public int hashCode() {
    return fields().hashCode();
  }

  @Override
  public String toString() {
    return "message of " + fields().getValue().size() + " bytes";
  }
}
