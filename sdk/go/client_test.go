// These tests run the library against scripted servers in memory, with virtual time. tests/system/sdk uses real servers.

package liftbridge

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/reflect/protoregistry"

	"liftbridge.invalid/sdk/pb"
)

// A script answers pings even while a call hangs, as a proxy does. Its functions get the number of the call, from 1.
type script struct {
	pb.UnimplementedAPIServer
	pb.UnimplementedQueueServer
	calls     atomic.Int32
	dials     atomic.Int32
	down      atomic.Bool // connecting fails
	slow      bool        // the client receives 10 kB a second
	log       logBuffer
	publish   func(int32, pb.API_PublishBatchesServer) error
	subscribe func(int32, *pb.SubscribeRequest, pb.API_SubscribeBatchesServer) error
	consume   func(int32, pb.API_ConsumeServer) error
	work      func(int32, pb.Queue_WorkServer) error
}

func (s *script) PublishBatches(call pb.API_PublishBatchesServer) error {
	return s.publish(s.calls.Add(1), call)
}
func (s *script) Consume(call pb.API_ConsumeServer) error { return s.consume(s.calls.Add(1), call) }
func (s *script) Work(call pb.Queue_WorkServer) error     { return s.work(s.calls.Add(1), call) }

func (s *script) SubscribeBatches(request *pb.SubscribeRequest, call pb.API_SubscribeBatchesServer) error {
	return s.subscribe(s.calls.Add(1), request, call)
}

func (s *script) FetchMetadata(context.Context, *pb.FetchMetadataRequest) (*pb.FetchMetadataResponse, error) {
	return &pb.FetchMetadataResponse{}, nil
}

func (s *script) FetchPartitionMetadata(context.Context, *pb.FetchPartitionMetadataRequest) (*pb.FetchPartitionMetadataResponse, error) {
	return &pb.FetchPartitionMetadataResponse{Metadata: &pb.PartitionMetadata{HighWatermark: 9, NewestOffset: 9}}, nil
}

func (s *script) run(t *testing.T, test func(*testing.T, *Client)) {
	synctest.Test(t, func(t *testing.T) {
		allowPings := grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second})
		listener, server := bufconn.Listen(1<<20), grpc.NewServer(allowPings)
		pb.RegisterAPIServer(server, s)
		pb.RegisterQueueServer(server, s)
		go server.Serve(listener)
		defer time.Sleep(time.Minute) // for a slowConn to notice its end
		defer server.Stop()
		dial := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			if s.dials.Add(1); s.down.Load() {
				return nil, errors.New("the server is down")
			}
			conn, err := listener.DialContext(ctx)
			if s.slow {
				conn = slowConn{conn}
			}
			return conn, err
		})
		client := must(NewClient(Config{Addresses: []string{"127.0.0.1:1"}, IgnoreEnvironment: true,
			DialOptions: []grpc.DialOption{dial}, Logger: slog.New(slog.NewTextHandler(&s.log, nil))}))
		defer client.Close()
		test(t, client)
	})
}

type logBuffer struct {
	mu    sync.Mutex
	lines []string
}

func (b *logBuffer) Write(line []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lines = append(b.lines, string(line))
	return len(line), nil
}

// count returns the number of lines that contain a text.
func (b *logBuffer) count(text string) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	return strings.Count(strings.Join(b.lines, ""), text)
}

type slowConn struct{ net.Conn }

func (c slowConn) Read(buffer []byte) (int, error) {
	time.Sleep(100 * time.Millisecond)
	return c.Conn.Read(buffer[:min(len(buffer), 1000)])
}

func hang(call grpc.ServerStream) error { <-call.Context().Done(); return nil }

func refuse(call grpc.ServerStream, code codes.Code, reason Reason) error {
	call.SetTrailer(metadata.Pairs("liftbridge-reason", string(reason)))
	return status.Error(code, "refused")
}

// answer acks each message with its number as its offset, after a delay.
func answer(call pb.API_PublishBatchesServer, delay time.Duration, seen func(*pb.PublishBatchRequest) error) error {
	var answering sync.WaitGroup
	var mu sync.Mutex
	defer answering.Wait()
	for request, err := call.Recv(); err == nil; request, err = call.Recv() {
		if err = seen(request); err != nil {
			return err
		}
		response := &pb.PublishBatchResponse{CorrelationId: request.CorrelationId}
		for i := range request.Messages {
			response.Offsets = append(response.Offsets, int64(request.Number)+int64(i))
		}
		answering.Go(func() { time.Sleep(delay); mu.Lock(); defer mu.Unlock(); call.Send(response) })
	}
	return nil
}

