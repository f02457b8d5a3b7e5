package liftbridge

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"liftbridge.invalid/sdk/pb"
)

var member = Member{Group: "g", Streams: []string{"s"}}

// A group sends two batches to each member, and records the last commit and how many members have left.
type group struct{ committed, left atomic.Uint64 }

func (g *group) serve(_ int32, call pb.API_ConsumeServer) error {
	for id := range uint64(2) {
		call.Send(&pb.ConsumeResponse{Id: id + 1, Records: []*pb.Record{{Offset: int64(id)}}})
	}
	for request, err := call.Recv(); err == nil; request, err = call.Recv() {
		g.committed.Store(request.Commit)
	}
	g.left.Add(1)
	return nil
}

func oneRecord(_ int32, _ *pb.SubscribeRequest, call pb.API_SubscribeBatchesServer) error {
	call.Send(&pb.RecordBatch{Records: []*pb.Record{{}}})
	return hang(call)
}

func recovered(function func()) (cause any) {
	defer func() { cause = recover() }()
	function()
	return nil
}

func TestClientCloseFlushesProducers(t *testing.T) {
	s := &script{publish: func(_ int32, call pb.API_PublishBatchesServer) error { return answer(call, time.Second, accept) }}
	s.run(t, func(t *testing.T, client *Client) {
		var got results
		must(0, must(client.NewProducer(ProducerConfig{Stream: "s"})).Produce(t.Context(), Message{}, got.add))
		must(0, client.Close())
		_, err := client.NewProducer(ProducerConfig{Stream: "s"})
		equal(t, []any{got, err == ErrClosed, len(client.connections)}, "[[0] true 0]")
	})
}

func TestClientCloseReportsMessagesThatItCannotDeliver(t *testing.T) {
	s := new(script)
	s.down.Store(true)
	s.run(t, func(t *testing.T, client *Client) {
		must(0, must(client.NewProducer(ProducerConfig{Stream: "s"})).Produce(t.Context(), Message{}, nil))
		equal(t, errors.Is(client.Close(), ReasonOutcomeUnknown), "true")
	})
}

func TestCloseInACallbackWaitsForTheAnswers(t *testing.T) {
	s := &script{publish: func(_ int32, call pb.API_PublishBatchesServer) error { return answer(call, time.Second, accept) }}
	s.run(t, func(t *testing.T, client *Client) {
		var got results
		producer, closed := must(client.NewProducer(ProducerConfig{Stream: "s"})), make(chan error)
		must(0, producer.Produce(t.Context(), Message{}, func(Ack, error) { closed <- client.Close() }))
		time.Sleep(time.Second / 2)
		must(0, producer.Produce(t.Context(), Message{}, got.add))
		must(0, <-closed)
		must(0, client.Close())
		equal(t, got, "[1]")
	})
}

func TestCloseInAHandlerReturnsAndItsBatchIsCommitted(t *testing.T) {
	var g group
	(&script{consume: g.serve}).run(t, func(t *testing.T, client *Client) {
		defer within(t, time.Second, time.Now())
		must(0, client.Consume(t.Context(), member, func(batch Batch) error { return errors.Join(client.Close(), batch.Context().Err()) }))
		equal(t, []any{g.committed.Load(), len(client.connections), client.Consume(t.Context(), member, ignore) == ErrClosed}, "[1 0 true]")
	})
}

func TestHandlerCanPublishAfterItHasClosedTheClient(t *testing.T) {
	var g group
	publish := func(_ int32, call pb.API_PublishBatchesServer) error { return answer(call, time.Second, accept) }
	(&script{consume: g.serve, publish: publish}).run(t, func(t *testing.T, client *Client) {
		var got results
		producer := must(client.NewProducer(ProducerConfig{Stream: "s"}))
		must(0, client.Consume(t.Context(), member, func(Batch) error {
			must(0, producer.Produce(t.Context(), Message{}, got.add))
			must(0, client.Close())
			equal(t, got, "[0]")
			return producer.Produce(t.Context(), Message{}, got.add)
		}))
		equal(t, []any{got, g.committed.Load(), len(client.connections)}, "[[0 1] 1 0]")
	})
}

func TestSubscriptionThatStopsDuringItsHandlerSucceeds(t *testing.T) {
	(&script{subscribe: oneRecord}).run(t, func(t *testing.T, client *Client) {
		ctx, stop := context.WithCancel(t.Context())
		must(0, client.Subscribe(ctx, Subscription{Stream: "s"}, func(batch Batch) error { stop(); return batch.Context().Err() }))
	})
}

func TestCloseInAJobStartsNoOtherJob(t *testing.T) {
	s := &script{work: func(_ int32, call pb.Queue_WorkServer) error { return distantQueue(call, time.Millisecond) }}
	s.run(t, func(t *testing.T, client *Client) {
		jobs := 0
		must(0, client.Work(t.Context(), Worker{Stream: "s", Group: "g"}, func(Job) error {
			if jobs++; jobs == 5 {
				must(0, client.Close())
			}
			return nil
		}))
		equal(t, jobs, "5")
	})
}

