package liftbridge;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Grpc;
import io.grpc.Metadata;
import io.grpc.Status;
import java.io.IOException;
import java.net.SocketAddress;
import java.util.HashMap;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Predicate;
import liftbridge.FakeServer.Peer;
import liftbridge.proto.APIGrpc;
import liftbridge.proto.BatchRefusal;
import liftbridge.proto.ConsumeResponse;
import liftbridge.proto.ConsumeResponse.Kind;
import liftbridge.proto.FetchMetadataResponse;
import liftbridge.proto.FetchPartitionMetadataResponse;
import liftbridge.proto.Opened;
import liftbridge.proto.PartitionMetadata;
import liftbridge.proto.PartitionName;
import liftbridge.proto.PublishAsyncError;
import liftbridge.proto.PublishBatchResponse;
import liftbridge.proto.QueueGrpc;
import liftbridge.proto.Record;
import liftbridge.proto.RecordBatch;
import liftbridge.proto.WorkRequest;
import liftbridge.proto.WorkResponse;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.function.Executable;

/** What the library sends when a call breaks at a chosen moment. */
@Timeout(60)
class ProtocolTest {
  private FakeServer server;
  private Client client;

  @BeforeEach
  void start() throws IOException {
    server = new FakeServer();
    var tokens = new AtomicInteger();
    client =
        Client.builder(server.address())
            .ignoreEnvironment()
            .token(() -> "token" + tokens.incrementAndGet())
            .build();
  }

  @AfterEach
  @Timeout(60)
  void stop() {
    server.close();
    client.close();
  }

  private static Throwable failureOf(CompletableFuture<?> future) {
    return assertThrows(ExecutionException.class, future::get).getCause();
  }

  @Test
  void producerResendsWithTheSameNumbersAndANewToken() throws Exception {
    var producer = client.producer("orders").start();
    var result = producer.send(Message.of("ann", "tea"));
    var broken = server.accept(APIGrpc.getPublishBatchesMethod());
    var sent = broken.take();
    broken.fail(Status.UNAVAILABLE, Reason.UNAVAILABLE);

    var call = server.accept(APIGrpc.getPublishBatchesMethod());
    var resent = call.take();
    assertTrue(resent.getAge() > 0);
    assertEquals(sent, resent.toBuilder().clearAge().build());
    var token = Call.key("authorization");
    assertNotEquals(broken.headers().get(token), call.headers().get(token));
    call.send(
        PublishBatchResponse.newBuilder()
            .setCorrelationId(resent.getCorrelationId())
            .addPartitions(2)
            .addOffsets(7)
            .build());
    producer.flush();
    assertEquals(new Ack(2, 7), result.getNow(null));
    producer.close();
    assertThrows(IllegalStateException.class, () -> producer.send(Message.of("ann", "late")));
  }

  @Test
  void refusalFailsItsMessage() throws Exception {
    var result = client.producer("orders").start().send(Message.of("ann", "tea"));
    var call = server.accept(APIGrpc.getPublishBatchesMethod());
    var refusal =
        BatchRefusal.newBuilder()
            .addIndexes(0)
            .setError(PublishAsyncError.newBuilder().setReasonCode("READONLY"));
    call.send(
        PublishBatchResponse.newBuilder()
            .setCorrelationId(call.take().getCorrelationId())
            .addOffsets(-1)
            .addRefusals(refusal)
            .build());
    assertEquals("READONLY", ((LiftbridgeException) failureOf(result)).reason());
  }

  @Test
  void failureWithoutAFutureFailsTheNextFlushOrClose() throws Exception {
    var producer = client.producer("orders").start();
    for (Executable wait : List.<Executable>of(producer::flush, producer::close)) {
      producer.flush();
      producer.enqueue(Message.of("ann", "tea"));
      var call = server.accept(APIGrpc.getPublishBatchesMethod());
      call.take();
      call.fail(Status.PERMISSION_DENIED, Reason.PERMISSION_DENIED);
      var error = assertThrows(LiftbridgeException.class, wait);
      assertEquals("PERMISSION_DENIED", error.reason());
      assertTrue(error.is(Reason.OUTCOME_UNKNOWN));
    }
  }

  @Test
  void refusalIsInDoubtOnlyAfterAResend() throws Exception {
    var producer = client.producer("orders").start();
    var result = producer.send(Message.of("ann", "tea"));
    var broken = server.accept(APIGrpc.getPublishBatchesMethod());
    broken.take();
    broken.fail(Status.UNAVAILABLE, Reason.UNAVAILABLE);
    var call = server.accept(APIGrpc.getPublishBatchesMethod());
    var refusal =
        PublishBatchResponse.newBuilder()
            .setError(PublishAsyncError.newBuilder().setReasonCode("READONLY"));
    call.send(refusal.setCorrelationId(call.take().getCorrelationId()).build());
    assertTrue(((LiftbridgeException) failureOf(result)).is(Reason.OUTCOME_UNKNOWN));

    result = producer.send(Message.of("ann", "milk"));
    call.send(refusal.setCorrelationId(call.take().getCorrelationId()).build());
    assertFalse(((LiftbridgeException) failureOf(result)).is(Reason.OUTCOME_UNKNOWN));
  }