func accept(*pb.PublishBatchRequest) error { return nil }

func ignore(Batch) error { return nil }

// results has the offset or the reason of each message.
type results []string

func (r *results) add(ack Ack, err error) {
	if err != nil {
		*r = append(*r, string(asError(err).Reason))
	} else {
		*r = append(*r, fmt.Sprint(ack.Offset))
	}
}

func equal(t *testing.T, got any, want string) {
	t.Helper()
	if fmt.Sprint(got) != want {
		t.Errorf("got %v instead of %s", got, want)
	}
}

func within(t *testing.T, limit time.Duration, began time.Time) {
	t.Helper()
	if took := time.Since(began); took > limit {
		t.Errorf("it took %v", took)
	}
}

func TestStubsLeaveTheNamesOfGoLiftbridgeFree(t *testing.T) {
	_, file := protoregistry.GlobalFiles.FindFileByPath("api.proto")
	_, message := protoregistry.GlobalFiles.FindDescriptorByName("proto.Message")
	equal(t, []bool{file == nil, message == nil}, "[false false]")
	equal(t, pb.API_Consume_FullMethodName+" "+pb.Queue_Work_FullMethodName, "/proto.API/Consume /liftbridge.queue.Queue/Work")
}

func TestClassesOfErrors(t *testing.T) {
	describe := func(code codes.Code, trailer ...string) string {
		failure := asError(callError(status.Error(code, "text"), metadata.MD{"liftbridge-reason": trailer}))
		return fmt.Sprint(string(failure.Reason), " ", failure.Class, " ", status.Code(failure))
	}
	equal(t, describe(codes.FailedPrecondition, "NOT_LEADER"), "NOT_LEADER wait FailedPrecondition")
	equal(t, describe(codes.NotFound, "LATER"), "LATER permanent NotFound")
	equal(t, describe(codes.Unavailable, "LATER"), "LATER reconnect Unavailable")
	equal(t, describe(codes.Unimplemented), "UNIMPLEMENTED reconnect Unimplemented")
}

func TestProducerLeavesASilentServerAndResendsWithTheSameNumbers(t *testing.T) {
	var first *pb.PublishBatchRequest
	var mu sync.Mutex
	s := &script{publish: func(number int32, call pb.API_PublishBatchesServer) error {
		if number == 1 {
			mu.Lock()
			first = must(call.Recv())
			mu.Unlock()
			return hang(call)
		}
		return answer(call, 0, func(again *pb.PublishBatchRequest) error {
			mu.Lock()
			defer mu.Unlock()
			equal(t, []any{again.Producer == first.Producer, again.Number, first.Age, again.Age > 0}, "[true 0 0 true]")
			return nil
		})
	}}
	s.run(t, func(t *testing.T, client *Client) {
		defer within(t, 15*time.Second, time.Now())
		var got results
		producer := must(client.NewProducer(ProducerConfig{Stream: "s"}))
		must(0, producer.Produce(t.Context(), Message{}, got.add))
		must(0, producer.Close(t.Context()))
		equal(t, got, "[0]")
		equal(t, producer.Produce(t.Context(), Message{}, got.add), ErrClosed.Error())
	})
}

func TestProducerLeavesASilentServerDespiteAShortDeliveryTimeout(t *testing.T) {
	s := &script{publish: func(number int32, call pb.API_PublishBatchesServer) error {
		if number == 1 {
			return hang(call)
		}
		return answer(call, 0, accept)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		var got results
		producer := must(client.NewProducer(ProducerConfig{Stream: "s", DeliveryTimeout: 4 * time.Second}))
		for range 4 {
			must(0, producer.Produce(t.Context(), Message{}, got.add))
			must(0, producer.Flush(t.Context()))
		}
		must(0, producer.Close(t.Context()))
		equal(t, got, "[OUTCOME_UNKNOWN OUTCOME_UNKNOWN 2 3]")
	})
}

