package liftbridge;

import liftbridge.proto.APIGrpc;
import liftbridge.proto.FetchMetadataRequest;
import liftbridge.proto.FetchMetadataResponse;

/** Asks for the number of a stream's partitions from time to time, because it can get more. */
final class PartitionCounter {
  static final long INTERVAL_MS = 5_000;

  private final Task owner;
  private final FetchMetadataRequest request;
  private final Backoff backoff;
  private Call<FetchMetadataRequest, FetchMetadataResponse> call;
  private long askAt;
  private int count;

  PartitionCounter(Task owner, String stream) {
    this.owner = owner;
    request = FetchMetadataRequest.newBuilder().addStreams(stream).build();
    backoff = new Backoff(owner.client.hooks, owner.name);
  }

  /** Returns the last known number without blocking. Throws an error that is not retried. */
  int poll() {
    if (call == null) {
      if (Signal.now() >= askAt && backoff.due()) {
        call = new Call<>(owner.client.servers, APIGrpc.getFetchMetadataMethod(), owner.signal);
        call.send(request);
        call.closeSending();
      }
      return count;
    }
    call.watch(Call.SILENCE_MS);
    LiftbridgeException end = call.end();
    if (end == null) {
      return count;
    }
    FetchMetadataResponse response = call.poll();
    call = null;
    if (response != null) {
      response.getStreamMetadataList().forEach(stream -> count = stream.getPartitionsCount());
      backoff.reset();
      askAt = Signal.now() + INTERVAL_MS;
    } else if (!backoff.retry(end)) {
      throw end;
    }
    return count;
  }

  void cancel() {
    if (call != null) {
      call.cancel();
    }
  }
}
