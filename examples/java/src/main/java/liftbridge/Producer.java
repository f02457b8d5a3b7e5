package liftbridge;

import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.stub.ClientCallStreamObserver;
import io.grpc.stub.StreamObserver;
import io.liftbridge.proto.APIGrpc.APIStub;
import io.liftbridge.proto.Api.AckPolicy;
import io.liftbridge.proto.Api.BatchMessage;
import io.liftbridge.proto.Api.PublishBatchRequest;
import io.liftbridge.proto.Api.PublishBatchResponse;
import io.liftbridge.proto.Api.PublishRequest.Partitioning;
import java.security.SecureRandom;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;

/**
 * A producer with one rule: when the call ends, reconnect and resend what is unanswered, in order.
 *
 * <p>A message is stored once and in the order of its key, unless its response refuses it. Threads can share a producer.
 */
public final class Producer implements AutoCloseable {
  private static final int MAX_UNANSWERED = 8; // batches
  private static final long MAX_SILENCE_MS = 40_000; // a server answers within 30 s, but a proxy hides one that hangs

  private record Batch(PublishBatchRequest request, long firstSentMs, CompletableFuture<PublishBatchResponse> response) {}

  private final APIStub stub;
  private final String stream;
  private final long id = new SecureRandom().nextLong() | 1; // never 0
  private final Thread connection = new Thread(this::stayConnected, "liftbridge-producer");

  // The producer's monitor guards these.
  private final Map<String, Batch> unanswered = new LinkedHashMap<>(); // by correlation id, the oldest first
  private long number;
  private long silentSinceMs;
  private ClientCallStreamObserver<PublishBatchRequest> call; // null while nothing can be sent
  private StatusException callEnd;
  private boolean closed;
  private Exception failure;

  public Producer(APIStub stub, String stream) {
    this.stub = stub;
    this.stream = stream;
    connection.setDaemon(true);
    connection.start();
  }

  /**
   * Publishes a batch by key, and waits first if too many are unanswered. Actions that depend on the result delay all
   * later responses, so they must not call {@code send} or {@code close}.
   *
   * @throws ExecutionException if the producer has failed for good
   */
  public synchronized CompletableFuture<PublishBatchResponse> send(List<BatchMessage> messages)
      throws ExecutionException, InterruptedException {
    while (unanswered.size() == MAX_UNANSWERED && failure == null) {
      wait();
    }
    throwIfFailed();
    if (closed) {
      throw new IllegalStateException("the producer is closed");
    }
    if (messages.isEmpty()) {
      return CompletableFuture.completedFuture(PublishBatchResponse.getDefaultInstance());
    }
    long oldest = number;
    if (unanswered.isEmpty()) {
      silentSinceMs = Retry.nowMs();
    } else {
      oldest = unanswered.values().iterator().next().request.getNumber();
    }
    var request = PublishBatchRequest.newBuilder()
        .setStream(stream).addAllMessages(messages)
        .setPartition(Partitioning.PARTITION_BY_KEY_VALUE).setAckPolicy(AckPolicy.ALL)
        .setProducer(id).setNumber(number).setUnacked((int) (number - oldest)).setCorrelationId(Long.toString(number))
        .build();
    var batch = new Batch(request, Retry.nowMs(), new CompletableFuture<>());
    unanswered.put(request.getCorrelationId(), batch);
    number += messages.size();
    if (call != null) {
      call.onNext(request);
    }
    return batch.response;
  }

  /** Waits for the response to each batch, and ends the call. */
  @Override
  public void close() throws ExecutionException, InterruptedException {
    synchronized (this) {
      closed = true;
      silentSinceMs = Retry.nowMs();
      notifyAll();
    }
    connection.join();
    throwIfFailed();
  }

  private synchronized void throwIfFailed() throws ExecutionException {
    if (failure != null) {
      throw new ExecutionException(failure);
    }
  }

  private void stayConnected() {
    try {
      Retry.run(this::runCall);
    } catch (Exception error) {
      List<Batch> abandoned;
      synchronized (this) {
        failure = error;
        abandoned = List.copyOf(unanswered.values());
        notifyAll();
      }
      abandoned.forEach(batch -> batch.response.completeExceptionally(error));
    }
  }

  private synchronized void runCall() throws StatusException, InterruptedException {
    callEnd = null;
    silentSinceMs = Retry.nowMs();
    var requests = (ClientCallStreamObserver<PublishBatchRequest>) stub.publishBatches(new Responses());
    call = requests;
    for (Batch batch : unanswered.values()) {
      requests.onNext(batch.request.toBuilder().setAge((int) (Retry.nowMs() - batch.firstSentMs)).build());
    }
    while (callEnd == null) {
      if (call != null && closed && unanswered.isEmpty()) {
        call = null;
        requests.onCompleted(); // servers and proxies limit how many calls a client may cancel
      } else if ((closed || !unanswered.isEmpty()) && Retry.nowMs() - silentSinceMs > MAX_SILENCE_MS) {
        call = null;
        requests.cancel("the server is silent", null);
      }
      wait(1000);
    }
    if (!closed || !unanswered.isEmpty()) {
      throw callEnd;
    }
  }

  private final class Responses implements StreamObserver<PublishBatchResponse> {
    @Override
    public void onNext(PublishBatchResponse response) {
      Batch batch;
      synchronized (Producer.this) {
        batch = unanswered.remove(response.getCorrelationId());
        silentSinceMs = Retry.nowMs();
        Producer.this.notifyAll();
      }
      batch.response.complete(response);
    }

    @Override
    public void onError(Throwable error) {
      synchronized (Producer.this) {
        call = null;
        callEnd = Retry.asStatusException(error);
        Producer.this.notifyAll();
      }
    }

    @Override
    public void onCompleted() {
      onError(Status.UNAVAILABLE.withDescription("the server has ended the call").asException());
    }
  }
}