func TestProducerSendsAtOnceWhenIdleAndGathersOtherwise(t *testing.T) {
	sizes := make(chan int, 100)
	s := &script{publish: func(_ int32, call pb.API_PublishBatchesServer) error {
		return answer(call, 100*time.Millisecond, func(r *pb.PublishBatchRequest) error { sizes <- len(r.Messages); return nil })
	}}
	s.run(t, func(t *testing.T, client *Client) {
		producer := must(client.NewProducer(ProducerConfig{Stream: "s"}))
		for range 15 {
			must(0, producer.Produce(t.Context(), Message{}, nil))
			time.Sleep(3 * time.Millisecond)
		}
		equal(t, []int{<-sizes, <-sizes, <-sizes}, "[1 7 7]")
		must(0, producer.Close(t.Context()))
	})
}

func TestProducerBlocksWhenFullAndCloseCanGiveUp(t *testing.T) {
	s := &script{publish: func(_ int32, call pb.API_PublishBatchesServer) error { return hang(call) }}
	s.run(t, func(t *testing.T, client *Client) {
		var got results
		producer := must(client.NewProducer(ProducerConfig{Stream: "s", MaxBufferedBytes: 250}))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		for producer.Produce(ctx, Message{Value: make([]byte, 100)}, got.add) == nil {
		}
		equal(t, producer.Close(ctx), context.DeadlineExceeded.Error())
		equal(t, got, "[OUTCOME_UNKNOWN OUTCOME_UNKNOWN]")
	})
}

func TestTooLargeMessageFailsAlone(t *testing.T) {
	s := &script{publish: func(_ int32, call pb.API_PublishBatchesServer) error {
		return answer(call, time.Millisecond, func(request *pb.PublishBatchRequest) error {
			if len(request.Messages) > 2 || slices.ContainsFunc(request.Messages, func(m *pb.BatchMessage) bool { return len(m.Value) > 100 }) {
				return refuse(call, codes.ResourceExhausted, ReasonMessageTooLarge)
			}
			return nil
		})
	}}
	s.run(t, func(t *testing.T, client *Client) {
		var got results
		producer := must(client.NewProducer(ProducerConfig{Stream: "s"}))
		for _, size := range []int{50, 50, 50, 2000, 50, 50, 50} {
			must(0, producer.Produce(t.Context(), Message{Value: make([]byte, size)}, got.add))
		}
		must(0, producer.Close(t.Context()))
		equal(t, got, "[0 1 2 MESSAGE_TOO_LARGE 4 5 6]")
	})
}

func TestSubscriptionResumesAfterSilenceAndReportsAWrongToken(t *testing.T) {
	s := &script{subscribe: func(number int32, request *pb.SubscribeRequest, call pb.API_SubscribeBatchesServer) error {
		if number > 2 {
			return refuse(call, codes.Unauthenticated, ReasonUnauthenticated)
		}
		call.Send(&pb.RecordBatch{Records: []*pb.Record{{Offset: request.StartOffset}}})
		call.Send(&pb.RecordBatch{Offset: -1})
		return hang(call)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		var offsets []int64
		began := time.Now()
		err := client.Subscribe(t.Context(), Subscription{Stream: "s", Start: AtOffset(7)}, func(batch Batch) error {
			within(t, 15*time.Second, began)
			offsets = append(offsets, batch.Records[0].Offset)
			return nil
		})
		equal(t, []any{offsets, errors.Is(err, ReasonUnauthenticated), s.calls.Load() > 3}, "[[7 8] true true]")
	})
}

func TestFailingHandlerEndsTheMemberEvenWithATemporaryError(t *testing.T) {
	var committed atomic.Uint64
	s := &script{consume: func(_ int32, call pb.API_ConsumeServer) error {
		for id := range uint64(4) {
			call.Send(&pb.ConsumeResponse{Id: id + 1, Records: []*pb.Record{{Offset: int64(id + 1)}}})
		}
		for request, err := call.Recv(); err == nil; request, err = call.Recv() {
			committed.Store(request.Commit)
		}
		return nil
	}}
	s.run(t, func(t *testing.T, client *Client) {
		failure := newError(ReasonUnavailable, "of another call")
		err := client.Consume(t.Context(), Member{Group: "g", Streams: []string{"s"}}, func(batch Batch) error {
			if batch.Records[0].Offset == 3 {
				return failure
			}
			return nil
		})
		equal(t, []any{err == failure, committed.Load(), s.calls.Load()}, "[true 2 1]")
	})
}

