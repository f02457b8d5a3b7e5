// Package liftbridge has a member of a consumer group, a queue worker, and the retries that both need.
//
// Copy this file as it is, and generate the stubs of api.proto and queue.proto beside it (../generate.sh).
// Messages and jobs are handled at least once, and one at a time in each partition.
package liftbridge

import (
	"context"
	"crypto/rand"
	"errors"
	"log"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// The reasons of errors that pass. An error without a reason comes from the network or from a proxy.
var temporary = []string{"", "UNAVAILABLE", "DEADLINE_EXCEEDED", "ABORTED", "NOT_LEADER", "NOT_COORDINATOR",
	"NO_CONTROLLER", "PUBLISH_AGAIN", "OUTCOME_UNKNOWN", "NATS_UNAVAILABLE"}

// Error is a failed call with its reason, such as STREAM_NOT_FOUND.
type Error struct {
	Reason string
	Err    error
}

func (e *Error) Error() string { return e.Reason + ": " + e.Err.Error() }
func (e *Error) Unwrap() error { return e.Err }

// HasReason reports whether a call has failed for one of the reasons.
func HasReason(err error, reasons ...string) bool {
	failure, ok := errors.AsType[*Error](err)
	return ok && slices.Contains(reasons, failure.Reason)
}

// Retry calls attempt until it succeeds, fails for good, or ctx ends. The attempt passes the option to its calls.
func Retry(ctx context.Context, attempt func(context.Context, grpc.CallOption) error) error {
	for delay := 100 * time.Millisecond; ; delay = min(2*delay, 2*time.Second) {
		var trailer metadata.MD
		calls, cancel := context.WithCancel(ctx)
		err := attempt(calls, grpc.Trailer(&trailer))
		cancel()
		if err == nil || ctx.Err() != nil {
			return errors.Join(err, context.Cause(ctx))
		}
		if reason := strings.Join(trailer.Get("liftbridge-reason"), ""); !slices.Contains(temporary, reason) {
			return &Error{reason, err}
		}
		log.Printf("retrying: %v", err)
		sleep(ctx, delay)
	}
}

// Call makes a unary call with retries. Each attempt has a deadline, without which Publish would not wait for the ack.
func Call[In, Out any](ctx context.Context, method func(context.Context, In, ...grpc.CallOption) (Out, error),
	request In) (response Out, err error) {
	err = Retry(ctx, func(ctx context.Context, trailer grpc.CallOption) (err error) {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		response, err = method(ctx, request, trailer)
		return err
	})
	return response, err
}

func sleep(ctx context.Context, delay time.Duration) {
	select {
	case <-time.After(delay):
	case <-ctx.Done():
	}
}

// Consume handles the messages of the partitions that a group assigns to it, until ctx ends or handle fails.
// A new group begins at the oldest message. A member that has expired joins again.
func Consume(ctx context.Context, conn grpc.ClientConnInterface, group string, streams []string,
	handle func(*Message) error) error {
	ctx, fail := context.WithCancelCause(ctx)
	m := &member{NewAPIClient(conn), group, rand.Text(), handle, fail, func() {}, new(sync.WaitGroup)}
	for ctx.Err() == nil {
		if err := m.stay(ctx, streams); HasReason(err, "NOT_A_MEMBER", "GROUP_NOT_FOUND") {
			log.Printf("joining again: %v", err)
		} else {
			fail(err)
		}
		m.stopReaders()
	}
	m.readers.Wait()
	leaving, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel() // if this call fails, the member expires
	_, _ = m.client.LeaveConsumerGroup(leaving, &LeaveConsumerGroupRequest{GroupId: group, ConsumerId: m.id})
	return context.Cause(ctx)
}

type member struct {
	client      APIClient
	group, id   string
	handle      func(*Message) error
	fail        context.CancelCauseFunc
	stopReaders context.CancelFunc
	readers     *sync.WaitGroup
}

// stay joins the group, and fetches the assignments until that fails. Each fetch is also a heartbeat.
func (m *member) stay(ctx context.Context, streams []string) error {
	joined, err := Call(ctx, m.client.JoinConsumerGroup, &JoinConsumerGroupRequest{
		GroupId: m.group, ConsumerId: m.id, Streams: streams, Replace: true}) // Replace makes a retry safe
	if err != nil {
		return err
	}
	for epoch, reading := joined.Epoch, false; ; {
		assigned, err := Call(ctx, m.client.FetchConsumerGroupAssignments, &FetchConsumerGroupAssignmentsRequest{
			GroupId: m.group, ConsumerId: m.id, Epoch: epoch, Start: &GroupStart{Position: StartPosition_EARLIEST}})
		if HasReason(err, "WRONG_GROUP_EPOCH") {
			sleep(ctx, 100*time.Millisecond) // until the server that answers knows the new epoch
			known, err := Call(ctx, m.client.FetchMetadata,
				&FetchMetadataRequest{Streams: streams, Groups: []string{m.group}})
			if err != nil {
				return err
			}
			epoch, reading = known.GroupMetadata[0].Epoch, false
			continue
		} else if err != nil {
			return err
		}
		if !reading {
			m.startReaders(ctx, assigned)
			reading = true
		}
		sleep(ctx, min(time.Second, time.Duration(joined.ConsumerTimeout)/3))
	}
}

// startReaders replaces the readers. The new ones wait for the old ones, so a slow handler delays no heartbeat.
func (m *member) startReaders(ctx context.Context, assigned *FetchConsumerGroupAssignmentsResponse) {
	m.stopReaders()
	previous := m.readers
	m.readers = new(sync.WaitGroup)
	m.readers.Go(previous.Wait)
	ctx, m.stopReaders = context.WithCancel(ctx)
	for _, each := range assigned.Assignments {
		for _, partition := range each.Partitions {
			m.readers.Go(func() {
				for previous.Wait(); ctx.Err() == nil; sleep(ctx, time.Second) {
					// If the group has changed, the next heartbeat stops this reader.
					err := m.read(ctx, each.Stream, partition, assigned.Epoch)
					if ctx.Err() == nil && !HasReason(err, "WRONG_GROUP_EPOCH", "NOT_A_MEMBER") {
						m.fail(err)
					}
				}
			})
		}
	}
}

// read handles the messages after the group's position, and stores the position after each one.
func (m *member) read(ctx context.Context, stream string, partition int32, epoch uint64) error {
	cursor := "__group:" + m.group
	return Retry(ctx, func(ctx context.Context, trailer grpc.CallOption) error {
		position, err := Call(ctx, m.client.FetchCursor,
			&FetchCursorRequest{Stream: stream, Partition: partition, CursorId: cursor})
		if err != nil {
			return m.failUnlessStopped(ctx, err)
		}
		messages, err := m.client.Subscribe(ctx, &SubscribeRequest{
			Stream: stream, Partition: partition, Resume: true,
			StartPosition: StartPosition_OFFSET, StartOffset: max(position.Offset+1, 0),
			Consumer: &Consumer{GroupId: m.group, ConsumerId: m.id, GroupEpoch: epoch}}, trailer)
		if err == nil {
			_, err = messages.Recv() // an empty message confirms the subscription
		}
		for err == nil {
			var message *Message
			if message, err = messages.Recv(); err != nil {
				break
			}
			if err = m.handle(message); err == nil {
				_, err = Call(ctx, m.client.SetCursor,
					&SetCursorRequest{Stream: stream, Partition: partition, CursorId: cursor, Offset: message.Offset})
			}
			err = m.failUnlessStopped(ctx, err)
		}
		return err
	})
}

func (m *member) failUnlessStopped(ctx context.Context, err error) error {
	if err != nil && ctx.Err() == nil {
		m.fail(err)
	}
	return err
}

// Work runs the jobs of a queue in all partitions of a stream, until ctx ends. If handle fails, the job is retried later.
// A job that still runs when Work returns is delivered again after its lease.
func Work(ctx context.Context, conn grpc.ClientConnInterface, stream, group string, handle func(*Job) error) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	known, err := Call(ctx, NewAPIClient(conn).FetchMetadata, &FetchMetadataRequest{Streams: []string{stream}})
	if err != nil {
		return err
	}
	id := rand.Text()
	for partition := range int32(max(len(known.StreamMetadata[0].Partitions), 1)) { // the call reports a missing stream
		w := &worker{client: NewQueueClient(conn), handle: handle, finished: make(chan *WorkRequest, 1),
			open: &Open{Stream: stream, Partition: partition, Group: group, Worker: id}}
		go func() { fail(Retry(ctx, w.call)) }()
	}
	<-ctx.Done()
	return context.Cause(ctx)
}

