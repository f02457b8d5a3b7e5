package liftbridge;

import io.grpc.CallOptions;
import io.grpc.Metadata;
import java.io.InputStream;
import java.lang.System.Logger.Level;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.Deque;
import java.util.List;
import java.util.NavigableMap;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import liftbridge.proto.AckPolicy;
import liftbridge.proto.PublishAsyncError;
import liftbridge.proto.PublishBatchRequest;
import liftbridge.proto.PublishBatchResponse;
import liftbridge.proto.PublishRequest.Partitioning;

/**
 * Publishes to one stream, and stores each message once and in the order of its key. Threads can
 * share a producer, and closing it waits for all results.
 *
 * <p>A message gets its number when it is accepted, and keeps it. When a call ends, the next one
 * resends what is unanswered in the order of the numbers, by which the partition leaders recognize
 * what they have stored.
 */
public final class Producer extends Task {
  static final boolean DEFAULT_COMPRESSION = false;
  static final boolean DEFAULT_SPREAD = false;
  static final long DEFAULT_BUFFER_BYTES = 32 << 20;
  static final Duration DEFAULT_DELIVERY_TIMEOUT = Duration.ofMinutes(2);
  private static final int MAX_BATCH_BYTES = 512 << 10;
  private static final int MAX_BATCH_MESSAGES = 10_000;
  private static final int MAX_SMALL_BATCHES = 4; // with more in flight, only full ones are sent
  private static final int MAX_UNACKED = 60_000; // a server stops reading at 65,536 messages
  private static final int MESSAGE_OVERHEAD = 200; // bytes of heap, even for an empty message
  private static final int RESEND_BYTES = 64 << 10; // what a slow link delivers in time

  /** An accepted message. Only the producer's thread settles it. */
  private static final class Pending {
    final byte[] encoded;
    final long number;
    final long deadline;
    final CompletableFuture<Ack> result; // null for a message of enqueue
    boolean settled;

    Pending(byte[] encoded, long number, long deadline, CompletableFuture<Ack> result) {
      this.encoded = encoded;
      this.number = number;
      this.deadline = deadline;
      this.result = result;
    }

    int size() {
      return encoded.length;
    }
  }

  /** Messages with consecutive numbers. */
  private record Batch(List<Pending> messages, long firstSentNanos) {
    long number() {
      return messages.get(0).number;
    }

    long size() {
      return sizeOf(messages);
    }

    Batch slice(int from, int to) {
      return new Batch(List.copyOf(messages.subList(from, to)), firstSentNanos);
    }
  }

  private final long id = new SecureRandom().nextLong() | 1; // never 0
  private final String stream;
  private final Partitioning partitioning;
  private final CallOptions options;
  private final long bufferBytes;
  private final long timeoutMs;

  // The lock guards what callers share with the producer's thread. Results are completed without
  // it.
  private final Object lock = new Object();
  private final Deque<Pending> queue = new ArrayDeque<>();
  private long queuedBytes;
  private long batchBytes = MAX_BATCH_BYTES;
  private long usedBytes;
  private long nextNumber;
  private long settledBelow; // each message with a lower number has its result
  private boolean ended;
  private long unobserved; // failed messages of enqueue since the last flush
  private LiftbridgeException firstUnobserved;

  // Only the producer's thread uses these.
  private final NavigableMap<Long, Batch> unanswered = new TreeMap<>();
  private final Backoff backoff;
  private Call<InputStream, PublishBatchResponse> call;
  private long sentUpTo; // the number of the last batch that was sent in this call
  private long resentUpTo = -1; // the unanswered batches up to this number have been resent
  private int owed; // responses in this call, also to batches that have timed out
  private long largestSent; // the size of the largest batch in this call
  private int silences; // calls that have fallen silent since the last response
  private long releasedBytes;
  private LiftbridgeException lastError;
  private Throwable lastLogged;

  /** The settings of a producer. */
  public static final class Builder {
    private final Client client;
    private final String stream;
    private boolean compression = DEFAULT_COMPRESSION;
    private boolean spread = DEFAULT_SPREAD;
    private long bufferBytes = DEFAULT_BUFFER_BYTES;
    private Duration deliveryTimeout = DEFAULT_DELIVERY_TIMEOUT;

    Builder(Client client, String stream) {
      this.client = client;
      this.stream = stream;
    }

    /** Compresses requests with gzip. The default is false. */
    public Builder compression(boolean compression) {
      this.compression = compression;
      return this;
    }

    /**
     * Spreads the messages without a key over all partitions, which gives up their order. By
     * default they go to partition 0.
     */
    public Builder spread(boolean spread) {
      this.spread = spread;
      return this;
    }