func TestCredit(t *testing.T) {
	const ms = time.Millisecond
	equal(t, []uint32{credit(10, 1, 100*ms, 10*ms), credit(10, 1, 0, 10*ms), credit(10, 1, 100*ms, 5000*ms),
		credit(10, 1, 100*ms, 0), credit(1, 100, 0, 10*ms), credit(100, 1, 100*ms, 1)}, "[235 35 10 10 1 10000]")
}

// distantQueue has endless jobs, and answers each request after a round trip.
func distantQueue(call pb.Queue_WorkServer, roundTrip time.Duration) error {
	type delayed struct {
		*pb.WorkResponse
		due time.Time
	}
	responses := make(chan delayed, 1000)
	var sending sync.WaitGroup
	defer sending.Wait()
	defer close(responses)
	sending.Go(func() {
		for response := range responses {
			time.Sleep(time.Until(response.due))
			call.Send(response.WorkResponse)
		}
	})
	var next int64
	var held, credit int
	for request, err := call.Recv(); err == nil; request, err = call.Recv() {
		response := &pb.WorkResponse{Received: request.Sequence, Confirmed: request.Sequence}
		if request.Open != nil {
			response.Opened = &pb.Opened{ReserveMs: 4000}
		}
		if request.CreditGiven != nil {
			credit = int(request.GetCredit())
		}
		for held -= len(request.Done) + len(request.Release); held < credit; held++ {
			response.Jobs = append(response.Jobs, &pb.Job{Offset: next})
			next++
		}
		responses <- delayed{response, time.Now().Add(roundTrip)}
	}
	return nil
}

func TestWorkerKeepsBusyAtADistance(t *testing.T) {
	s := &script{work: func(_ int32, call pb.Queue_WorkServer) error { return distantQueue(call, 100*time.Millisecond) }}
	s.run(t, func(t *testing.T, client *Client) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		jobs := 0
		must(0, client.Work(ctx, Worker{Stream: "s", Group: "g"}, func(Job) error { time.Sleep(10 * time.Millisecond); jobs++; return nil }))
		if jobs < 900 {
			t.Errorf("%d jobs in 10 s", jobs)
		}
	})
}

func TestWorkerRepeatsAnUnconfirmedResultWithinItsLease(t *testing.T) {
	reopened := make(chan *pb.WorkRequest, 1)
	s := &script{work: func(number int32, call pb.Queue_WorkServer) error {
		request := must(call.Recv())
		if number == 1 {
			call.Send(&pb.WorkResponse{Opened: &pb.Opened{ReserveMs: 4000}, Received: 1, Jobs: []*pb.Job{{Offset: 5}}, Deliveries: []uint32{2}})
			return hang(call)
		}
		reopened <- request
		return refuse(call, codes.NotFound, ReasonQueueNotFound)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		defer within(t, 8*time.Second, time.Now())
		err := client.Work(t.Context(), Worker{Stream: "s", Group: "g"}, func(Job) error { return nil })
		request := <-reopened
		working := request.Open.Working[0]
		equal(t, []any{errors.Is(err, ReasonQueueNotFound), request.Open.Attempt, working.Offset, working.Delivery, request.Done}, "[true 2 5 2 [5]]")
	})
}

func TestProduceDoesNotAllocateForEachMessage(t *testing.T) {
	p := &Producer{client: new(Client), config: ProducerConfig{MaxBufferedBytes: 1 << 30, MaxBufferedMessages: 1 << 20}, requestBytes: maxRequestBytes}
	key, value := []byte("key"), make([]byte, 256)
	produce := func() { must(0, p.Produce(t.Context(), Message{key, value, Headers{{"name", key}}}, nil)) }
	equal(t, testing.AllocsPerRun(10_000, produce), "0")
}

func TestSilentConnectionIsReplacedAndKeepsItsOtherCalls(t *testing.T) {
	s := &script{
		consume: func(_ int32, call pb.API_ConsumeServer) error { _, err := call.Recv(); return err },
		subscribe: func(_ int32, _ *pb.SubscribeRequest, call pb.API_SubscribeBatchesServer) error {
			return hang(call)
		}}
	s.run(t, func(t *testing.T, client *Client) {
		other := must(client.API().Consume(t.Context()))
		ctx, cancel := context.WithTimeout(t.Context(), maxSilence+time.Second)
		defer cancel()
		must(0, client.Subscribe(ctx, Subscription{Stream: "s", Partition: 0}, ignore))
		equal(t, []int{int(s.dials.Load()), len(client.connections)}, "[2 2]")
		must(0, other.Send(&pb.ConsumeRequest{}))
		_, err := other.Recv()
		equal(t, []any{err, len(client.connections)}, "[EOF 1]")
	})
}

