package liftbridge;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;
import liftbridge.MemberCall.Delivery;
import liftbridge.proto.ConsumeOpen;
import liftbridge.proto.ConsumeResponse;
import liftbridge.proto.GroupStart;
import liftbridge.proto.StartPosition;

/**
 * A member of a consumer group, which handles each message at least once. Closing the member waits
 * for its handlers, commits what is handled, and leaves the group.
 *
 * <p>The member's own thread maintains the call. Each handler has a thread too, which takes its
 * responses and commits them without waiting for that thread. No more functions of the program run
 * at once than the concurrency allows, and never two for one partition.
 */
public final class Member extends Task {
  static final int DEFAULT_TIMEOUT_MS = 60_000;
  static final int DEFAULT_CONCURRENCY = 1;
  static final StartPosition DEFAULT_START = StartPosition.EARLIEST;
  private static final int MAX_CONCURRENCY = 1_000;

  /** Limits how often a member takes a fixed id back, because a duplicate may have it instead. */
  private static final int MAX_LATE_JOINS = 3;

  /** An exception ends the member, and the messages that are not committed come again. */
  @FunctionalInterface
  public interface Handler {
    /** Handles the next messages of one partition, which are committed when it returns. */
    void handle(List<StoredMessage> messages) throws Exception;
  }

  /** A {@link Handler} that also gets its member, to {@link #commit} or to {@link #pause}. */
  @FunctionalInterface
  public interface HandlerWithMember {
    /** Handles the next messages of one partition, which are committed when it returns. */
    void handle(List<StoredMessage> messages, Member member) throws Exception;
  }

  /** The positions of a program that stores them itself, together with its results. */
  @FunctionalInterface
  public interface Positions {
    /** Returns the first offset to read in a partition that has just been assigned. */
    long nextOffset(String stream, int partition) throws Exception;
  }

  /** Learns that the member gains or loses a partition. An exception ends the member. */
  @FunctionalInterface
  public interface PartitionListener {
    /** Runs while no handler has messages of the partition. */
    void accept(String stream, int partition) throws Exception;
  }

  record Partition(String stream, int number) {
    @Override
    public String toString() {
      return stream + "/" + number;
    }
  }

  private final ConsumeOpen open;
  private final boolean randomId;
  private final Positions positions;
  private final PartitionListener onAssigned;
  private final PartitionListener onRevoked;
  private final PartitionListener onLost;
  private final HandlerWithMember handler;
  private final List<Thread> threads = new ArrayList<>();
  private final HandlerWatch ownWatch;

  final Object lock = new Object();
  final Set<Partition> paused = new HashSet<>();
  private MemberCall call; // the current or last one
  private Throwable failure;

  /** The settings of a member. */
  public static final class Builder {
    private final Client client;
    private final ConsumeOpen.Builder open;
    private Positions positions;
    private PartitionListener onAssigned = (stream, partition) -> {};
    private PartitionListener onRevoked = onAssigned;
    private PartitionListener onLost = onAssigned;

    Builder(Client client, String group, List<String> streams) {
      this.client = client;
      open =
          ConsumeOpen.newBuilder()
              .setGroupId(group)
              .addAllStreams(streams)
              .setStart(GroupStart.newBuilder().setPosition(DEFAULT_START))
              .setTimeoutMs(DEFAULT_TIMEOUT_MS)
              .setConcurrency(DEFAULT_CONCURRENCY);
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
      open.setTimeoutMs((int) Units.millis("timeout", timeout, 1, Integer.MAX_VALUE));
      return this;
    }

    /** Sets how many partitions are handled at once, each in a thread. The default is 1. */
    public Builder concurrency(int concurrency) {
      if (concurrency < 1 || concurrency > MAX_CONCURRENCY) {
        throw new IllegalArgumentException("concurrency must be between 1 and " + MAX_CONCURRENCY);
      }
      open.setConcurrency(concurrency);
      return this;
    }

    /** Lets a new group begin behind the newest message, instead of at the oldest. */
    public Builder newOnly() {
      open.getStartBuilder().setPosition(StartPosition.NEW_ONLY);
      return this;
    }

    /** Lets a new group begin at this offset of each partition. */
    public Builder fromOffset(long offset) {
      open.getStartBuilder()
          .setPosition(StartPosition.OFFSET)
          .setOffset(Client.checkOffset(offset));
      return this;
    }