  @Test
  void memberWithAFixedIdEndsWhenItIsReplaced() throws Exception {
    var member = client.member("billing", "orders").consumerId("pod-1").start(messages -> {});
    var call = server.accept(APIGrpc.getConsumeMethod());
    assertEquals("pod-1", call.take().getOpen().getConsumerId());
    call.fail(Status.ABORTED, Reason.MEMBER_REPLACED);
    assertEquals("MEMBER_REPLACED", ((LiftbridgeException) failureOf(member.done())).reason());
  }

  @Test
  void newOnlySubscriptionKeepsItsPlace() throws Exception {
    var offsets = new LinkedBlockingQueue<Long>();
    var starting =
        new FutureTask<>(
            () ->
                client
                    .subscription("orders", 0)
                    .newOnly()
                    .start(each -> offsets.add(each.offset())));
    new Thread(starting).start();
    var streams = server.accept(APIGrpc.getFetchMetadataMethod());
    streams.send(FetchMetadataResponse.getDefaultInstance());
    streams.end();
    var lookup = server.accept(APIGrpc.getFetchPartitionMetadataMethod());
    lookup.send(
        FetchPartitionMetadataResponse.newBuilder()
            .setMetadata(PartitionMetadata.newBuilder().setHighWatermark(4))
            .build());
    lookup.end();
    server.accept(APIGrpc.getSubscribeBatchesMethod()).fail(Status.UNAVAILABLE, Reason.UNAVAILABLE);

    var call = server.accept(APIGrpc.getSubscribeBatchesMethod());
    assertEquals(5, call.take().getStartOffset());
    call.send(RecordBatch.newBuilder().addRecords(Record.newBuilder().setOffset(5)).build());
    call.fail(Status.UNAVAILABLE, Reason.UNAVAILABLE);

    call = server.accept(APIGrpc.getSubscribeBatchesMethod());
    assertEquals(6, call.take().getStartOffset());
    call.fail(Status.NOT_FOUND, Reason.STREAM_DELETED);
    assertEquals(
        "STREAM_DELETED", ((LiftbridgeException) failureOf(starting.get().done())).reason());
    assertEquals(List.of(5L), List.copyOf(offsets));
  }

  @Test
  void failingHandlerLeavesTheGroupWithoutACommit() throws Exception {
    var temporary = new LiftbridgeException(Reason.UNAVAILABLE, "of a call in the handler", null);
    var member =
        client
            .member("billing", "orders")
            .positions((stream, partition) -> 9)
            .start(
                messages -> {
                  throw temporary;
                });
    var call = server.accept(APIGrpc.getConsumeMethod());
    assertTrue(call.take().hasOpen());
    call.send(ConsumeResponse.newBuilder().setId(1).setKind(ConsumeResponse.Kind.ASSIGNED).build());
    assertEquals(9, call.take().getStarts(0).getOffset());
    call.send(
        ConsumeResponse.newBuilder().setId(2).addRecords(Record.newBuilder().setOffset(9)).build());
    assertNull(call.take());
    call.end();
    assertSame(temporary, failureOf(member.done()));
  }

  private static ConsumeResponse.Builder notice(long id, Kind kind, int partition) {
    return ConsumeResponse.newBuilder()
        .setId(id)
        .setKind(kind)
        .setStream("orders")
        .setPartition(partition)
        .setVersion(1);
  }

  private static ConsumeResponse records(long id, int partition, long offset) {
    var record = Record.newBuilder().setOffset(offset);
    return notice(id, Kind.RECORDS, partition).clearVersion().addRecords(record).build();
  }

  @Test
  void pauseFollowsTheRunningBatchAndPrecedesTheCommitOfDroppedRecords() throws Exception {
    var handled = new LinkedBlockingQueue<Long>();
    var member =
        client
            .member("billing", "orders")
            .startWithMember(
                (messages, self) -> {
                  self.pause("orders", 0);
                  handled.add(messages.get(0).offset());
                });
    var call = server.accept(APIGrpc.getConsumeMethod());
    call.take();
    call.send(notice(1, Kind.ASSIGNED, 0).build());
    assertEquals(1, call.take().getCommit());
    call.send(records(2, 0, 7));
    call.send(records(3, 0, 8));
    assertEquals(2, call.take().getCommit());
    assertEquals(1, call.take().getPauseCount());
    assertEquals(3, call.take().getCommit());
    member.resume("orders", 0);
    assertEquals(1, call.take().getResumeCount());
    call.send(records(4, 0, 9)); // which was sent before the server read the pause
    call.send(notice(0, Kind.PAUSED, 0).build());
    call.send(records(5, 0, 8));
    assertEquals(List.of(7L, 8L), List.of(handled.take(), handled.take()));
  }

