package liftbridge;

import io.grpc.CallOptions;
import io.grpc.Metadata;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import liftbridge.Member.Partition;
import liftbridge.proto.ConsumeOpen;
import liftbridge.proto.ConsumeRequest;
import liftbridge.proto.ConsumeResponse;
import liftbridge.proto.ConsumeResponse.Kind;
import liftbridge.proto.PartitionName;
import liftbridge.proto.PartitionStart;

/**
 * A member's side of one Consume call (docs/reference/group-protocol.md). The member's lock guards
 * it. Responses that are left when the call ends are dropped, because they will come again.
 *
 * <p>A {@code commit} covers all earlier responses, so it never passes one that is not done. A
 * response that is done before an earlier one is committed alone instead. The records of a paused
 * partition count as done only after the request that has given them back.
 */
final class MemberCall {
  /** A response on its way from the server through a handler to its commit. */
  static final class Delivery {
    final ConsumeResponse response;
    final List<StoredMessage> messages;
    Long start; // the program's answer to an assignment
    final Partition partition;
    private boolean done;
    private volatile LiftbridgeException commitFailure;

    private Delivery(Decoded<ConsumeResponse> decoded) {
      response = decoded.header();
      messages = decoded.messages();
      partition = new Partition(response.getStream(), response.getPartition());
    }

    private boolean hasRecords() {
      return !messages.isEmpty();
    }

    private long lastOffset() {
      return messages.get(messages.size() - 1).offset();
    }
  }

  /** A commit within a batch, which waits for its STORED response. */
  static final class Confirmation {
    private final Delivery delivery;
    private final CountDownLatch answered = new CountDownLatch(1);
    private LiftbridgeException failure;

    private Confirmation(Delivery delivery) {
      this.delivery = delivery;
    }

    private void answer(LiftbridgeException error) {
      if (error != null) {
        if (delivery.commitFailure == null) {
          String text = "the position in " + delivery.partition + " may not be stored: ";
          delivery.commitFailure = error.wrap(text + error.description());
        }
        failure = delivery.commitFailure;
      }
      answered.countDown();
    }

    void await() throws InterruptedException {
      answered.await();
      if (failure != null) {
        throw failure;
      }
    }
  }

  final Call<ConsumeRequest, Decoded<ConsumeResponse>> call;
  private final Member member;
  private final Deque<Delivery> uncommitted = new ArrayDeque<>();
  private final Deque<Delivery> waiting = new ArrayDeque<>();
  private final Map<Partition, Delivery> running = new HashMap<>();
  private final Deque<Confirmation> confirmations = new ArrayDeque<>();
  private final Set<Partition> assigned = new LinkedHashSet<>();
  private final Set<Partition> lost = new HashSet<>(); // the server stores no positions for them
  private final Set<Partition> paused = new HashSet<>(); // as the server has been told
  private final Map<Partition, Integer> unansweredPauses = new HashMap<>();
  private int version = -1; // until the first response
  private boolean rejoining;
  private boolean leaving;

  MemberCall(Member member, ConsumeOpen open) {
    this.member = member;
    call =
        new Call<>(
            member.client.servers,
            Decoded.CONSUME,
            CallOptions.DEFAULT,
            new Metadata(),
            Integer.MAX_VALUE,
            member.signal,
            this::receive);
    call.send(ConsumeRequest.newBuilder().setOpen(open).build());
    member.paused.forEach(this::reportPause);
  }

  private boolean ending() {
    return member.stopping || rejoining || call.end() != null;
  }

  /** Gives up a silent server, and returns whether the call continues or a handler still runs. */
  boolean watch() {
    synchronized (member.lock) {
      if (!uncommitted.isEmpty() && confirmations.isEmpty()) {
        call.resetSilence(); // heartbeats come only while everything is committed
      }
      call.watch(Call.SILENCE_MS);
      while (call.end() != null && !confirmations.isEmpty()) {
        confirmations.remove().answer(call.end());
      }
      return !ending() || !running.isEmpty() || !confirmations.isEmpty();
    }
  }

  /** Returns the partitions that the program has been told to own. */
  List<Partition> assigned() {
    synchronized (member.lock) {
      return List.copyOf(assigned);
    }
  }

  /** Returns whether another member may already have a partition. */
  boolean hasLost(Partition partition) {
    synchronized (member.lock) {
      return lost.contains(partition) || call.end() != null;
    }
  }

  /** Lets the server store the positions and end the call, and returns whether it has. */
  boolean leave() throws InterruptedException {
    synchronized (member.lock) {
      leaving = true; // from now on, only this thread uses the call
    }
    return call.finish(member.signal, Call.SILENCE_MS);
  }

  private void send(ConsumeRequest.Builder request) {
    if (!leaving) {
      call.send(request.build());
    }
  }

  /** Runs in a thread of gRPC. */
  private void receive(Decoded<ConsumeResponse> decoded) {
    var delivery = new Delivery(decoded);
    ConsumeResponse response = delivery.response;
    synchronized (member.lock) {
      if (version < 0) {
        version = response.getVersion(); // the first response never has records
        if (version == 0 && !paused.isEmpty()) {
          member.fail(tooOld("pause a partition"));
        }
      }
      if (response.getKind() == Kind.PAUSED) {
        unansweredPauses.computeIfPresent(delivery.partition, (key, n) -> n > 1 ? n - 1 : null);
      } else if (response.getKind() == Kind.STORED) {
        confirm(response.getLostList());
      } else {
        enqueue(delivery);
      }
    }
  }

