package liftbridge;

import java.lang.System.Logger.Level;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.FetchMetadataRequest;
import liftbridge.proto.FetchPartitionMetadataRequest;
import liftbridge.proto.PartitionMetadata;
import liftbridge.proto.StartPosition;
import liftbridge.proto.StopPosition;
import liftbridge.proto.SubscribeRequest;

/**
 * Reads one partition or all, each in order. After a broken call, it resumes behind the last
 * message that it has handled. If it has a stop, {@link #done} completes there.
 */
public final class Subscription extends Task {
  static final int ALL_PARTITIONS = -1;
  static final StartPosition DEFAULT_START = StartPosition.EARLIEST;

  /** Runs in the subscription's thread. An exception ends the subscription. */
  @FunctionalInterface
  public interface Handler {
    /** Handles the next message. */
    void handle(StoredMessage message) throws Exception;
  }

  private final String stream;
  private final List<PartitionReader> readers = new ArrayList<>();
  private final PartitionCounter counter; // null if added partitions are not read
  private final Handler handler;
  private final HandlerWatch watch = watch(HandlerWatch.DEFAULT_LIMIT_MS, "");

  /**
   * The settings of a subscription, which begins at the oldest message and has no stop by default.
   */
  public static final class Builder {
    private final Client client;
    private final SubscribeRequest.Builder request;

    Builder(Client client, String stream, int partition) {
      this.client = client;
      request =
          SubscribeRequest.newBuilder()
              .setStream(stream)
              .setPartition(partition)
              .setStartPosition(DEFAULT_START);
    }

    /**
     * Begins at this offset, or at the nearest end of the log, with a warning, if that lacks the
     * offset. {@link #start} then asks a server.
     */
    public Builder fromOffset(long offset) {
      request.setStartPosition(StartPosition.OFFSET).setStartOffset(offset);
      return this;
    }

    /** Begins at the first message that is not older than this time. */
    public Builder fromTime(Instant time) {
      request.setStartPosition(StartPosition.TIMESTAMP).setStartTimestamp(Units.nanos(time));
      return this;
    }

    /**
     * Begins behind the messages that are committed when {@link #start} is called, which then asks
     * a server.
     */
    public Builder newOnly() {
      request.setStartPosition(StartPosition.NEW_ONLY);
      return this;
    }

    /** Stops after this offset, and waits for it if necessary. */
    public Builder untilOffset(long offset) {
      request.setStopPosition(StopPosition.STOP_OFFSET).setStopOffset(Client.checkOffset(offset));
      return this;
    }

    /** Stops after the last message that is not newer than this time, which must have passed. */
    public Builder untilTime(Instant time) {
      if (time.isAfter(Instant.now())) {
        throw new IllegalArgumentException(
            "the stop time lies in the future, so the last message is not known yet");
      }
      request.setStopPosition(StopPosition.STOP_TIMESTAMP).setStopTimestamp(Units.nanos(time));
      return this;
    }

    /**
     * Stops after the message that is the newest when {@link #start} is called, which then asks a
     * server.
     */
    public Builder untilLatest() {
      request.setStopPosition(StopPosition.STOP_LATEST);
      return this;
    }

    /** Starts the subscription. If it reads all partitions, this asks a server for them. */
    public Subscription start(Handler handler) throws InterruptedException {
      Objects.requireNonNull(handler, "handler");
      long start =
          request.getStartPosition() == StartPosition.OFFSET ? request.getStartOffset() : 0;
      boolean stopsAtOffset = request.getStopPosition() == StopPosition.STOP_OFFSET;
      if (stopsAtOffset && request.getStopOffset() < start) {
        throw new IllegalArgumentException("the stop offset must not be below the start offset");
      }
      // The end of the log moves, so a later call could not find a position there or beyond again.
      boolean moves =
          start > 0
              || request.getStartPosition() == StartPosition.NEW_ONLY
              || request.getStopPosition() == StopPosition.STOP_LATEST;
      boolean all = request.getPartition() == ALL_PARTITIONS;
      Map<Integer, PartitionMetadata> known = all || moves ? partitions() : Map.of();
      int count = all ? Math.max(1, known.size()) : 1; // the call reports a missing stream
      if (count > 1 && (start > 0 || stopsAtOffset)) {
        String text = "stream %s has %d partitions, each with its own offsets; name the partition";
        throw new LiftbridgeException(
            Reason.INVALID_ARGUMENT, text.formatted(request.getStream(), count), null);
      }
      var subscription = new Subscription(client, request, handler);
      for (int index = 0; index < count; index++) {
        var first = request.clone().setPartition(all ? index : request.getPartition());
        if (moves) {
          pin(first, known.get(first.getPartition()));
        }
        subscription.readers.add(new PartitionReader(subscription, first));
      }
      subscription.launch();
      return subscription;
    }

