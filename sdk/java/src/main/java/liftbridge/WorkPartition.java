package liftbridge;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import liftbridge.proto.Open;
import liftbridge.proto.WorkRequest;
import liftbridge.proto.WorkResponse;

/**
 * A worker's side of the protocol in one partition (docs/reference/queue-protocol.md). The worker's
 * lock guards it.
 *
 * <p>A job is in the reserve until it starts, and then in {@code working} until its result is
 * confirmed. A broken call loses the reserve, and the next call reclaims the rest. The sequence of
 * a request is its time in microseconds, so {@code received} tells both the round trip and how long
 * the reserve is valid.
 */
final class WorkPartition {
  private static final long SILENCE_MS =
      6_000; // leaves time to reclaim the jobs within the lease of 10 s
  private static final long BUSY_MS = 1_000;

  /** The result of each job that has succeeded. */
  static final WorkRequest DONE = WorkRequest.getDefaultInstance();

  /** A job that the worker holds. */
  static final class Held {
    final WorkPartition partition;
    final Job job;
    final boolean suspect; // whether it may have been with a worker before
    private WorkRequest result;
    private long sequence = Long.MAX_VALUE; // of the request that has carried the result

    private Held(WorkPartition partition, Job job, boolean suspect) {
      this.partition = partition;
      this.job = job;
      this.suspect = suspect;
    }
  }

  private final Task worker;
  private final Open.Builder open;
  private final Backoff backoff;
  private final Deque<Held> reserve = new ArrayDeque<>();
  private final Map<Long, Held> working = new HashMap<>();
  private final WorkRequest.Builder next = WorkRequest.newBuilder();
  private Call<WorkRequest, Decoded<WorkResponse>> call;
  private boolean unhurried;
  private boolean dirty;
  private boolean leaving;
  private boolean failed;
  private long originNanos;
  private long sequence;
  private long received;
  private long extended;
  private long reserveMicros;
  private long roundTripMicros;
  private long busyUntil;
  private int credit;

  WorkPartition(Task worker, Open open) {
    this.worker = worker;
    this.open = open.toBuilder();
    // ABORTED means that the lease has ended. A server may not know yet of a partition that another
    // one has listed.
    backoff =
        new Backoff(
            worker.client.hooks,
            worker.name + "/" + open.getPartition(),
            Reason.ABORTED,
            Reason.PARTITION_NOT_FOUND);
  }

  private long micros() {
    return (System.nanoTime() - originNanos) / 1_000;
  }

  /**
   * Handles responses, and keeps the call open and the lease alive. Throws an error that is not
   * retried.
   */
  void advance() {
    if (call != null) {
      call.watch(call.answered() ? SILENCE_MS : Call.SILENCE_MS);
      LiftbridgeException end = call.end();
      for (Decoded<WorkResponse> response; (response = call.poll()) != null; ) {
        receive(response.header(), response.messages());
      }
      if (end != null) {
        call = null;
        reserve.clear();
        if (!finished() && !backoff.retry(end)) {
          failed = true;
          throw end;
        }
      } else if (reserveMicros > 0 && micros() - extended > reserveMicros / 4) {
        extend();
      }
    }
    if (call == null && !finished() && backoff.due()) {
      connect();
    }
  }

  private void connect() {
    call =
        new Call<>(
            worker.client.servers,
            Decoded.work(open.getStream(), open.getPartition()),
            worker.signal);
    originNanos = System.nanoTime();
    sequence = 1;
    received = reserveMicros = roundTripMicros = credit = 0;
    leaving = false;
    next.clear();
    open.setAttempt(open.getAttempt() + 1).clearWorking();
    working.forEach(
        (offset, running) -> {
          open.addWorkingBuilder().setOffset(offset).setDelivery(running.job.delivery());
          if (running.result != null) {
            report(running);
          }
        });
    call.send(WorkRequest.newBuilder().setSequence(sequence).setOpen(open).build());
  }

  private void receive(WorkResponse response, List<StoredMessage> jobs) {
    backoff.reset();
    if (response.getLostCount() > 0) {
      var lost = new HashSet<>(response.getLostList());
      reserve.removeIf(held -> lost.contains(held.job.message().offset()));
      working.keySet().removeAll(lost);
    }
    if (response.hasOpened()) {
      reserveMicros = 1_000L * response.getOpened().getReserveMs();
      unhurried =
          !response.getOpened().getOrdered(); // the next job of a key waits for the confirmation
      extend(); // measures the round trip without the time to connect
    }
    if (response.getReceived() > received) {
      received = response.getReceived();
      long elapsed = Math.max(1, micros() - received);
      if (!response.hasOpened() && (roundTripMicros == 0 || elapsed < roundTripMicros)) {
        roundTripMicros = elapsed;
      }
    }
    if (response.getConfirmed() > 0) {
      working.values().removeIf(running -> running.sequence <= response.getConfirmed());
    }
    boolean suspect = response.getDeliveriesCount() > 0;
    for (int index = 0; index < jobs.size(); index++) {
      int delivery = suspect ? response.getDeliveries(index) : 1;
      reserve.add(new Held(this, new Job(jobs.get(index), delivery), suspect));
    }
    if (!jobs.isEmpty()) {
      busyUntil = Signal.now() + BUSY_MS;
    }
  }

  private WorkRequest.Builder request() {
    dirty = true;
    return next;
  }

  private void extend() {
    extended = micros();
    request().setExtend(true);
  }

  private void report(Held running) {
    running.sequence =
        sequence + 1; // the next request has at least this sequence, and no earlier one has
    if (running.result == DONE) {
      request().addDone(running.job.message().offset());
    } else {
      request().mergeFrom(running.result);
    }
  }

  /** Sends what has been gathered as one request. */
  void flush() {
    if (!dirty) {
      return;
    }
    if (call != null && !leaving) {
      sequence = Math.max(sequence + 1, micros());
      call.send(next.setSequence(sequence).setUnhurried(unhurried).build());
    }
    next.clear();
    dirty = false;
  }

  /** Returns whether this partition has had jobs lately, and so gets a share of the credit. */
  boolean busy() {
    return !reserve.isEmpty() || !working.isEmpty() || Signal.now() < busyUntil;
  }

  long roundTripMicros() {
    return roundTripMicros;
  }

  /** Changes the credit, unless the change is too small to be worth a request. */
  void setCredit(int wanted) {
    if (Math.abs(wanted - credit) > credit / 8) {
      credit = wanted;
      request().setCredit(wanted);
    }
  }

  /** Returns whether there is a job in the reserve that no other worker can have been given. */
  boolean canStart() {
    return !reserve.isEmpty() && call.end() == null && micros() < received + reserveMicros;
  }

  Held start() {
    Held running = reserve.remove();
    working.put(running.job.message().offset(), running);
    request().addStart(running.job.message().offset());
    return running;
  }

  void finish(Held running, WorkRequest result) {
    if (working.get(running.job.message().offset()) == running) { // otherwise the job is lost
      running.result = result;
      report(running);
    }
  }

  /** Gives the reserve to other workers, and asks for no more jobs. */
  void release() {
    setCredit(0);
    reserve.forEach(held -> request().addRelease(held.job.message().offset()));
    reserve.clear();
  }

  /** Asks the server to store the results and to end the call. No job may be running. */
  void leave() {
    if (call != null && !leaving) {
      leaving = true;
      call.closeSending();
    }
  }

  boolean finished() {
    return failed || (worker.stopping && call == null && working.isEmpty());
  }

  void cancel() {
    if (call != null) {
      call.cancel();
    }
  }
}
