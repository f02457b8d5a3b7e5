package liftbridge;

import io.grpc.CallOptions;
import io.grpc.Metadata;
import java.lang.System.Logger.Level;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.FetchMetadataRequest;
import liftbridge.proto.FetchPartitionMetadataRequest;
import liftbridge.proto.PartitionMetadata;
import liftbridge.proto.RecordBatch;
import liftbridge.proto.StartPosition;
import liftbridge.proto.SubscribeRequest;

/**
 * Reads one partition in order. After a broken call, it resumes behind the last message that it has
 * handled.
 */
public final class Subscription extends Task {
  private static final int READ_AHEAD = 2; // responses of up to 1 MiB

  /** Runs in the subscription's thread. An exception ends the subscription. */
  @FunctionalInterface
  public interface Handler {
    /** Handles the next message. */
    void handle(StoredMessage message) throws Exception;
  }

  private final SubscribeRequest.Builder request;
  private final Handler handler;

  /** The settings of a subscription, which begins at the oldest message by default. */
  public static final class Builder {
    private final Client client;
    private final SubscribeRequest.Builder request;

    Builder(Client client, String stream, int partition) {
      this.client = client;
      request =
          SubscribeRequest.newBuilder()
              .setStream(stream)
              .setPartition(partition)
              .setStartPosition(StartPosition.EARLIEST);
    }

    /**
     * Begins at this offset, or at the nearest end of the log, with a warning, if that lacks the
     * offset. {@link #start} then asks a server.
     */
    public Builder fromOffset(long offset) {
      request.setStartPosition(StartPosition.OFFSET).setStartOffset(offset);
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

    /** Starts the subscription. */
    public Subscription start(Handler handler) throws InterruptedException {
      var first = request.clone();
      boolean newOnly = first.getStartPosition() == StartPosition.NEW_ONLY;
      // The end of the log moves, so a later call could not find a start there or beyond it again.
      if (newOnly || first.getStartOffset() > 0) {
        var metadata = describe(first.getStream(), first.getPartition());
        long start = first.getStartOffset();
        long end = metadata.getHighWatermark() + 1;
        if (newOnly) {
          first.setStartPosition(StartPosition.OFFSET).setStartOffset(end);
        } else if (start > Math.max(end, metadata.getNewestOffset() + 1)) {
          Client.LOG.log(
              Level.WARNING,
              "offset %d is beyond the end of %s/%d, so reading begins at %d"
                  .formatted(start, first.getStream(), first.getPartition(), end));
          first.setStartOffset(end);
        }
      }
      var subscription = new Subscription(client, first, handler);
      subscription.launch();
      return subscription;
    }

    /** Asks the leader. A paused partition has none, so waiting for that would hide the pause. */
    private PartitionMetadata describe(String stream, int partition) throws InterruptedException {
      var streams = FetchMetadataRequest.newBuilder().addStreams(stream).build();
      for (var known :
          client.call(APIGrpc.getFetchMetadataMethod(), streams).getStreamMetadataList()) {
        if (known.containsPartitions(partition)
            && known.getPartitionsOrThrow(partition).getPaused()) {
          String text = "partition " + partition + " of stream " + stream + " is paused";
          throw new LiftbridgeException(Reason.PARTITION_PAUSED, text, null);
        }
      }
      var where =
          FetchPartitionMetadataRequest.newBuilder().setStream(stream).setPartition(partition);
      return client.call(APIGrpc.getFetchPartitionMetadataMethod(), where.build()).getMetadata();
    }
  }

  private Subscription(Client client, SubscribeRequest.Builder request, Handler handler) {
    super(client, "subscription to " + request.getStream() + "/" + request.getPartition());
    this.request = request;
    this.handler = handler;
  }

  @Override
  void run() throws Exception {
    var backoff = new Backoff(name);
    while (!stopping) {
      if (!backoff.due()) {
        signal.await();
        continue;
      }
      var metadata = new Metadata();
      metadata.put(Call.key("liftbridge-heartbeat"), "1000");
      metadata.put(Call.key("liftbridge-gaps"), "1");
      var call =
          new Call<>(
              client.servers,
              APIGrpc.getSubscribeBatchesMethod(),
              CallOptions.DEFAULT,
              metadata,
              READ_AHEAD,
              signal);
      try {
        call.send(request.build());
        call.closeSending();
        read(call);
      } finally {
        call.cancel();
      }
      if (call.answered()) {
        backoff.reset();
      }
      // With this state, the next server can tell whether the messages that were read are still in
      // the log.
      String state = call.headers().get(Call.key("liftbridge-reader-state"));
      if (state != null && request.getStartPosition() == StartPosition.OFFSET) {
        request.setReaderState(state);
      }
      if (!stopping && !backoff.retry(call.end())) {
        throw call.end();
      }
    }
  }

  private void read(Call<SubscribeRequest, RecordBatch> call) throws Exception {
    while (!stopping) {
      boolean ended = call.end() != null;
      RecordBatch batch = call.poll();
      if (batch != null) {
        handle(batch);
        call.resetSilence();
      } else if (ended) {
        return;
      } else {
        signal.await();
        call.watch(Call.SILENCE_MS);
      }
    }
  }

  private void handle(RecordBatch batch) throws Exception {
    if (batch.getRecordsCount() == 0 && batch.getOffset() > 0) {
      Client.LOG.log(
          Level.WARNING,
          name + ": messages before offset " + batch.getOffset() + " were removed unread");
    }
    for (var record : batch.getRecordsList()) {
      if (stopping) {
        return;
      }
      handler.handle(StoredMessage.of(request.getStream(), request.getPartition(), record));
      request.setStartPosition(StartPosition.OFFSET).setStartOffset(record.getOffset() + 1);
    }
  }
}