    /** Lets a new group begin at the first messages that are not older than this time. */
    public Builder fromTime(Instant time) {
      open.getStartBuilder().setPosition(StartPosition.TIMESTAMP).setTimestamp(Units.nanos(time));
      return this;
    }

    /**
     * Starts each assigned partition at the program's own offset, instead of the group's. With a
     * concurrency of 1, it is never asked while the handler runs.
     */
    public Builder positions(Positions positions) {
      this.positions = positions;
      return this;
    }

    /** Sets what runs before the first messages of a partition, also after each reconnection. */
    public Builder onAssigned(PartitionListener listener) {
      onAssigned = Objects.requireNonNull(listener, "listener");
      return this;
    }

    /**
     * Sets what runs after the last messages of a partition and before its next owner starts, also
     * when the member ends.
     */
    public Builder onRevoked(PartitionListener listener) {
      onRevoked = Objects.requireNonNull(listener, "listener");
      return this;
    }

    /**
     * Sets what runs instead of {@link #onRevoked} if another member may already have the
     * partition, for example because the call has broken or timed out. It waits for the running
     * handlers.
     */
    public Builder onLost(PartitionListener listener) {
      onLost = Objects.requireNonNull(listener, "listener");
      return this;
    }

    /** Starts the member. */
    public Member start(Handler handler) {
      Objects.requireNonNull(handler, "handler");
      return startWithMember((messages, member) -> handler.handle(messages));
    }

    /** Starts the member, with a handler that also gets the member. */
    public Member startWithMember(HandlerWithMember handler) {
      var member = new Member(this, Objects.requireNonNull(handler, "handler"));
      member.launch();
      return member;
    }
  }

  private Member(Builder settings, HandlerWithMember handler) {
    super(settings.client, "member of " + settings.open.getGroupId());
    randomId = settings.open.getConsumerId().isEmpty();
    String id = randomId ? UUID.randomUUID().toString() : settings.open.getConsumerId();
    open = settings.open.clone().setConsumerId(id).build();
    positions = settings.positions;
    onAssigned = settings.onAssigned;
    onRevoked = settings.onRevoked;
    onLost = settings.onLost;
    this.handler = handler;
    String advice =
        ", so the group gives its partitions to other members; make it faster or raise timeout()";
    ownWatch = watch(open.getTimeoutMs(), advice);
    for (int count = 0; count < open.getConcurrency(); count++) {
      var watch = watch(open.getTimeoutMs(), advice);
      threads.add(daemon(name, () -> runHandlers(watch)));
    }
  }

  /**
   * Commits the messages of a running handler up to and including this one, and waits until the
   * group has stored that. They do not come again, even if the handler fails later.
   *
   * @throws LiftbridgeException if the member has lost the partition, or its call has broken. If
   *     the handler passes this exception on, the member joins its group again. {@code
   *     UNIMPLEMENTED} means that the server is too old, and ends the member.
   * @throws IllegalStateException if no running handler has the message
   */
  public void commit(StoredMessage message) throws InterruptedException {
    MemberCall.Confirmation confirmation;
    synchronized (lock) {
      if (call == null) {
        throw MemberCall.notRunning(message);
      }
      confirmation = call.commit(message);
    }
    confirmation.await();
  }

  /**
   * Starts no more handlers for a partition until {@link #resume}, even if the member reconnects or
   * gets the partition only later. This does not wait for a running handler.
   *
   * @throws LiftbridgeException {@code UNIMPLEMENTED} if the server is too old. If the member
   *     learns that only later, it fails with this error.
   */
  public void pause(String stream, int partition) {
    var named = new Partition(Client.checkName("stream", stream), Client.checkPartition(partition));
    synchronized (lock) {
      if (call != null) {
        call.requireVersion("pause a partition");
      }
      paused.add(named);
      if (call != null) {
        call.reportPause(named);
      }
    }
  }

  /** Continues a paused partition at the first message that is not handled. */
  public void resume(String stream, int partition) {
    var named = new Partition(stream, partition);
    synchronized (lock) {
      if (paused.remove(named) && call != null) {
        call.reportPause(named);
      }
    }
  }

