package liftbridge;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import liftbridge.WorkPartition.Running;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.Failure;
import liftbridge.proto.FetchMetadataRequest;
import liftbridge.proto.FetchMetadataResponse;
import liftbridge.proto.Open;
import liftbridge.proto.WorkRequest;

/**
 * Runs the jobs of a queue in all partitions of its stream, each at least once. Closing the worker
 * returns the jobs that it has not started, and waits for the others.
 *
 * <p>The worker's own thread maintains the calls, so a slow job stays alive. Each handler has a
 * thread too, which takes its next job from the reserve without waiting for that thread or for the
 * server.
 */
public final class Worker extends Task {
  private static final int MAX_CREDIT = 10_000;
  private static final int MAX_RESERVE_BYTES = 16 << 20;
  private static final int MAX_REASON_LENGTH = 1_000;
  private static final long DISCOVERY_MS = 5_000;
  private static final long LEAVE_MS = 15_000;

  /** Runs in as many threads at once as the concurrency allows. */
  @FunctionalInterface
  public interface Handler {
    /**
     * Does a job. After an exception the job is retried later, unless that is a {@link
     * RejectException}.
     */
    void handle(Job job) throws Exception;
  }

  private final Open open;
  private final Handler handler;
  private final List<Thread> threads = new ArrayList<>();

  // Only the worker's own thread uses these.
  private final Backoff discoveryBackoff;
  private Call<FetchMetadataRequest, FetchMetadataResponse> discovery;
  private long discoverAt;
  private LiftbridgeException failure;

  private final Object lock = new Object();
  private final List<WorkPartition> partitions = new ArrayList<>();
  private int nextPartition;
  private int runningJobs;
  private double jobMicros; // moving averages, which are 0 before the first job has ended
  private double jobBytes;

  /** The settings of a worker. */
  public static final class Builder {
    private final Client client;
    private final Open open;
    private int concurrency = 1;

    Builder(Client client, String group, String stream) {
      this.client = client;
      open = Open.newBuilder().setGroup(group).setStream(stream).build();
    }

    /** Sets how many jobs run at once. The default is 1. */
    public Builder concurrency(int concurrency) {
      if (concurrency < 1 || concurrency > MAX_CREDIT) {
        throw new IllegalArgumentException("concurrency must be between 1 and " + MAX_CREDIT);
      }
      this.concurrency = concurrency;
      return this;
    }

    /** Starts the worker. The first worker of a group creates the queue, at the oldest message. */
    public Worker start(Handler handler) {
      var worker = new Worker(this, handler);
      worker.launch();
      return worker;
    }
  }

  private Worker(Builder settings, Handler handler) {
    super(
        settings.client, "worker " + settings.open.getGroup() + " of " + settings.open.getStream());
    open = settings.open.toBuilder().setWorker(UUID.randomUUID().toString()).build();
    this.handler = handler;
    discoveryBackoff = new Backoff(name);
    for (int count = 0; count < settings.concurrency; count++) {
      threads.add(newThread(this::runJobs));
    }
  }

  /**
   * Returns the credit of the worker protocol, which covers the time from a result to the next job.
   */
  static int credit(int concurrency, double roundTripMicros, double jobMicros, double jobBytes) {
    if (jobMicros == 0) {
      return concurrency;
    }
    double ahead = concurrency * (2 * roundTripMicros + 25_000) / jobMicros;
    return (int)
        Math.min(
            MAX_CREDIT,
            concurrency + Math.round(Math.min(ahead, MAX_RESERVE_BYTES / (jobBytes + 1))));
  }

  @Override
  boolean inOwnThread() {
    return super.inOwnThread() || threads.contains(Thread.currentThread());
  }

  @Override
  void run() throws InterruptedException {
    addPartitions(1); // its call reports a missing stream
    threads.forEach(Thread::start);
    try {
      for (long deadline = Long.MAX_VALUE; ; signal.await()) {
        synchronized (lock) {
          advance();
          if (stopping && runningJobs == 0) {
            partitions.forEach(WorkPartition::release);
            partitions.forEach(WorkPartition::flush);
            partitions.forEach(WorkPartition::leave);
            deadline = Math.min(deadline, Signal.now() + LEAVE_MS);
            if (partitions.stream().allMatch(WorkPartition::finished)) {
              break;
            } else if (Signal.now() > deadline) {
              Client.LOG.log(
                  Level.WARNING,
                  name + " could not report its last results, so those jobs will run again");
              break;
            }
          }
        }
      }
    } finally {
      synchronized (lock) {
        stopping = true;
        partitions.forEach(WorkPartition::cancel);
        lock.notifyAll();
      }
      if (discovery != null) {
        discovery.cancel();
      }
      for (Thread thread : threads) {
        thread.join();
      }
    }
    if (failure != null) {
      throw failure;
    }
  }

