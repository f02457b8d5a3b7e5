package liftbridge;

import java.security.SecureRandom;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.atomic.AtomicBoolean;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.AppendRequest;

/**
 * Gives each append a producer number, by which the leader recognizes it if it is resent.
 *
 * <p>A producer id has one append in flight at a time, so appends do not wait for each other. It is
 * used again if the outcome is known, because the leader has to remember each id for minutes.
 */
final class Appender {
  private static final long MAX_IDLE_MS = 60_000; // leaders remember an id for twice as long
  private static final int MAX_IDLE_IDS = 1_000;

  private record Sequence(String stream, long producer, long next, long usedAt) {}

  private final Client client;
  private final SecureRandom random = new SecureRandom();
  private final Deque<Sequence> idle = new ArrayDeque<>(); // the most recently used first

  Appender(Client client) {
    this.client = client;
  }

  Ack append(AppendRequest.Builder request) throws InterruptedException {
    Sequence sequence = take(request.getStream());
    var first = request.setProducer(sequence.producer).setNumber(sequence.next).build();
    long began = System.nanoTime();
    var resent = new AtomicBoolean();
    try {
      var response =
          client.call(
              APIGrpc.getAppendMethod(),
              first,
              () -> {
                resent.set(true);
                return request.setAge(1 + (int) ((System.nanoTime() - began) / 1_000_000)).build();
              });
      putBack(sequence);
      report(first, began, null);
      return new Ack(response.getPartition(), response.getAck().getOffset());
    } catch (LiftbridgeException error) {
      // The leader looks for a duplicate before it checks the condition. Other refusals say nothing
      // about an earlier attempt.
      boolean conflict = error instanceof ConflictException;
      if (conflict && !resent.get()) {
        putBack(sequence);
      }
      boolean unanswered = resent.get() || error.errorClass() != ErrorClass.PERMANENT;
      boolean doubted = unanswered && !conflict && !error.is(Reason.MESSAGE_TOO_LARGE);
      LiftbridgeException failure = doubted ? error.inDoubt() : error;
      report(first, began, failure);
      throw failure;
    } catch (IllegalStateException closed) {
      if (!resent.get()) {
        throw closed;
      }
      var failure =
          new LiftbridgeException(Reason.CANCELLED, closed.getMessage(), closed).inDoubt();
      report(first, began, failure);
      throw failure;
    }
  }

  private void report(AppendRequest request, long began, LiftbridgeException error) {
    client.hooks.published(
        request.getStream(), request.getEventsCount(), request.getSerializedSize(), began, error);
  }

  private synchronized Sequence take(String stream) {
    while (!idle.isEmpty()
        && (idle.size() > MAX_IDLE_IDS || idle.getLast().usedAt + MAX_IDLE_MS < Signal.now())) {
      idle.removeLast();
    }
    for (var each = idle.iterator(); each.hasNext(); ) {
      Sequence sequence = each.next();
      if (sequence.stream.equals(stream)) {
        each.remove();
        return sequence;
      }
    }
    return new Sequence(stream, random.nextLong() | 1, 0, 0); // the id is never 0
  }

  private synchronized void putBack(Sequence used) {
    idle.addFirst(new Sequence(used.stream, used.producer, used.next + 1, Signal.now()));
  }
}