  private void enqueue(Delivery delivery) {
    Kind kind = delivery.response.getKind();
    boolean givenBack = version > 0 && unansweredPauses.containsKey(delivery.partition);
    uncommitted.add(delivery);
    if (kind == Kind.HEARTBEAT || (kind == Kind.RECORDS && (givenBack || !delivery.hasRecords()))) {
      delivery.done = true;
      commitDone();
    } else {
      waiting.add(delivery);
      member.lock.notify();
    }
  }

  /** Returns the oldest response whose partition has no running handler, or null. */
  Delivery start() {
    for (var each = waiting.iterator(); each.hasNext() && !ending(); ) {
      Delivery delivery = each.next();
      if (running.putIfAbsent(delivery.partition, delivery) == null) {
        each.remove();
        if (delivery.response.getKind() == Kind.ASSIGNED) {
          assigned.add(delivery.partition);
          lost.remove(delivery.partition);
        } else if (delivery.response.getKind() == Kind.REVOKED) {
          assigned.remove(delivery.partition);
        }
        return delivery;
      }
    }
    return null;
  }

  /** Takes the result of a handler, whose error is null if it has succeeded. */
  void finish(Delivery delivery, Throwable error) {
    running.remove(delivery.partition);
    if (error == null) {
      delivery.done = true;
      if (!commitDone() && version > 0) {
        commitAlone(delivery);
      }
      reportPause(delivery.partition);
    } else if (delivery.commitFailure != null && hasCause(error, delivery.commitFailure)) {
      rejoining = true;
    } else {
      member.fail(error);
    }
    if (ending()) {
      member.signal.raise();
    }
  }

  private static boolean hasCause(Throwable error, Throwable cause) {
    return error != null && (error == cause || hasCause(error.getCause(), cause));
  }

  /** Commits the oldest responses as far as they are done, and returns whether there are any. */
  private boolean commitDone() {
    var request = ConsumeRequest.newBuilder();
    while (!uncommitted.isEmpty() && uncommitted.peek().done) {
      Delivery oldest = uncommitted.remove();
      withStart(request.setCommit(oldest.response.getId()), oldest);
    }
    if (request.getCommit() > 0) {
      send(request);
      if (confirmations.isEmpty()) {
        call.resetSilence();
      }
    }
    return request.getCommit() > 0;
  }

  /** Commits a response that is done before earlier ones. */
  private void commitAlone(Delivery delivery) {
    uncommitted.remove(delivery);
    if (delivery.hasRecords()) {
      send(position(delivery, delivery.lastOffset()));
    } else {
      send(withStart(ConsumeRequest.newBuilder().addNotices(delivery.response.getId()), delivery));
    }
  }

  private static ConsumeRequest.Builder withStart(
      ConsumeRequest.Builder request, Delivery delivery) {
    return delivery.start == null
        ? request
        : request.addStarts(at(delivery.partition, delivery.start));
  }

  private static PartitionStart.Builder at(Partition partition, long offset) {
    return PartitionStart.newBuilder()
        .setStream(partition.stream())
        .setPartition(partition.number())
        .setOffset(offset);
  }

  private static PartitionName name(Partition partition) {
    return PartitionName.newBuilder()
        .setStream(partition.stream())
        .setPartition(partition.number())
        .build();
  }

  private static ConsumeRequest.Builder position(Delivery delivery, long handled) {
    return ConsumeRequest.newBuilder().addPositions(at(delivery.partition, handled + 1));
  }

  Confirmation commit(StoredMessage message) {
    Delivery delivery = running.get(new Partition(message.stream(), message.partition()));
    if (delivery == null
        || !delivery.hasRecords()
        || message.offset() < delivery.messages.get(0).offset()
        || message.offset() > delivery.lastOffset()) {
      throw notRunning(message);
    }
    requireVersion("commit a part of a batch");
    var confirmation = new Confirmation(delivery);
    if (call.end() != null) {
      confirmation.answer(call.end());
    } else {
      if (confirmations.isEmpty()) {
        call.resetSilence();
      }
      confirmations.add(confirmation);
      send(position(delivery, message.offset()).setConfirm(true));
    }
    return confirmation;
  }

  static IllegalStateException notRunning(StoredMessage message) {
    return new IllegalStateException(
        message + " can be committed only while the handler that has got it is running");
  }

  private void confirm(List<PartitionName> names) {
    names.forEach(name -> lost.add(new Partition(name.getStream(), name.getPartition())));
    Confirmation confirmation = confirmations.poll(); // null if the call has been given up
    if (confirmation != null) {
      confirmation.answer(
          lost.contains(confirmation.delivery.partition)
              ? new LiftbridgeException(Reason.ABORTED, "the member has lost the partition", null)
              : null);
    }
  }

  /** Tells the server if a partition has been paused or resumed, unless its batch is running. */
  void reportPause(Partition partition) {
    boolean wanted = member.paused.contains(partition);
    if (wanted == paused.contains(partition)) {
      return;
    }
    Delivery current = running.get(partition);
    if (!wanted) {
      paused.remove(partition);
      send(ConsumeRequest.newBuilder().addResume(name(partition)));
    } else if (current == null || !current.hasRecords()) {
      paused.add(partition);
      unansweredPauses.merge(partition, 1, Integer::sum);
      send(ConsumeRequest.newBuilder().addPause(name(partition)));
      for (Delivery delivery : waiting) {
        delivery.done = delivery.hasRecords() && delivery.partition.equals(partition);
      }
      waiting.removeIf(delivery -> delivery.done);
      commitDone();
    }
  }

  void requireVersion(String action) {
    if (version == 0) {
      throw tooOld(action);
    }
  }

  private static LiftbridgeException tooOld(String action) {
    String text = "the server is too old to " + action + "; upgrade it to 0.10.0 or newer";
    return new LiftbridgeException(Reason.UNIMPLEMENTED, text, null);
  }
}