func TestCloseWaitsForAHandlerUnlessThatHangs(t *testing.T) {
	for duration, committed := range map[time.Duration]string{time.Second: "1", time.Minute: "0"} {
		var g group
		(&script{consume: g.serve}).run(t, func(t *testing.T, client *Client) {
			ended := make(chan error)
			go func() {
				ended <- client.Consume(t.Context(), member, func(Batch) error { time.Sleep(duration); return nil })
			}()
			synctest.Wait()
			must(0, client.Close())
			equal(t, g.committed.Load(), committed)
			must(0, <-ended)
		})
	}
}

func TestMemberLeavesBeforeAPanicContinues(t *testing.T) {
	var g group
	(&script{consume: g.serve}).run(t, func(t *testing.T, client *Client) {
		cause := recovered(func() { client.Consume(t.Context(), member, func(Batch) error { panic("bug") }) })
		equal(t, []any{cause, g.left.Load(), g.committed.Load(), client.connections[0].calls}, "[bug 1 0 0]")
	})
}

func TestPanicOfASubscriptionReachesItsCaller(t *testing.T) {
	(&script{subscribe: oneRecord}).run(t, func(t *testing.T, client *Client) {
		for _, s := range []Subscription{{Stream: "s"}, {Stream: "s", Partition: 0}} {
			cause := recovered(func() { client.Subscribe(t.Context(), s, func(Batch) error { panic("bug") }) })
			equal(t, []any{cause, client.connections[0].calls}, "[bug 0]")
		}
	})
}

func TestHungMemberIsReportedAndRejoinsAfterItsContextHasEnded(t *testing.T) {
	var g group
	s := &script{consume: g.serve}
	s.run(t, func(t *testing.T, client *Client) {
		began := time.Now()
		must(0, client.Consume(t.Context(), member, func(batch Batch) error {
			if s.calls.Load() > 1 {
				return client.Close()
			}
			<-batch.Context().Done()
			equal(t, []any{time.Since(began), s.log.count("has not returned within 1m0s")}, "[1m0s 1]")
			return batch.Context().Err()
		}))
		equal(t, []any{g.left.Load(), g.committed.Load()}, "[2 1]")
	})
}

func TestBrokenCallEndsTheContextOfAMembersHandler(t *testing.T) {
	s := &script{consume: func(number int32, call pb.API_ConsumeServer) error {
		if number > 1 {
			return refuse(call, codes.NotFound, ReasonStreamNotFound)
		}
		call.Send(&pb.ConsumeResponse{Id: 1, Records: []*pb.Record{{}}})
		time.Sleep(time.Second)
		return refuse(call, codes.Unavailable, ReasonUnavailable)
	}}
	s.run(t, func(t *testing.T, client *Client) {
		defer within(t, 2*time.Second, time.Now())
		err := client.Consume(t.Context(), member, func(batch Batch) error { <-batch.Context().Done(); return batch.Context().Err() })
		equal(t, errors.Is(err, ReasonStreamNotFound), "true")
	})
}

func TestHungJobIsReportedAndItsContextEndsWhenItIsLost(t *testing.T) {
	s := &script{work: func(_ int32, call pb.Queue_WorkServer) error {
		began := time.Now()
		for request, err := call.Recv(); err == nil; request, err = call.Recv() {
			response := &pb.WorkResponse{Received: request.Sequence}
			if request.Open != nil {
				response.Opened, response.Jobs = &pb.Opened{ReserveMs: 4000}, []*pb.Job{{Offset: 1}}
			} else if time.Since(began) > 3*time.Minute {
				response.Lost = []int64{1}
			}
			call.Send(response)
		}
		return nil
	}}
	s.run(t, func(t *testing.T, client *Client) {
		type key struct{}
		ctx, stop := context.WithCancel(context.WithValue(t.Context(), key{}, "value"))
		must(0, client.Work(ctx, Worker{Stream: "s", Group: "g"}, func(job Job) error {
			stop()
			<-job.Context().Done()
			equal(t, []any{job.Context().Value(key{}), s.log.count("has not returned")}, "[value 1]")
			return nil
		}))
	})
}

func TestDelayIsRoundedUp(t *testing.T) {
	for delay, header := range map[time.Duration]string{-1: "0ms", 0: "0ms", 1: "1ms", 1_400_000: "2ms", time.Second: "1000ms"} {
		equal(t, string(Delay(delay).Value), header)
	}
}

func TestJobDurationIgnoresOnePauseAndFollowsSlowJobs(t *testing.T) {
	var duration jobDuration
	for range 50_000 {
		duration.add(time.Microsecond)
	}
	duration.add(10 * time.Millisecond)
	equal(t, duration.average() < 2*time.Microsecond, "true")
	for range 10 {
		duration.add(time.Second)
	}
	equal(t, duration.average() > 500*time.Millisecond, "true")
}
