// Package liftbridge has a member of a consumer group, a queue worker, and the retries that both need.
//
// Copy this file as it is, and generate the stubs of api.proto and queue.proto beside it (../generate.sh).
// Messages and jobs are handled at least once, and one batch or job at a time in each partition.
package liftbridge

import (
	"context"
	"crypto/rand"
	"errors"
	"log"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// The reasons whose class is wait or reconnect, and ABORTED, after which a new call starts over. An error without a
// reason comes from the network or from a proxy.
var temporary = []string{"", "CANCELLED", "UNKNOWN", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL",
	"UNAVAILABLE", "NOT_LEADER", "NO_CONTROLLER", "READ_QUOTA_EXCEEDED", "WRONG_GROUP_EPOCH", "NOT_COORDINATOR",
	"PUBLISH_AGAIN", "EARLIER_MESSAGES_MISSING", "OUTCOME_UNKNOWN", "NATS_UNAVAILABLE"}

const minDelay, maxDelay = 100 * time.Millisecond, 2 * time.Second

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
	for delay := minDelay; ; delay = min(2*delay, maxDelay) {
		var trailer metadata.MD
		began := time.Now()
		calls, cancel := context.WithCancel(ctx)
		err := attempt(calls, grpc.Trailer(&trailer))
		cancel()
		if err == nil || ctx.Err() != nil {
			return errors.Join(err, context.Cause(ctx))
		}
		if time.Since(began) > maxDelay {
			delay = minDelay
		}
		reason := strings.Join(trailer.Get("liftbridge-reason"), "")
		mayHaveNewToken := reason == "UNAUTHENTICATED" && delay < maxDelay // from the connection's credentials
		if !slices.Contains(temporary, reason) && !mayHaveNewToken {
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

// Member describes a member of a consumer group. A new group begins at the oldest message.
type Member struct {
	Group   string
	Streams []string
	// Timeout limits one call of Handle; 0 means a minute. The group also waits this long for a member that was killed.
	Timeout time.Duration
	// Handle gets records of one partition, which are committed if it returns nil.
	Handle func(batch *ConsumeResponse) error
	// Start is optional. It returns the first offset to read in an assigned partition, instead of the group's position.
	Start func(stream string, partition int32) (int64, error)
}

// Consume runs a member until one of its functions fails, or until the first response after ctx has ended.
func Consume(ctx context.Context, client APIClient, member Member) error {
	const silence = 20 * time.Second // an idle call has a heartbeat every 5 s
	open := &ConsumeOpen{GroupId: member.Group, ConsumerId: rand.Text(), Streams: member.Streams,
		TimeoutMs: uint32(member.Timeout.Milliseconds())}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	return Retry(ctx, func(ctx context.Context, trailer grpc.CallOption) error {
		callCtx, cancel := context.WithCancel(context.WithoutCancel(ctx)) // a cancelled call could not leave
		defer cancel()
		watchdog := time.AfterFunc(silence, cancel)
		defer watchdog.Stop()
		call, err := client.Consume(callCtx, trailer)
		if err != nil {
			return err
		}
		_ = call.Send(&ConsumeRequest{Open: open}) // Recv reports why a call has ended
		for ended := false; ctx.Err() == nil; watchdog.Reset(silence) {
			response, err := call.Recv()
			if err != nil {
				return err
			}
			if ended {
				continue // buffered responses can no longer be committed, and will be delivered again
			}
			watchdog.Stop()
			if commit, err := member.process(response); err != nil {
				fail(err)
			} else {
				ended = call.Send(commit) != nil
			}
		}
		for err = call.CloseSend(); err == nil; { // the server stores the commits and leaves the group
			_, err = call.Recv()
		}
		return nil // Retry adds why ctx has ended
	})
}

func (m Member) process(response *ConsumeResponse) (commit *ConsumeRequest, err error) {
	commit = &ConsumeRequest{Commit: response.Id}
	switch {
	case response.Kind == ConsumeResponse_RECORDS:
		err = m.Handle(response)
	case response.Kind == ConsumeResponse_ASSIGNED && m.Start != nil:
		commit.Starts = []*PartitionStart{{Stream: response.Stream, Partition: response.Partition}}
		commit.Starts[0].Offset, err = m.Start(response.Stream, response.Partition)
	case response.Kind == ConsumeResponse_GAP:
		log.Printf("messages were removed before they were read: %v", response)
	}
	return commit, err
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
