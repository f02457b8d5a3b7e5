package liftbridge;

import com.google.protobuf.ByteString;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;

/** A message to publish. Its key chooses the partition, and an empty key means that it has none. */
public record Message(ByteString key, ByteString value, Map<String, ByteString> headers) {
  /** Copies the headers. */
  public Message {
    Objects.requireNonNull(key, "key");
    Objects.requireNonNull(value, "value");
    headers = Map.copyOf(headers);
  }

  /** Returns a message whose key and value are encoded as UTF-8. */
  public static Message of(String key, String value) {
    return new Message(ByteString.copyFromUtf8(key), ByteString.copyFromUtf8(value), Map.of());
  }

  /** Returns a message with copies of the arrays. */
  public static Message of(byte[] key, byte[] value) {
    return new Message(ByteString.copyFrom(key), ByteString.copyFrom(value), Map.of());
  }

  /** Returns a copy with one more header, which is encoded as UTF-8. */
  public Message withHeader(String name, String text) {
    var more = new HashMap<>(headers);
    more.put(name, ByteString.copyFromUtf8(text));
    return new Message(key, value, more);
  }
}
