package liftbridge;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import liftbridge.WorkPartition.Held;
import liftbridge.proto.Failure;
import liftbridge.proto.Open;
import liftbridge.proto.WorkRequest;

/**
 * Runs the jobs of a queue in all partitions of its stream, each at least once. Closing the worker
 * returns the jobs that it has not started, and waits for the others.
 *
 * <p>The worker's own thread maintains the calls, so a slow job stays alive. Each handler has a
 * thread too, which takes its next job from the reserve without waiting for that thread or for the
 * server.
 *
 * <p>Starts and results are sent at once, except between short jobs, which share a request for 2
 * ms. A job that crashes the process meanwhile comes again as a suspect, whose start and result
 * never wait.
 */
public final class Worker extends Task {
  static final int DEFAULT_CONCURRENCY = 1;
  private static final int MAX_CREDIT = 10_000;
  private static final int MAX_DELIVERIES = 1_000_000;
  private static final long MAX_RETRY_DELAY_MS = Duration.ofDays(7).toMillis();
  private static final int MAX_RESERVE_BYTES = 16 << 20;
  private static final int MAX_REASON_LENGTH = 1_000;
  private static final long LEAVE_MS = 15_000;
  private static final long SHORT_JOB_MICROS = 500;
  private static final long BATCH_MS = 2;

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
  private final PartitionCounter counter;
  private LiftbridgeException failure;

  private final Object lock = new Object();
  private final List<WorkPartition> partitions = new ArrayList<>();
  private int nextPartition;
  private int runningJobs;
  private volatile boolean batching; // whether the worker's own thread has to send the requests
  private double jobMicros; // moving averages, which are 0 before the first job has ended
  private double jobBytes;

  /**
   * The settings of a worker. Those of the queue apply to all its workers. The most recently
   * connected worker that sets one decides, unless an operator has set it.
   */
  public static final class Builder {
    private final Client client;
    private final Open.Builder open;
    private int concurrency = DEFAULT_CONCURRENCY;

    Builder(Client client, String group, String stream) {
      this.client = client;
      open = Open.newBuilder().setGroup(group).setStream(stream);
    }

    /** Sets how many jobs run at once. The default is 1. */
    public Builder concurrency(int concurrency) {
      if (concurrency < 1 || concurrency > MAX_CREDIT) {
        throw new IllegalArgumentException("concurrency must be between 1 and " + MAX_CREDIT);
      }
      this.concurrency = concurrency;
      return this;
    }

    /** Sets after how many deliveries a job becomes a dead letter. A new queue has 5. */
    public Builder maxDeliveries(int maxDeliveries) {
      if (maxDeliveries < 1 || maxDeliveries > MAX_DELIVERIES) {
        throw new IllegalArgumentException("maxDeliveries must be between 1 and " + MAX_DELIVERIES);
      }
      open.setMaxDeliver(maxDeliveries);
      return this;
    }

    /** Sets the delay after a job's first failure, which then doubles. A new queue has 1 s. */
    public Builder retryDelay(Duration delay) {
      open.setRetryDelayMs((int) Units.millis("retryDelay", delay, 1, MAX_RETRY_DELAY_MS));
      return this;
    }

    /** Limits the delay after a failure. A new queue has five minutes. */
    public Builder maxRetryDelay(Duration delay) {
      open.setMaxRetryDelayMs((int) Units.millis("maxRetryDelay", delay, 1, MAX_RETRY_DELAY_MS));
      return this;
    }

    /**
     * Runs the jobs of each key one at a time, in the order of their offsets. The queue then stays
     * ordered until an operator turns the order off.
     */
    public Builder ordered(boolean ordered) {
      open.setOrdered(ordered);
      return this;
    }

    /** Starts the worker. The first worker of a group creates the queue, at the oldest message. */
    public Worker start(Handler handler) {
      var worker = new Worker(this, Objects.requireNonNull(handler, "handler"));
      worker.launch();
      return worker;
    }
  }

  private Worker(Builder settings, Handler handler) {
    super(
        settings.client, "worker " + settings.open.getGroup() + " of " + settings.open.getStream());
    open = settings.open.clone().setWorker(UUID.randomUUID().toString()).build();
    this.handler = handler;
    counter = new PartitionCounter(this, open.getStream());
    for (int count = 0; count < settings.concurrency; count++) {
      var watch = watch(HandlerWatch.DEFAULT_LIMIT_MS, "");
      threads.add(daemon(name, () -> runJobs(watch)));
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
        if (batching) {
          Thread.sleep(BATCH_MS);
        }
        synchronized (lock) {
          advance();
          if (stopping && runningJobs == 0) {
            partitions.forEach(WorkPartition::release);
            flush();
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
      counter.cancel();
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
      stopOnError(() -> addPartitions(counter.poll()));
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
    }
    batching = false;
    flush();
    wakeHandler();
  }

  private void flush() {
    partitions.forEach(WorkPartition::flush);
  }

  private void stopOnError(Runnable step) {
    try {
      step.run();
    } catch (LiftbridgeException error) {
      failure = failure == null ? error : failure;
      stopping = true;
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
  private Held startJob() {
    for (int tried = 0; tried < partitions.size() && !stopping; tried++) {
      if (tried > 0 || !batching) { // the jobs of one partition can share a request
        nextPartition = (nextPartition + 1) % partitions.size();
      }
      WorkPartition partition = partitions.get(nextPartition);
      if (partition.canStart()) {
        Held running = partition.start();
        runningJobs++;
        wakeHandler();
        return running;
      }
    }
    return null;
  }

  private void runJobs(HandlerWatch watch) {
    for (Held running = awaitJob(); running != null; ) {
      long began = System.nanoTime();
      watch.begin(running.job.message());
      WorkRequest result = runJob(running.job);
      watch.end();
      double micros = Math.max(1, (System.nanoTime() - began) / 1e3);
      synchronized (lock) {
        jobMicros = average(jobMicros, micros);
        jobBytes = average(jobBytes, running.job.message().value().length);
        runningJobs--;
        running.partition.finish(running, result);
        boolean wasSuspect = running.suspect;
        running = startJob();
        if (running == null || running.suspect || wasSuspect || jobMicros >= SHORT_JOB_MICROS) {
          flush();
        } else if (!batching) {
          batching = true;
          signal.raise();
        }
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
  private Held awaitJob() {
    synchronized (lock) {
      Held running;
      while ((running = startJob()) == null && !stopping) {
        try {
          lock.wait();
        } catch (InterruptedException late) {
          // It was meant for a job that has ended. Only closing the worker ends its threads.
        }
      }
      flush();
      return running;
    }
  }

  private WorkRequest runJob(Job job) {
    StoredMessage message = job.message();
    WorkRequest result = WorkPartition.DONE;
    try {
      client.hooks.handle(message, 1, () -> handler.handle(job));
    } catch (RejectException rejection) {
      var failure = failure(message, String.valueOf(rejection.getMessage()));
      result = WorkRequest.newBuilder().addReject(failure).build();
    } catch (
        Throwable error) { // an Error too, because the job would otherwise be kept alive forever
      Client.LOG.log(
          Level.WARNING,
          name + ": job " + message.partition() + "/" + message.offset() + " has failed",
          error);
      result = WorkRequest.newBuilder().addRetry(failure(message, error.toString())).build();
    }
    Thread.interrupted(); // a flag that the handler has left must not fail the next job
    return result;
  }

  private static Failure failure(StoredMessage message, String reason) {
    String shortened = reason.substring(0, Math.min(reason.length(), MAX_REASON_LENGTH));
    return Failure.newBuilder().setOffset(message.offset()).setReason(shortened).build();
  }
}