    /**
     * Sets the size of the messages without a result at which {@code send} blocks. The default is
     * 32 MiB.
     */
    public Builder bufferBytes(long bufferBytes) {
      if (bufferBytes <= 0) {
        throw new IllegalArgumentException("bufferBytes must be positive");
      }
      this.bufferBytes = bufferBytes;
      return this;
    }

    /**
     * Sets when an unanswered message fails with {@code OUTCOME_UNKNOWN}. The default is two
     * minutes.
     */
    public Builder deliveryTimeout(Duration deliveryTimeout) {
      if (deliveryTimeout.toMillis() <= 0) {
        throw new IllegalArgumentException("deliveryTimeout must be positive");
      }
      this.deliveryTimeout = deliveryTimeout;
      return this;
    }

    /** Starts the producer. */
    public Producer start() {
      var producer = new Producer(this);
      producer.launch();
      return producer;
    }
  }

  private Producer(Builder settings) {
    super(settings.client, "producer of " + settings.stream);
    stream = settings.stream;
    partitioning = settings.spread ? Partitioning.PARTITION_SPREAD : Partitioning.PARTITION_BY_KEY;
    options =
        settings.compression ? CallOptions.DEFAULT.withCompression("gzip") : CallOptions.DEFAULT;
    bufferBytes = settings.bufferBytes;
    timeoutMs = settings.deliveryTimeout.toMillis();
    backoff = new Backoff(client.hooks, name);
  }

  /**
   * Accepts a message, after waiting for room in the buffer.
   *
   * @return its position, or a {@link LiftbridgeException}. Actions that depend on this future run
   *     in the producer's thread unless they are asynchronous, so they must not block.
   * @throws IllegalStateException if the producer is closed
   */
  public CompletableFuture<Ack> send(Message message) throws InterruptedException {
    var result = new CompletableFuture<Ack>();
    accept(message, result);
    return result;
  }

  /**
   * Is like {@link #send}, but has no future. A failure is logged, and the next {@link #flush} or
   * {@link #close} throws it.
   */
  public void enqueue(Message message) throws InterruptedException {
    accept(message, null);
  }

  private void remember(LiftbridgeException error) {
    if (error != lastLogged) {
      lastLogged = error;
      Client.LOG.log(Level.ERROR, name + ": messages failed with " + error.getMessage());
    }
    synchronized (lock) {
      if (unobserved++ == 0) {
        firstUnobserved = error;
      }
    }
  }

  @Override
  void throwUnobserved() {
    synchronized (lock) {
      if (unobserved > 0) {
        String text = unobserved + " of the messages to " + stream + " failed, the first with: ";
        unobserved = 0;
        throw firstUnobserved.wrap(text + firstUnobserved.description());
      }
    }
  }

  private void accept(Message message, CompletableFuture<Ack> result) throws InterruptedException {
    byte[] encoded = client.hooks.inject(message).encoded;
    long cost = (long) encoded.length + MESSAGE_OVERHEAD;
    synchronized (lock) {
      // The producer's own thread cannot wait, because only it makes room.
      while (usedBytes > 0
          && usedBytes + cost > bufferBytes
          && !stopping
          && !ended
          && !inOwnThread()) {
        lock.wait();
      }
      if (stopping || ended) {
        throw new IllegalStateException("the producer is closed");
      }
      boolean wasFull = hasFullBatch();
      queue.add(new Pending(encoded, nextNumber++, Signal.now() + timeoutMs, result));
      queuedBytes += encoded.length;
      usedBytes += cost;
      if (queue.size() > 1 && wasFull == hasFullBatch()) {
        return; // this message changes nothing about what the earlier ones are waiting for
      }
    }
    signal.raise();
  }

  private boolean hasFullBatch() {
    return queuedBytes >= batchBytes || queue.size() >= MAX_BATCH_MESSAGES;
  }

  /**
   * Waits until each message that was accepted before has its result.
   *
   * @throws LiftbridgeException if a message of {@link #enqueue} has failed since the last flush
   */
  public void flush() throws InterruptedException {
    if (inOwnThread()) {
      throw new IllegalStateException("an action that depends on a result cannot flush");
    }
    synchronized (lock) {
      for (long accepted = nextNumber; settledBelow < accepted; ) {
        lock.wait();
      }
    }
    throwUnobserved();
  }

  @Override
  void run() throws InterruptedException {
    try {
      while (true) {
        if (call != null) {
          receive();
        }
        expire();
        boolean closing = stopping; // read first, so that no message is accepted after the check
        if (publishProgress()) {
          transmit();
        } else if (closing) {
          break;
        }
        signal.await();
      }
      if (call != null) {
        call.finish(signal, 1_000); // servers and proxies limit how many calls a client may cancel
      }
    } finally {
      synchronized (lock) {
        ended = true;
      }
      failAll(new LiftbridgeException(Reason.OUTCOME_UNKNOWN, "the producer has failed", null));
      publishProgress();
      if (call != null) {
        call.cancel();
      }
    }
  }

