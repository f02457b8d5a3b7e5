package liftbridge;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.UUID;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.ConsumeOpen;
import liftbridge.proto.ConsumeRequest;
import liftbridge.proto.ConsumeResponse;

/**
 * A member of a consumer group, which handles each message at least once. A new group begins at the
 * oldest message. Closing the member waits for its handler, commits what is handled, and leaves the
 * group.
 */
public final class Member extends Task {
  /**
   * Runs in the member's thread. An exception ends the member, and its messages are not committed.
   */
  @FunctionalInterface
  public interface Handler {
    /** Handles the next messages of one partition, which are committed when it returns. */
    void handle(List<StoredMessage> messages) throws Exception;
  }

  /** The positions of a program that stores them itself, together with its results. */
  @FunctionalInterface
  public interface Positions {
    /** Returns the first offset to read in a partition that has just been assigned. */
    long nextOffset(String stream, int partition) throws Exception;
  }

  /** Limits how often a member takes a fixed id back, because a duplicate may have it instead. */
  private static final int MAX_LATE_JOINS = 3;

  private final ConsumeOpen open;
  private final boolean randomId;
  private final Positions positions;
  private final Handler handler;

  /** The settings of a member. */
  public static final class Builder {
    private final Client client;
    private final ConsumeOpen.Builder open;
    private Positions positions;

    Builder(Client client, String group, List<String> streams) {
      this.client = client;
      open = ConsumeOpen.newBuilder().setGroupId(group).addAllStreams(streams);
    }

    /**
     * Sets the consumer id, which is random by default. The partitions of a member that was killed
     * can wait for the {@link #timeout} plus 15 s, unless it restarts with the same id, such as a
     * pod name. The id must be unique among the running members, because a member fails with {@code
     * MEMBER_REPLACED} when another call takes it.
     */
    public Builder consumerId(String consumerId) {
      open.setConsumerId(consumerId);
      return this;
    }

    /**
     * Limits one call of the handler. The default is a minute. The group waits this long plus 15 s
     * (the server's {@code groups.consumer.timeout}) for a member that was killed; see {@link
     * #consumerId}.
     */
    public Builder timeout(Duration timeout) {
      if (timeout.toMillis() <= 0) {
        throw new IllegalArgumentException("timeout must be positive");
      }
      open.setTimeoutMs(Math.toIntExact(timeout.toMillis()));
      return this;
    }

    /**
     * Starts each assigned partition at the program's own offset, instead of the group's. It is
     * never asked while the handler runs.
     */
    public Builder positions(Positions positions) {
      this.positions = positions;
      return this;
    }

    /** Starts the member. */
    public Member start(Handler handler) {
      var member = new Member(this, handler);
      member.launch();
      return member;
    }
  }

  private Member(Builder settings, Handler handler) {
    super(settings.client, "member of " + settings.open.getGroupId());
    randomId = settings.open.getConsumerId().isEmpty();
    String id = randomId ? UUID.randomUUID().toString() : settings.open.getConsumerId();
    open = settings.open.clone().setConsumerId(id).build();
    positions = settings.positions;
    this.handler = handler;
  }

  @Override
  void run() throws Exception {
    // ABORTED means that a commit came too late. Nobody else knows a random id, so the member can
    // only be replaced by a call that it has given up, and that a stalled server reads late.
    // Two processes with a fixed id would keep replacing each other.
    var backoff =
        randomId
            ? new Backoff(name, Reason.ABORTED, Reason.MEMBER_REPLACED)
            : new Backoff(name, Reason.ABORTED);
    int lateJoins = 0; // of abandoned calls, which a frozen server reads when it continues
    while (!stopping) {
      if (!backoff.due()) {
        signal.await();
        continue;
      }
      var call = new Call<>(client.servers, APIGrpc.getConsumeMethod(), signal);
      try {
        call.send(ConsumeRequest.newBuilder().setOpen(open).build());
        read(call);
      } finally {
        Thread.interrupted(); // a handler that has set the flag must not prevent leaving
        if (!call.finish(signal, Call.SILENCE_MS) && stopping) {
          Client.LOG.log(Level.WARNING, name + " may not have stored its last commits", call.end());
        }
      }
      if (call.answered()) {
        backoff.reset();
      }
      LiftbridgeException end = call.end();
      if (call.silent() && !call.answered()) {
        lateJoins = Math.min(lateJoins + 1, MAX_LATE_JOINS);
      } else if (lateJoins > 0 && end.is(Reason.MEMBER_REPLACED)) {
        lateJoins--;
        String text = "a call that this member has abandoned may have taken its id";
        end = new LiftbridgeException(Reason.ABORTED, text, end);
      }
      if (!stopping && !backoff.retry(end)) {
        throw end;
      }
    }
  }

  /**
   * Responses that are left when the call ends are dropped, because they cannot be committed and
   * will come again.
   */
  private void read(Call<ConsumeRequest, ConsumeResponse> call) throws Exception {
    while (!stopping && call.end() == null) {
      ConsumeResponse response = call.poll();
      if (response != null) {
        call.send(handle(response));
        call.resetSilence(); // heartbeats come only while everything is committed
      } else {
        signal.await();
        call.watch(Call.SILENCE_MS);
      }
    }
  }

  private ConsumeRequest handle(ConsumeResponse response) throws Exception {
    var commit = ConsumeRequest.newBuilder().setCommit(response.getId());
    String stream = response.getStream();
    int partition = response.getPartition();
    switch (response.getKind()) {
      case RECORDS -> {
        if (response.getRecordsCount() > 0) {
          handler.handle(
              response.getRecordsList().stream()
                  .map(each -> StoredMessage.of(stream, partition, each))
                  .toList());
        }
      }
      case ASSIGNED -> {
        if (positions != null) {
          long offset = positions.nextOffset(stream, partition);
          commit.addStartsBuilder().setStream(stream).setPartition(partition).setOffset(offset);
        }
      }
      case GAP ->
          Client.LOG.log(
              Level.WARNING,
              "%s: offsets %d to %d of %s/%d were removed unread"
                  .formatted(
                      name, response.getGapFirst(), response.getGapNext() - 1, stream, partition));
      case UNCOVERED ->
          Client.LOG.log(
              Level.WARNING,
              "%s: messages of %s/%d from %s to %s may be missing (%s)"
                  .formatted(
                      name,
                      stream,
                      partition,
                      Instant.ofEpochSecond(0, response.getUncoveredSince()),
                      Instant.ofEpochSecond(0, response.getUncoveredUntil()),
                      response.getCause()));
      default -> {}
    }
    return commit.build();
  }
}