func TestOutageDoesNotUseUpTheRetriesOfAToken(t *testing.T) {
	s := &script{subscribe: func(number int32, _ *pb.SubscribeRequest, call pb.API_SubscribeBatchesServer) error {
		if number == 1 || number == 40 {
			return refuse(call, codes.Unauthenticated, ReasonUnauthenticated)
		} else if number < 40 {
			return refuse(call, codes.Unavailable, ReasonUnavailable)
		}
		return refuse(call, codes.NotFound, ReasonStreamNotFound)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		equal(t, asError(client.Subscribe(t.Context(), Subscription{Stream: "s"}, ignore)).Reason, "STREAM_NOT_FOUND")
	})
}

func TestMessageLateInAnOutageHasItsOwnDeliveryTimeout(t *testing.T) {
	s := &script{publish: func(_ int32, call pb.API_PublishBatchesServer) error { return answer(call, 0, accept) }}
	s.down.Store(true)
	s.run(t, func(t *testing.T, client *Client) {
		var got results
		producer := must(client.NewProducer(ProducerConfig{Stream: "s"}))
		for range 2 {
			must(0, producer.Produce(t.Context(), Message{}, got.add))
			time.Sleep(100 * time.Second)
		}
		s.down.Store(false)
		must(0, producer.Close(t.Context()))
		equal(t, got, "[OUTCOME_UNKNOWN 1]")
	})
}

func TestFailureSaysWhetherTheMessageMayBeStored(t *testing.T) {
	s := &script{publish: func(number int32, call pb.API_PublishBatchesServer) error {
		request := must(call.Recv())
		if number == 1 {
			return refuse(call, codes.Unavailable, ReasonUnavailable)
		}
		for range 2 {
			call.Send(&pb.PublishBatchResponse{CorrelationId: request.CorrelationId, Error: &pb.PublishAsyncError{ReasonCode: "READONLY"}})
			request = must(call.Recv())
		}
		return refuse(call, codes.PermissionDenied, ReasonPermissionDenied)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		var got []any
		producer := must(client.NewProducer(ProducerConfig{Stream: "s"}))
		for range 3 {
			must(0, producer.Produce(t.Context(), Message{}, func(_ Ack, err error) {
				got = append(got, asError(err).Reason, errors.Is(err, ReasonOutcomeUnknown))
			}))
			must(0, producer.Flush(t.Context()))
		}
		must(0, producer.Close(t.Context()))
		equal(t, got, "[READONLY true READONLY false PERMISSION_DENIED true]")
	})
}

func TestStoppingWorkerReleasesLateJobsAndReportsAPanic(t *testing.T) {
	events := make(chan string, 10)
	s := &script{work: func(_ int32, call pb.Queue_WorkServer) error {
		for request, err := call.Recv(); err == nil; request, err = call.Recv() {
			response := &pb.WorkResponse{Received: request.Sequence, Confirmed: request.Sequence}
			if request.Open != nil {
				response.Opened, response.Jobs = &pb.Opened{ReserveMs: 4000}, []*pb.Job{{Offset: 1}}
			} else if request.CreditGiven != nil && request.GetCredit() == 0 {
				response.Jobs = []*pb.Job{{Offset: 2}} // it was on its way
			}
			for _, offset := range request.Release {
				events <- fmt.Sprint("release ", offset)
			}
			for _, failure := range request.Retry {
				events <- failure.Reason
			}
			call.Send(response)
		}
		return nil
	}}
	s.run(t, func(t *testing.T, client *Client) {
		ctx, stop := context.WithCancel(t.Context())
		must(0, client.Work(ctx, Worker{Stream: "s", Group: "g"}, func(Job) error { stop(); time.Sleep(time.Minute); panic("bug") }))
		equal(t, []string{<-events, <-events}, "[release 2 panic: bug]")
	})
}

