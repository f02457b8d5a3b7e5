package liftbridge;

import io.grpc.CallOptions;
import io.grpc.Metadata;
import java.lang.System.Logger.Level;
import java.util.List;
import liftbridge.proto.RecordBatch;
import liftbridge.proto.StartPosition;
import liftbridge.proto.StopPosition;
import liftbridge.proto.SubscribeRequest;

/**
 * A subscription's calls for one partition. Each continues behind the last record that was polled,
 * and has the same stop. Nothing blocks, so one thread can read many partitions.
 */
final class PartitionReader {
  private static final int READ_AHEAD = 2; // responses of up to 1 MiB

  private final Task owner;
  private final SubscribeRequest.Builder request;
  private final String name;
  private final Backoff backoff;
  private Call<SubscribeRequest, Decoded<RecordBatch>> call;
  private boolean stopReported;
  private LiftbridgeException readonlyEnd;
  private long pausedUntil;

  PartitionReader(Task owner, SubscribeRequest.Builder request) {
    this.owner = owner;
    this.request = request;
    name = "subscription to " + request.getStream() + "/" + request.getPartition();
    backoff = new Backoff(owner.client.hooks, name);
  }

  /** Returns whether all records up to the stop have been polled. */
  boolean finished() {
    return stopReported || (hasOffsets() && request.getStartOffset() > request.getStopOffset());
  }

  private boolean hasOffsets() {
    return request.getStartPosition() == StartPosition.OFFSET
        && request.getStopPosition() == StopPosition.STOP_OFFSET;
  }

  /** Returns the server's error while the partition is read-only and read to its end, or null. */
  LiftbridgeException readonlyEnd() {
    return readonlyEnd;
  }

  /** Returns the next records, if there are any. Throws an error that is not retried. */
  List<StoredMessage> poll() {
    if (finished()) {
      cancel();
    } else if (call != null) {
      LiftbridgeException end = call.end();
      for (Decoded<RecordBatch> batch; (batch = call.poll()) != null; ) {
        call.resetSilence();
        if (!batch.messages().isEmpty()) {
          request.setStartPosition(StartPosition.OFFSET).setStartOffset(batch.last().offset() + 1);
          return batch.messages();
        } else if (batch.header().getOffset() > 0) {
          warnOfGap(batch.header().getOffset());
        }
      }
      if (end == null) {
        call.watch(Call.SILENCE_MS);
      } else {
        onEnd(end);
      }
    } else if (backoff.due() && Signal.now() >= pausedUntil) {
      connect();
    }
    return List.of();
  }

  private void warnOfGap(long next) {
    Client.LOG.log(
        Level.WARNING, name + ": messages before offset " + next + " were removed unread");
  }

  private void connect() {
    var metadata = new Metadata();
    metadata.put(Call.key("liftbridge-heartbeat"), "1000");
    metadata.put(Call.key("liftbridge-gaps"), "1");
    call =
        new Call<>(
            owner.client.servers,
            Decoded.subscribe(request.getStream(), request.getPartition()),
            CallOptions.DEFAULT,
            metadata,
            READ_AHEAD,
            owner.signal,
            null);
    call.send(request.build());
    call.closeSending();
    readonlyEnd = null;
  }

  private void onEnd(LiftbridgeException end) {
    if (call.answered()) {
      backoff.reset();
    }
    // With this state, the next server can tell whether the messages that were read are still in
    // the log.
    String state = call.headers().get(Call.key("liftbridge-reader-state"));
    if (state != null && request.getStartPosition() == StartPosition.OFFSET) {
      request.setReaderState(state);
    }
    call = null;
    boolean hasStop = request.getStopPosition() != StopPosition.STOP_ON_CANCEL;
    boolean readonly = end.is(Reason.END_OF_READONLY);
    if (hasStop && (readonly || end.is(Reason.STOP_REACHED) || end.is(Reason.EMPTY_RANGE))) {
      stopReported = true;
      if (end.is(Reason.EMPTY_RANGE) && hasOffsets()) {
        warnOfGap(request.getStopOffset() + 1); // the log now begins behind the stop
      }
    } else if (readonly) {
      readonlyEnd = end;
      pausedUntil = Signal.now() + PartitionCounter.INTERVAL_MS; // it may become writable again
    } else if (!backoff.retry(end)) {
      throw end;
    }
  }

  void cancel() {
    if (call != null) {
      call.cancel();
    }
  }
}