  /**
   * Wakes the callers of send and flush, and returns whether any message still lacks its result.
   */
  private boolean publishProgress() {
    synchronized (lock) {
      long oldestQueued = queue.isEmpty() ? nextNumber : queue.peek().number;
      settledBelow = unanswered.isEmpty() ? oldestQueued : unanswered.firstKey();
      if (releasedBytes > 0) {
        usedBytes -= releasedBytes;
        releasedBytes = 0;
        lock.notifyAll();
      }
      return settledBelow < nextNumber;
    }
  }

  private void transmit() {
    if (call == null) {
      if (!backoff.due()) {
        return;
      }
      var metadata = new Metadata();
      metadata.put(Call.key("liftbridge-delays"), "1"); // so that a throttled call is not silent
      call =
          new Call<>(
              client.servers,
              EncodedRequest.PUBLISH_BATCHES,
              options,
              metadata,
              Integer.MAX_VALUE,
              signal,
              null);
      sentUpTo = -1;
      owed = 0;
      largestSent = 0;
    }
    while (call.ready()) {
      var resent = unanswered.higherEntry(sentUpTo);
      Batch batch = resent != null ? resent.getValue() : nextBatch();
      if (batch == null) {
        break;
      }
      unanswered.put(batch.number(), batch);
      sentUpTo = batch.number();
      if (resent != null) {
        resentUpTo = Math.max(resentUpTo, sentUpTo);
      }
      var request =
          PublishBatchRequest.newBuilder()
              .setStream(stream)
              .setPartition(partitioning.getNumber())
              .setAckPolicy(AckPolicy.ALL)
              .setCorrelationId(Long.toString(batch.number()))
              .setProducer(id)
              .setNumber(batch.number())
              .setUnacked((int) (batch.number() - unanswered.firstKey()))
              .setAge(
                  resent == null
                      ? 0
                      : 1 + (int) ((System.nanoTime() - batch.firstSentNanos) / 1_000_000));
      var parts = new byte[1 + batch.messages.size()][];
      parts[0] = request.build().toByteArray();
      for (int index = 1; index < parts.length; index++) {
        parts[index] = batch.messages.get(index - 1).encoded;
      }
      call.send(new EncodedRequest(parts));
      owed++;
      largestSent = Math.max(largestSent, batch.size());
    }
  }

  /** Takes a batch from the queue, or returns null if it is better to gather more messages. */
  private Batch nextBatch() {
    synchronized (lock) {
      if (queue.isEmpty()
          || (!hasFullBatch() && unanswered.size() >= MAX_SMALL_BATCHES)
          || (!unanswered.isEmpty() && queue.peek().number - unanswered.firstKey() > MAX_UNACKED)) {
        return null;
      }
      var messages = new ArrayList<Pending>();
      long size = 0;
      do {
        size += queue.peek().size();
        messages.add(queue.remove());
      } while (!queue.isEmpty()
          && messages.size() < MAX_BATCH_MESSAGES
          && size + queue.peek().size() <= batchBytes);
      queuedBytes -= size;
      return new Batch(messages, System.nanoTime());
    }
  }

  private void receive() {
    if (owed == 0 && call.ready()) {
      call.resetSilence();
    }
    var oldest = silences == 0 ? null : unanswered.firstEntry();
    call.watch(patienceMs(silences, oldest == null ? 0 : oldest.getValue().size()));
    LiftbridgeException end = call.end();
    for (PublishBatchResponse response; (response = call.poll()) != null; ) {
      backoff.reset();
      silences = 0;
      lastError = null;
      if (!response.hasDelay()) {
        owed--;
        settle(response);
      }
    }
    if (end == null) {
      return;
    }
    if (call.silent()) {
      silences++;
      List.copyOf(unanswered.values()).forEach(this::splitForResend);
    }
    call = null;
    lastError = end;
    if (end.is(Reason.MESSAGE_TOO_LARGE)) {
      shrinkLargest(end);
    } else if (!backoff.retry(end)) {
      failAll(end);
    }
  }

  /**
   * Returns how long a response may take. A client cannot see the progress of an upload, so a
   * message that was too large to split gets more time if the link may be slow.
   */
  static long patienceMs(int silences, long oldestBytes) {
    return Call.SILENCE_MS * (oldestBytes > RESEND_BYTES ? Math.max(1, Math.min(silences, 4)) : 1);
  }

  private void splitForResend(Batch batch) {
    int count = batch.messages.size();
    if (count > 1 && batch.size() > RESEND_BYTES) {
      splitForResend(batch.slice(0, count / 2));
      splitForResend(batch.slice(count / 2, count));
    } else {
      unanswered.put(batch.number(), batch);
    }
  }