func TestMemberGetsARecordThatTakesLongToArrive(t *testing.T) {
	s := &script{slow: true, consume: func(_ int32, call pb.API_ConsumeServer) error {
		call.Send(&pb.ConsumeResponse{Id: 1, Records: []*pb.Record{{Value: make([]byte, 300_000)}}})
		return hang(call)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		arrived := errors.New("arrived")
		equal(t, client.Consume(ctx, Member{Group: "g", Streams: []string{"s"}}, func(Batch) error { return arrived }), "arrived")
	})
}

func TestEachOfManySilentServersIsLeftInTime(t *testing.T) {
	s := &script{
		publish: func(_ int32, call pb.API_PublishBatchesServer) error {
			defer within(t, 10*time.Second, time.Now())
			return hang(call)
		},
		consume: func(_ int32, call pb.API_ConsumeServer) error {
			defer within(t, 10*time.Second, time.Now())
			must(call.Recv())
			_, err := call.Recv() // until the member gives up or leaves
			return err
		}}
	s.run(t, func(t *testing.T, client *Client) {
		producer := must(client.NewProducer(ProducerConfig{Stream: "s"}))
		for range 20 {
			must(0, producer.Produce(t.Context(), Message{Value: make([]byte, 50_000)}, nil))
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		must(0, client.Consume(ctx, Member{Group: "g", Streams: []string{"s"}}, ignore))
		equal(t, errors.Is(producer.Close(ctx), ReasonOutcomeUnknown), "true")
	})
}

func TestLargeMessageGetsTimeForASlowUpload(t *testing.T) {
	s := &script{publish: func(_ int32, call pb.API_PublishBatchesServer) error { return answer(call, 30*time.Second, accept) }}
	s.run(t, func(t *testing.T, client *Client) {
		producer := must(client.NewProducer(ProducerConfig{Stream: "s"}))
		must(0, producer.Produce(t.Context(), Message{Value: make([]byte, 500_000)}, nil))
		must(0, producer.Close(t.Context()))
	})
}

func TestFailureWithoutACallbackFailsTheNextFlushOrClose(t *testing.T) {
	s := &script{publish: func(_ int32, call pb.API_PublishBatchesServer) error {
		return refuse(call, codes.PermissionDenied, ReasonPermissionDenied)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		producer := must(client.NewProducer(ProducerConfig{Stream: "s"}))
		must(0, producer.Produce(t.Context(), Message{}, nil))
		equal(t, errors.Is(producer.Flush(t.Context()), ReasonPermissionDenied), "true")
		must(0, producer.Produce(t.Context(), Message{}, func(Ack, error) {}))
		must(0, producer.Flush(t.Context()))
		must(0, producer.Produce(t.Context(), Message{}, nil))
		equal(t, errors.Is(producer.Close(t.Context()), ReasonPermissionDenied), "true")
	})
}

func TestMemberWithAFixedIDEndsWhenItIsReplaced(t *testing.T) {
	s := &script{consume: func(_ int32, call pb.API_ConsumeServer) error {
		equal(t, must(call.Recv()).Open.ConsumerId, "pod-1")
		return refuse(call, codes.Aborted, ReasonMemberReplaced)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := client.Consume(ctx, Member{Group: "g", Streams: []string{"s"}, ID: "pod-1"}, ignore)
		equal(t, errors.Is(err, ReasonMemberReplaced), "true")
	})
}

func TestRepeatedCauseIsLoggedAtIntervals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var w warnings
		equal(t, []bool{w.due("a"), w.due("b"), w.due("a")}, "[true true false]")
		time.Sleep(warningInterval)
		equal(t, []bool{w.due("a"), w.due("a")}, "[true false]")
	})
}

func TestReadonlyEndBeforeTheStopIsANormalEnd(t *testing.T) {
	s := &script{subscribe: func(_ int32, _ *pb.SubscribeRequest, call pb.API_SubscribeBatchesServer) error {
		return refuse(call, codes.ResourceExhausted, ReasonEndOfReadonly)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		read := func(stop Stop) error {
			return client.Subscribe(t.Context(), Subscription{Stream: "s", Stop: stop}, func(Batch) error { return nil })
		}
		equal(t, read(StopAtOffset(20)), "<nil>")
		equal(t, errors.Is(read(Stop{}), ReasonEndOfReadonly), "true")
	})
}
