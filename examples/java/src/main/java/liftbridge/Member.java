package liftbridge;

import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.stub.ClientCallStreamObserver;
import io.grpc.stub.StreamObserver;
import io.liftbridge.proto.APIGrpc.APIStub;
import io.liftbridge.proto.Api.ConsumeOpen;
import io.liftbridge.proto.Api.ConsumeRequest;
import io.liftbridge.proto.Api.ConsumeResponse;
import java.util.OptionalLong;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/**
 * A member of a consumer group. A new group begins at the oldest message.
 *
 * <p>Messages are handled at least once, one batch at a time, in the thread that calls {@link #run}.
 */
public final class Member {
  private static final long MAX_SILENCE_SECONDS = 20; // an idle call has a heartbeat every 5 s

  public interface Handler {
    /** Gets records of one partition, which are committed unless it throws. */
    void handle(ConsumeResponse batch) throws Exception;

    /** Returns the first offset to read in an assigned partition, instead of the group's position. */
    default OptionalLong start(String stream, int partition) throws Exception {
      return OptionalLong.empty();
    }
  }

  private final APIStub stub;
  private final ConsumeOpen open;
  private final Handler handler;
  private volatile boolean stopped;
  private Exception failure;

  /**
   * @param open has the group and the streams. Its {@code timeoutMs}, a minute by default, limits one call of the
   *     handler. The group also waits this long for a member that was killed.
   */
  public Member(APIStub stub, ConsumeOpen open, Handler handler) {
    this.stub = stub;
    this.open = open.toBuilder().setConsumerId(UUID.randomUUID().toString()).build();
    this.handler = handler;
  }

  /**
   * Runs until the handler throws, or until the first response after {@link #stop}, and then leaves the group.
   *
   * @throws ExecutionException with the handler's exception as its cause
   */
  public void run() throws StatusException, ExecutionException, InterruptedException {
    Retry.run(this::runCall);
    if (failure != null) {
      throw new ExecutionException(failure);
    }
  }

  /** Makes {@link #run} return. Any thread can call this. */
  public void stop() {
    stopped = true;
  }

  private void runCall() throws StatusException, InterruptedException {
    if (stopped) {
      return;
    }
    var responses = new Responses();
    var call = (ClientCallStreamObserver<ConsumeRequest>) stub.consume(responses);
    try {
      call.onNext(ConsumeRequest.newBuilder().setOpen(open).build());
      while (!stopped) {
        ConsumeResponse response = responses.take();
        try {
          call.onNext(process(response));
        } catch (Exception error) {
          failure = error;
          stop();
        }
      }
      call.onCompleted(); // the server stores the commits and leaves the group
      responses.ended.await(MAX_SILENCE_SECONDS, TimeUnit.SECONDS);
    } finally {
      if (responses.error == null) {
        call.cancel("the member has given up the call", null);
      }
    }
  }

  private ConsumeRequest process(ConsumeResponse response) throws Exception {
    var commit = ConsumeRequest.newBuilder().setCommit(response.getId());
    String stream = response.getStream();
    int partition = response.getPartition();
    switch (response.getKind()) {
      case RECORDS -> handler.handle(response);
      case ASSIGNED -> handler.start(stream, partition)
          .ifPresent(offset -> commit.addStartsBuilder().setStream(stream).setPartition(partition).setOffset(offset));
      case GAP -> System.err.printf("%s/%d: offsets %d to %d were removed unread%n",
          stream, partition, response.getGapFirst(), response.getGapNext() - 1);
      default -> {}
    }
    return commit.build();
  }

  /** Reads ahead, because gRPC reports the end of a call only after its responses. The server limits their number. */
  private static final class Responses implements StreamObserver<ConsumeResponse> {
    private final BlockingQueue<ConsumeResponse> queue = new LinkedBlockingQueue<>();
    final CountDownLatch ended = new CountDownLatch(1);
    volatile StatusException error;

    ConsumeResponse take() throws StatusException, InterruptedException {
      ConsumeResponse response = queue.poll(MAX_SILENCE_SECONDS, TimeUnit.SECONDS);
      if (error != null) {
        throw error; // buffered responses can no longer be committed, and will be delivered again
      }
      if (response == null) {
        throw Status.UNAVAILABLE.withDescription("the server is silent").asException();
      }
      return response;
    }

    @Override
    public void onNext(ConsumeResponse response) {
      queue.add(response);
    }

    @Override
    public void onError(Throwable cause) {
      error = Retry.asStatusException(cause);
      ended.countDown();
      queue.add(ConsumeResponse.getDefaultInstance()); // wakes take
    }

    @Override
    public void onCompleted() {
      onError(Status.UNAVAILABLE.withDescription("the server has ended the call").asException());
    }
  }
}