    private Map<Integer, PartitionMetadata> partitions() throws InterruptedException {
      var streams = FetchMetadataRequest.newBuilder().addStreams(request.getStream()).build();
      var found = client.call(APIGrpc.getFetchMetadataMethod(), streams).getStreamMetadataList();
      return found.isEmpty() ? Map.of() : found.get(0).getPartitionsMap();
    }

    /** Replaces the positions that depend on the end of the log with offsets from the leader. */
    private void pin(SubscribeRequest.Builder first, PartitionMetadata known)
        throws InterruptedException {
      String stream = first.getStream();
      int partition = first.getPartition();
      if (known != null && known.getPaused()) { // it has no leader to wait for
        String text = "partition " + partition + " of stream " + stream + " is paused";
        throw new LiftbridgeException(Reason.PARTITION_PAUSED, text, null);
      }
      var where =
          FetchPartitionMetadataRequest.newBuilder().setStream(stream).setPartition(partition);
      var log = client.call(APIGrpc.getFetchPartitionMetadataMethod(), where.build()).getMetadata();
      long end = log.getHighWatermark() + 1;
      if (first.getStartPosition() == StartPosition.NEW_ONLY) {
        first.setStartPosition(StartPosition.OFFSET).setStartOffset(end);
      } else if (first.getStartPosition() == StartPosition.OFFSET
          && first.getStartOffset() > Math.max(end, log.getNewestOffset() + 1)) {
        Client.LOG.log(
            Level.WARNING,
            "offset %d is beyond the end of %s/%d, so reading begins at %d"
                .formatted(first.getStartOffset(), stream, partition, end));
        first.setStartOffset(end);
      }
      if (first.getStopPosition() == StopPosition.STOP_LATEST) {
        first.setStopPosition(StopPosition.STOP_OFFSET).setStopOffset(log.getNewestOffset());
        if (log.getNewestOffset() < 0) { // a server would take -1 for no stop
          first.setStartPosition(StartPosition.OFFSET).setStartOffset(0);
        }
      }
    }
  }

  private Subscription(Client client, SubscribeRequest.Builder request, Handler handler) {
    super(client, "subscription to " + request.getStream());
    stream = request.getStream();
    boolean grows =
        request.getPartition() == ALL_PARTITIONS
            && request.getStopPosition() == StopPosition.STOP_ON_CANCEL;
    counter = grows ? new PartitionCounter(this, stream) : null;
    this.handler = handler;
  }

  @Override
  void run() throws Exception {
    try {
      while (!stopping && !readers.stream().allMatch(PartitionReader::finished)) {
        addReaders();
        boolean idle = true;
        for (PartitionReader reader : readers) {
          List<StoredMessage> messages = stopping ? List.of() : reader.poll();
          idle &= messages.isEmpty();
          handle(messages);
        }
        if (readers.stream().allMatch(reader -> reader.readonlyEnd() != null)) {
          throw readers.get(0).readonlyEnd();
        }
        if (idle && !readers.stream().allMatch(PartitionReader::finished)) {
          signal.await();
        }
      }
    } finally {
      readers.forEach(PartitionReader::cancel);
      if (counter != null) {
        counter.cancel();
      }
    }
  }

  private void addReaders() {
    for (int count = counter == null ? 0 : counter.poll(); readers.size() < count; ) {
      var request = SubscribeRequest.newBuilder().setStream(stream).setPartition(readers.size());
      // All messages of an added partition are new.
      readers.add(new PartitionReader(this, request.setStartPosition(StartPosition.EARLIEST)));
    }
  }

  private void handle(List<StoredMessage> messages) throws Exception {
    for (int index = 0; index < messages.size() && !stopping; index++) {
      StoredMessage message = messages.get(index);
      watch.begin(message);
      client.hooks.handle(message, 1, () -> handler.handle(message));
      watch.end();
    }
  }
}