  private void advance() {
    if (!stopping) {
      stopOnError(this::discover);
    }
    partitions.forEach(partition -> stopOnError(partition::advance));
    long busy = partitions.stream().filter(WorkPartition::busy).count();
    for (WorkPartition partition : partitions) {
      if (stopping) {
        partition.release();
      } else {
        int total = credit(threads.size(), partition.roundTripMicros(), jobMicros, jobBytes);
        partition.setCredit(
            partition.busy() ? (int) Math.ceil((double) total / Math.max(1, busy)) : 1);
      }
      partition.flush();
    }
    wakeHandler();
  }

  private void stopOnError(Runnable step) {
    try {
      step.run();
    } catch (LiftbridgeException error) {
      failure = failure == null ? error : failure;
      stopping = true;
    }
  }

  /** Asks for the number of partitions from time to time, because the stream can get more. */
  private void discover() {
    if (discovery == null) {
      if (Signal.now() >= discoverAt && discoveryBackoff.due()) {
        discovery = new Call<>(client.servers, APIGrpc.getFetchMetadataMethod(), signal);
        discovery.send(FetchMetadataRequest.newBuilder().addStreams(open.getStream()).build());
        discovery.closeSending();
      }
      return;
    }
    discovery.watch(Call.SILENCE_MS);
    LiftbridgeException end = discovery.end();
    if (end == null) {
      return;
    }
    FetchMetadataResponse response = discovery.poll();
    discovery = null;
    if (response != null) {
      response
          .getStreamMetadataList()
          .forEach(stream -> addPartitions(stream.getPartitionsCount()));
      discoveryBackoff.reset();
      discoverAt = Signal.now() + DISCOVERY_MS;
    } else if (!discoveryBackoff.retry(end)) {
      throw end;
    }
  }

  private void addPartitions(int count) {
    while (partitions.size() < count) {
      partitions.add(
          new WorkPartition(this, open.toBuilder().setPartition(partitions.size()).build()));
    }
  }

  /** Wakes one handler if there is a job for it. That one wakes the next. */
  private void wakeHandler() {
    if (runningJobs < threads.size() && partitions.stream().anyMatch(WorkPartition::canStart)) {
      lock.notify();
    }
  }

  /** Starts a job of the next partition that has one, or returns null. */
  private Running startJob() {
    for (int tried = 0; tried < partitions.size() && !stopping; tried++) {
      nextPartition = (nextPartition + 1) % partitions.size();
      WorkPartition partition = partitions.get(nextPartition);
      if (partition.canStart()) {
        Running running = partition.start();
        partition.flush();
        runningJobs++;
        wakeHandler();
        return running;
      }
    }
    return null;
  }

  private void runJobs() {
    for (Running running = awaitJob(); running != null; ) {
      long began = System.nanoTime();
      WorkRequest result = runJob(running.job);
      double micros = Math.max(1, (System.nanoTime() - began) / 1e3);
      WorkPartition partition = running.partition;
      synchronized (lock) {
        jobMicros = average(jobMicros, micros);
        jobBytes = average(jobBytes, running.job.message().value().size());
        runningJobs--;
        partition.finish(running, result);
        running = startJob(); // in the same partition, one request carries the result and the start
        partition.flush();
      }
      if (running == null) {
        signal.raise(); // the credit may be too low, or the worker may be waiting to leave
        running = awaitJob();
      }
    }
  }

  private static double average(double before, double sample) {
    return before == 0 ? sample : before + (sample - before) / 8;
  }

  /** Returns a started job, or null when the worker stops. */
  private Running awaitJob() {
    synchronized (lock) {
      Running running;
      while ((running = startJob()) == null && !stopping) {
        try {
          lock.wait();
        } catch (InterruptedException late) {
          // It was meant for a job that has ended. Only closing the worker ends its threads.
        }
      }
      return running;
    }
  }

  private WorkRequest runJob(Job job) {
    StoredMessage message = job.message();
    var result = WorkRequest.newBuilder();
    try {
      handler.handle(job);
      result.addDone(message.offset());
    } catch (RejectException rejection) {
      result.addReject(failure(message, String.valueOf(rejection.getMessage())));
    } catch (
        Throwable error) { // an Error too, because the job would otherwise be kept alive forever
      Client.LOG.log(
          Level.WARNING,
          name + ": job " + message.partition() + "/" + message.offset() + " has failed",
          error);
      result.addRetry(failure(message, error.toString()));
    }
    Thread.interrupted(); // a flag that the handler has left must not fail the next job
    return result.build();
  }

  private static Failure failure(StoredMessage message, String reason) {
    String shortened = reason.substring(0, Math.min(reason.length(), MAX_REASON_LENGTH));
    return Failure.newBuilder().setOffset(message.offset()).setReason(shortened).build();
  }
}