  @Test
  void oldServerEndsAPausedMemberWithoutACommitOfRecords() throws Exception {
    var member = client.member("billing", "orders").start(messages -> {});
    member.pause("orders", 0);
    var call = server.accept(APIGrpc.getConsumeMethod());
    call.take();
    assertEquals(1, call.take().getPauseCount());
    call.send(notice(1, Kind.ASSIGNED, 0).clearVersion().build());
    call.send(records(2, 0, 0));
    assertNull(call.take());
    call.end();
    assertEquals("UNIMPLEMENTED", ((LiftbridgeException) failureOf(member.done())).reason());
  }

  @Test
  void handlerThatPassesOnAFailedCommitLetsItsMemberJoinAgain() throws Exception {
    var ends = new LinkedBlockingQueue<String>();
    client
        .member("billing", "orders")
        .onRevoked((stream, partition) -> ends.add("revoked"))
        .onLost((stream, partition) -> ends.add("lost"))
        .startWithMember((messages, self) -> self.commit(messages.get(0)));
    var call = server.accept(APIGrpc.getConsumeMethod());
    var open = call.take();
    call.send(notice(1, Kind.ASSIGNED, 0).build());
    call.take();
    call.send(records(2, 0, 7));
    assertEquals(8, call.take().getPositions(0).getOffset());
    call.send(
        notice(0, Kind.STORED, 0).addLost(PartitionName.newBuilder().setStream("orders")).build());
    assertNull(call.take());
    assertEquals("lost", ends.take());
    call.end();
    assertEquals(open, server.accept(APIGrpc.getConsumeMethod()).take());
  }

  @Test
  void revocationWaitsForItsBatchWhileOtherPartitionsAdvance() throws Exception {
    var mayFinish = new CompletableFuture<Void>();
    var events = new LinkedBlockingQueue<String>();
    client
        .member("billing", "orders")
        .concurrency(2)
        .onRevoked((stream, partition) -> events.add("revoked"))
        .start(
            messages -> {
              if (messages.get(0).partition() == 0) {
                mayFinish.get();
                events.add("handled");
              }
            });
    var call = server.accept(APIGrpc.getConsumeMethod());
    call.take();
    call.send(notice(1, Kind.HEARTBEAT, 0).build());
    call.take();
    call.send(records(2, 0, 0));
    call.send(notice(3, Kind.REVOKED, 0).build());
    call.send(records(4, 1, 5));
    var early = call.take();
    mayFinish.complete(null);
    assertEquals(List.of(0L, 6L), List.of(early.getCommit(), early.getPositions(0).getOffset()));
    assertEquals(2, call.take().getCommit());
    assertEquals(3, call.take().getCommit());
    assertEquals(List.of("handled", "revoked"), List.copyOf(events));
  }

  @Test
  void appendThatTheClosingOfItsClientEndsIsInDoubt() throws Exception {
    var append =
        new FutureTask<>(() -> client.key("carts", "ann").append(List.of(Message.of("tea"))));
    new Thread(append).start();
    server.accept(APIGrpc.getAppendMethod()).take();
    client.close();
    var error = assertThrows(ExecutionException.class, append::get).getCause();
    assertTrue(((LiftbridgeException) error).is(Reason.OUTCOME_UNKNOWN));
  }

  @Test
  void refusedAppendIsInDoubtOnlyAfterAResend() throws Exception {
    for (boolean resent : List.of(false, true)) {
      var append =
          new FutureTask<>(() -> client.key("carts", "ann").append(List.of(Message.of("tea"))));
      new Thread(append).start();
      var call = server.accept(APIGrpc.getAppendMethod());
      var first = call.take();
      if (resent) {
        call.fail(Status.UNAVAILABLE, Reason.UNAVAILABLE);
        call = server.accept(APIGrpc.getAppendMethod());
        assertEquals(first, call.take().toBuilder().clearAge().build());
      }
      call.fail(Status.FAILED_PRECONDITION, Reason.READONLY);
      var error =
          (LiftbridgeException) assertThrows(ExecutionException.class, append::get).getCause();
      assertEquals(resent, error.is(Reason.OUTCOME_UNKNOWN));
    }
  }

  @Test
  void memberThatItsOwnAbandonedCallReplacesJoinsAgain() throws Exception {
    client.member("billing", "orders").start(messages -> {});
    var replaced = server.accept(APIGrpc.getConsumeMethod());
    var open = replaced.take();
    replaced.fail(Status.ABORTED, Reason.MEMBER_REPLACED);
    assertEquals(open, server.accept(APIGrpc.getConsumeMethod()).take());
  }