  private void settle(PublishBatchResponse response) {
    Batch batch = unanswered.get(Long.parseLong(response.getCorrelationId()));
    if (batch == null) {
      return; // it has timed out
    }
    LiftbridgeException refused = null;
    if (response.hasError()) {
      refused = refusalOf(batch, response.getError());
      for (Pending pending : batch.messages) {
        fail(pending, refused);
      }
    }
    for (var refusal : response.getRefusalsList()) {
      refused = refusalOf(batch, refusal.getError());
      for (int index : refusal.getIndexesList()) {
        fail(batch.messages.get(index), refused);
      }
    }
    report(batch, refused);
    for (int index = 0; index < batch.messages.size(); index++) {
      Pending pending = batch.messages.get(index);
      if (pending.result != null && !pending.settled) {
        pending.result.complete(new Ack(response.getPartitions(index), response.getOffsets(index)));
      }
    }
    unanswered.remove(batch.number());
    release(batch.messages);
  }

  private void report(Batch batch, LiftbridgeException error) {
    if (client.hooks.present()) {
      client.hooks.published(
          stream, batch.messages.size(), batch.size(), batch.firstSentNanos, error);
    }
  }

  private LiftbridgeException refusalOf(Batch batch, PublishAsyncError refusal) {
    var error = LiftbridgeException.of(refusal);
    // The server checks these before it looks for a duplicate.
    boolean early = error.is(Reason.READONLY) || error.is(Reason.PERMISSION_DENIED);
    return early && batch.number() <= resentUpTo ? error.inDoubt() : error;
  }

  /** The server does not say which request was too large, but the largest one certainly is. */
  private void shrinkLargest(LiftbridgeException error) {
    var largest = unanswered.values().stream().max(Comparator.comparingLong(Batch::size));
    if (largest.isEmpty() || largest.get().size() < largestSent) {
      return; // it has timed out meanwhile
    }
    Batch batch = unanswered.remove(largest.get().number());
    int count = batch.messages.size();
    if (count == 1) {
      report(batch, error);
      fail(batch.messages, error);
      return;
    }
    synchronized (lock) {
      batchBytes = Math.min(batchBytes, batch.size() / 2);
    }
    for (Batch half : List.of(batch.slice(0, count / 2), batch.slice(count / 2, count))) {
      unanswered.put(half.number(), half);
    }
  }

  /** Fails the messages whose delivery timeout has passed, which are always the oldest ones. */
  private void expire() {
    long now = Signal.now();
    var expired = new ArrayList<Pending>();
    while (!unanswered.isEmpty()) {
      List<Pending> oldest = unanswered.firstEntry().getValue().messages;
      if (oldest.get(oldest.size() - 1).deadline > now) {
        // The batch stays whole for the sake of its younger messages, because a response refers to
        // indexes.
        oldest.stream()
            .takeWhile(pending -> pending.deadline <= now)
            .filter(pending -> !pending.settled)
            .forEach(pending -> fail(pending, timedOut()));
        break;
      }
      report(unanswered.pollFirstEntry().getValue(), timedOut());
      expired.addAll(oldest);
    }
    expired.addAll(dequeueUntil(now));
    if (!expired.isEmpty()) {
      fail(expired, timedOut());
    }
  }

  private LiftbridgeException timedOut() {
    String text =
        "no response within " + timeoutMs + " ms, so it is unknown whether the message is stored";
    return new LiftbridgeException(Reason.OUTCOME_UNKNOWN, text, lastError);
  }

  private List<Pending> dequeueUntil(long deadline) {
    var removed = new ArrayList<Pending>();
    synchronized (lock) {
      while (!queue.isEmpty() && queue.peek().deadline <= deadline) {
        queuedBytes -= queue.peek().size();
        removed.add(queue.remove());
      }
    }
    return removed;
  }

  private void failAll(LiftbridgeException error) {
    var doubted = error.inDoubt();
    unanswered.values().forEach(batch -> report(batch, doubted));
    unanswered.values().forEach(batch -> fail(batch.messages, doubted));
    unanswered.clear();
    fail(dequeueUntil(Long.MAX_VALUE), error);
  }

  private void fail(List<Pending> messages, LiftbridgeException error) {
    messages.forEach(pending -> fail(pending, error));
    release(messages);
  }

  private void fail(Pending pending, LiftbridgeException error) {
    if (pending.result != null) {
      pending.result.completeExceptionally(error);
    } else if (!pending.settled) {
      remember(error);
    }
    pending.settled = true;
  }

  private void release(List<Pending> messages) {
    releasedBytes += sizeOf(messages) + (long) MESSAGE_OVERHEAD * messages.size();
  }

  private static long sizeOf(List<Pending> messages) {
    long size = 0;
    for (Pending pending : messages) {
      size += pending.size();
    }
    return size;
  }
}
