package liftbridge;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.AppendRequest;
import liftbridge.proto.FetchKeyRequest;
import liftbridge.proto.FetchKeyResponse;
import liftbridge.proto.Record;

/**
 * One key of a keyed stream. It has no state, so it is cheap to create, and threads can share it.
 * Each method retries for up to a minute, and fails with {@code NOT_KEYED} in another stream.
 */
public final class StreamKey {
  /** Stands for the newest offset of a key that has no message. */
  public static final long NO_MESSAGE = -1;

  /**
   * Messages of a key.
   *
   * @param truncated whether the first of the requested messages have been removed, for example by
   *     retention
   */
  public record History(List<StoredMessage> messages, boolean truncated) {}

  private final Client client;
  private final String stream;
  private final ByteString key;

  StreamKey(Client client, String stream, ByteString key) {
    if (key.isEmpty() || key.size() > 1024) {
      throw new IllegalArgumentException("a key must have 1 to 1024 bytes, not " + key.size());
    }
    this.client = client;
    this.stream = stream;
    this.key = key;
  }

  /**
   * Stores 1 to 1,000 messages under this key: all at consecutive offsets, or none. If the ack is
   * lost, the append is resent, and has the result of the original.
   *
   * @return the position of the last message
   * @throws LiftbridgeException which {@code is(OUTCOME_UNKNOWN)} if the messages may be stored
   * @throws InterruptedException after which they may be stored too
   */
  public Ack append(List<Message> messages) throws InterruptedException {
    return append(AppendRequest.newBuilder(), messages);
  }

  /**
   * Appends only if the key's newest message has the offset {@code after}, which may be {@link
   * #NO_MESSAGE}.
   *
   * @throws ConflictException if it has not
   */
  public Ack append(long after, List<Message> messages) throws InterruptedException {
    if (after < NO_MESSAGE) {
      throw new IllegalArgumentException("after must be an offset or NO_MESSAGE, not " + after);
    }
    return append(AppendRequest.newBuilder().setAfter(after), messages);
  }

  private Ack append(AppendRequest.Builder request, List<Message> messages)
      throws InterruptedException {
    if (messages.isEmpty() || messages.size() > 1000) {
      throw new IllegalArgumentException("an append must have 1 to 1000 messages");
    }
    for (Message message : messages) {
      var fields = client.hooks.inject(message).fields();
      if (!fields.getKey().isEmpty() && !fields.getKey().equals(key)) {
        throw new IllegalArgumentException("a message has another key than the append; omit it");
      }
      request.addEventsBuilder().setValue(fields.getValue()).putAllHeaders(fields.getHeadersMap());
    }
    return client.appender.append(request.setStream(stream).setKey(key));
  }

  /** Returns the newest message, unless the key has none or is deleted. */
  public Optional<StoredMessage> latest() throws InterruptedException {
    return read(FetchKeyRequest.newBuilder().setNewestOnly(true), 1).messages.stream().findFirst();
  }

  /** Returns all committed messages, the oldest first. */
  public History history() throws InterruptedException {
    // Servers read faster backwards.
    History all = historyBackwards(Long.MAX_VALUE, Integer.MAX_VALUE);
    Collections.reverse(all.messages);
    return all;
  }

  /** Returns up to {@code limit} messages from the offset {@code start} on, the oldest first. */
  public History history(long start, int limit) throws InterruptedException {
    var request = FetchKeyRequest.newBuilder().setOldestFirst(true);
    return read(request.setStartOffset(Client.checkOffset(start)), limit);
  }

  /** Returns up to {@code limit} messages from the offset {@code start} down, the newest first. */
  public History historyBackwards(long start, int limit) throws InterruptedException {
    long before = Client.checkOffset(start) == Long.MAX_VALUE ? 0 : start + 1;
    return read(FetchKeyRequest.newBuilder().setBefore(before), limit);
  }

  private History read(FetchKeyRequest.Builder request, int limit) throws InterruptedException {
    if (limit < 1) {
      throw new IllegalArgumentException("limit must be positive");
    }
    request.setStream(stream).setKey(key);
    var messages = new ArrayList<StoredMessage>();
    boolean truncated = false;
    boolean hasBeginning = true; // after a forward page, the next one cannot vouch for it
    while (messages.size() < limit) {
      request.setLimit(limit - messages.size());
      FetchKeyResponse page = client.call(APIGrpc.getFetchKeyMethod(), request.build());
      page.getMessagesList().forEach(message -> messages.add(stored(message)));
      if (page.hasTruncated() && (hasBeginning || page.getTruncated().getValue())) {
        truncated = page.getTruncated().getValue();
      }
      if (page.getNext().getValue() != 0) {
        request.setStartOffset(page.getNext().getValue());
        hasBeginning = false;
      } else if (page.getBefore() != 0) {
        request.setBefore(page.getBefore());
      } else {
        break;
      }
    }
    return new History(messages, truncated);
  }

  private StoredMessage stored(liftbridge.proto.Message message) {
    var details =
        Record.newBuilder()
            .setSubject(message.getSubject())
            .setContinued(message.getContinued())
            .putAllHeaders(message.getHeadersMap())
            // Only this kind of response repeats these fields as headers.
            .removeHeaders("subject")
            .removeHeaders("reply");
    return new StoredMessage(
        stream,
        message.getPartition(),
        message.getOffset(),
        message.getTimestamp(),
        key.toByteArray(),
        message.getValue().toByteArray(),
        details.build());
  }
}