  @Test
  void handlerThatClosesTheClientIsCommitted() throws Exception {
    var member = client.member("billing", "orders").start(messages -> client.close());
    var call = server.accept(APIGrpc.getConsumeMethod());
    call.take();
    call.send(ConsumeResponse.newBuilder().setId(1).addRecords(Record.newBuilder()).build());
    assertEquals(1, call.take().getCommit());
    assertNull(call.take());
    call.end();
    member.done().get();
  }

  @Test
  void handlerThatClosesTheClientWaitsForItsMessages() throws Exception {
    var producer = client.producer("orders").start();
    var flushed = new CompletableFuture<Boolean>();
    client
        .member("billing", "orders")
        .start(
            messages -> {
              var result = producer.send(Message.of("ann", "tea"));
              client.close();
              flushed.complete(result.isDone());
            });
    var consume = server.accept(APIGrpc.getConsumeMethod());
    consume.take();
    consume.send(ConsumeResponse.newBuilder().setId(1).addRecords(Record.newBuilder()).build());
    var publish = server.accept(APIGrpc.getPublishBatchesMethod());
    publish.take();
    publish.fail(Status.PERMISSION_DENIED, Reason.PERMISSION_DENIED);
    assertTrue(flushed.get());
    assertEquals(1, consume.take().getCommit());
    consume.end();
  }

  @Test
  void closeDoesNotWaitForAnActionOfDone() throws Exception {
    var member = client.member("billing", "orders").start(messages -> {});
    var acting = new CompletableFuture<Void>();
    var closed = new CompletableFuture<Void>();
    member
        .done()
        .whenComplete(
            (nothing, error) -> {
              acting.complete(null);
              closed.join(); // as System.exit waits for a shutdown hook
            });
    server.accept(APIGrpc.getConsumeMethod()).fail(Status.NOT_FOUND, Reason.STREAM_DELETED);
    acting.get();
    client.close();
    closed.complete(null);
  }

  @Test
  void callsBeyondTheLimitOfProxiesGetAnotherConnection() throws Exception {
    var method = APIGrpc.getConsumeMethod();
    var calls = new HashMap<SocketAddress, Integer>();
    for (int count = 0; count < 150; count++) {
      client
          .channel()
          .newCall(method, CallOptions.DEFAULT)
          .start(new ClientCall.Listener<>() {}, new Metadata());
      var attributes = server.accept(method).call().getAttributes();
      calls.merge(attributes.get(Grpc.TRANSPORT_ATTR_REMOTE_ADDR), 1, Integer::sum);
    }
    assertEquals(List.of(60, 90), calls.values().stream().sorted().toList());
  }

  private static WorkRequest until(
      Peer<WorkRequest, WorkResponse> call, Predicate<WorkRequest> wanted)
      throws InterruptedException {
    WorkRequest request;
    do {
      request = call.take();
    } while (request != null && !wanted.test(request));
    return request;
  }

  @Test
  void workerReclaimsItsRunningJobAndDropsItsReserve() throws Exception {
    var mayFinish = new CompletableFuture<Void>();
    var started = new LinkedBlockingQueue<Long>();
    var worker =
        client
            .worker("shipping", "orders")
            .start(
                job -> {
                  started.add(job.message().offset());
                  mayFinish.get();
                });
    var opened =
        WorkResponse.newBuilder()
            .setOpened(Opened.newBuilder().setReserveMs(60_000))
            .setReceived(1);
    var job = liftbridge.proto.Job.newBuilder();
    var broken = server.accept(QueueGrpc.getWorkMethod());
    var open = broken.take().getOpen();
    broken.send(opened.clone().addJobs(job.setOffset(3)).addJobs(job.setOffset(4)).build());
    assertEquals(3, started.take());
    broken.fail(Status.UNAVAILABLE, Reason.UNAVAILABLE);

    var call = server.accept(QueueGrpc.getWorkMethod());
    var reopen = call.take().getOpen();
    assertEquals(open.getWorker(), reopen.getWorker());
    assertTrue(reopen.getAttempt() > open.getAttempt());
    assertEquals(3, reopen.getWorking(0).getOffset());
    call.send(opened.build());
    new Thread(worker::close).start();
    mayFinish.complete(null);
    var result = until(call, request -> request.getDoneCount() > 0);
    assertEquals(List.of(3L), result.getDoneList());
    assertNull(until(call, request -> request.getStartCount() > 0));
    call.send(WorkResponse.newBuilder().setConfirmed(result.getSequence()).build());
    call.end();
    worker.done().get();
    assertEquals(List.of(), List.copyOf(started));
  }
}