// A worker keeps its job in open.Working until the result is confirmed, so that it can continue in another call.
type worker struct {
	client   QueueClient
	handle   func(*Job) error
	open     *Open
	finished chan *WorkRequest
	result   *WorkRequest
}

func (w *worker) call(ctx context.Context, trailer grpc.CallOption) error {
	call, err := w.client.Work(ctx, trailer)
	if err != nil {
		return err
	}
	responses := make(chan *WorkResponse)
	go func() {
		defer close(responses)
		for response := new(WorkResponse); err == nil; {
			if response, err = call.Recv(); err == nil {
				responses <- response
			}
		}
	}()
	// The sequence of a request is its time in microseconds, so `received` tells when the lease was last extended.
	began, sequence := time.Now(), uint64(1)
	now := func() uint64 { return uint64(time.Since(began).Microseconds()) }
	send := func(request *WorkRequest) {
		sequence = max(sequence+1, now())
		request.Sequence = sequence
		_ = call.Send(request) // Recv reports why a call has ended
	}
	_ = call.Send(&WorkRequest{Sequence: 1, Open: w.open, CreditGiven: &WorkRequest_Credit{Credit: 1}})
	if w.result != nil {
		send(w.result)
	}
	extend := time.NewTicker(time.Second)
	defer extend.Stop()
	var next *Job
	var delivery uint32
	var received, reserve uint64
	for {
		select {
		case <-extend.C:
			send(&WorkRequest{Extend: true})
		case w.result = <-w.finished:
			send(w.result)
		case response, open := <-responses:
			if !open {
				return err
			}
			if response.Opened != nil {
				reserve = 1000 * uint64(response.Opened.ReserveMs)
				extend.Reset(time.Duration(reserve) * time.Microsecond / 3)
			}
			if next != nil && slices.Contains(response.Lost, next.Offset) {
				next = nil
			}
			if len(response.Jobs) > 0 {
				next, delivery = response.Jobs[0], append(response.Deliveries, 1)[0]
			}
			if w.result != nil && response.Confirmed >= w.result.Sequence {
				w.open.Working, w.result = nil, nil
			}
			received = max(received, response.Received)
		}
		if next != nil && w.open.Working == nil && now() < received+reserve {
			w.open.Working = []*Started{{Offset: next.Offset, Delivery: delivery}}
			send(&WorkRequest{Start: []int64{next.Offset}})
			go w.run(next)
			next = nil
		}
	}
}

func (w *worker) run(job *Job) {
	if err := w.handle(job); err != nil {
		reason := strings.ToValidUTF8(err.Error(), "?")
		w.finished <- &WorkRequest{Retry: []*Failure{{Offset: job.Offset, Reason: reason}}}
	} else {
		w.finished <- &WorkRequest{Done: []int64{job.Offset}}
	}
}