  @Override
  boolean inOwnThread() {
    return super.inOwnThread() || threads.contains(Thread.currentThread());
  }

  /** Ends the member when its running handlers have returned. */
  void fail(Throwable error) {
    synchronized (lock) {
      if (failure == null) {
        failure = error;
      } else if (failure != error) {
        failure.addSuppressed(error);
      }
      stop();
    }
  }

  @Override
  void run() throws Throwable {
    try {
      threads.forEach(Thread::start);
      keepJoining();
    } catch (Throwable error) {
      fail(error);
    }
    synchronized (lock) {
      lock.notifyAll();
    }
    for (Thread thread : threads) {
      thread.join();
    }
    if (failure != null) {
      throw failure;
    }
  }

  private void keepJoining() throws InterruptedException {
    // ABORTED means that a commit came too late. Nobody else knows a random id, so the member can
    // only be replaced by a call that it has given up, and that a stalled server reads late.
    // Two processes with a fixed id would keep replacing each other.
    var backoff =
        randomId
            ? new Backoff(client.hooks, name, Reason.ABORTED, Reason.MEMBER_REPLACED)
            : new Backoff(client.hooks, name, Reason.ABORTED);
    int lateJoins = 0; // of abandoned calls, which a frozen server reads when it continues
    while (!stopping) {
      if (!backoff.due()) {
        signal.await();
        continue;
      }
      Call<?, ?> ended = takePart();
      if (ended.answered()) {
        backoff.reset();
      }
      LiftbridgeException end = ended.end();
      if (ended.silent() && !ended.answered()) {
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

  /** Makes one call, and returns it when it has ended and no handler runs. */
  private Call<?, ?> takePart() throws InterruptedException {
    MemberCall current;
    synchronized (lock) {
      current = call = new MemberCall(this, open);
    }
    try {
      while (current.watch()) {
        signal.await();
      }
      for (Partition partition : current.assigned()) {
        ownWatch.begin("end of " + partition);
        try {
          giveUp(partition);
        } catch (Throwable error) {
          fail(error);
        }
        ownWatch.end();
        Thread.interrupted(); // a listener that has set the flag must not prevent leaving
      }
      if (!current.leave() && stopping) {
        Client.LOG.log(
            Level.WARNING, name + " may not have stored its last commits", current.call.end());
      }
    } finally {
      synchronized (lock) {
        current.call.cancel();
      }
    }
    return current.call;
  }

  private void giveUp(Partition partition) throws Exception {
    var listener = call.hasLost(partition) ? onLost : onRevoked;
    listener.accept(partition.stream, partition.number);
  }

  private void runHandlers(HandlerWatch watch) {
    for (Delivery delivery; (delivery = awaitDelivery()) != null; ) {
      Throwable error = null;
      try {
        handle(delivery, watch);
      } catch (Throwable thrown) {
        error = thrown;
      }
      watch.end();
      Thread.interrupted(); // a flag that the handler has left must not fail the next one
      synchronized (lock) {
        call.finish(delivery, error);
      }
    }
  }

  /** Returns a started delivery, or null when the member stops. */
  private Delivery awaitDelivery() {
    synchronized (lock) {
      while (!stopping) {
        Delivery delivery = call == null ? null : call.start();
        if (delivery != null) {
          return delivery;
        }
        try {
          lock.wait();
        } catch (InterruptedException late) {
          // It was meant for a handler that has returned. Only closing the member ends its threads.
        }
      }
      return null;
    }
  }

  private void handle(Delivery delivery, HandlerWatch watch) throws Exception {
    ConsumeResponse response = delivery.response;
    String stream = response.getStream();
    int partition = response.getPartition();
    switch (response.getKind()) {
      case RECORDS -> {
        List<StoredMessage> messages = delivery.messages;
        watch.begin(messages.get(0));
        client.hooks.handle(messages.get(0), messages.size(), () -> handler.handle(messages, this));
      }
      case ASSIGNED -> {
        watch.begin("assignment of " + stream + "/" + partition);
        onAssigned.accept(stream, partition);
        if (positions != null) {
          delivery.start = positions.nextOffset(stream, partition);
        }
      }
      case REVOKED -> {
        watch.begin("revocation of " + stream + "/" + partition);
        giveUp(delivery.partition);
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
  }
}
