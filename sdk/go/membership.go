// A membership is one Consume call. One goroutine receives its responses, and the runners pass them to the program. The
// goroutine that has called Consume is the first runner.
//
// Invariants:
//   - The responses of a partition run one at a time, in order.
//   - A commit covers only responses that are done: handled, or given back by a pause that the server has confirmed.
//   - A pause is sent only while nothing of its partition runs, so the server never takes back a running batch.
//   - One lock guards all state. Requests are sent under it, which keeps them in order.

package liftbridge

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"liftbridge.invalid/sdk/pb"
)

// commitInterval is how long a commit may wait, so that it also covers the responses that have already arrived.
const commitInterval = 5 * time.Millisecond

type partitionName struct {
	stream string
	number int32
}

func (p partitionName) encode() *pb.PartitionName {
	return &pb.PartitionName{Stream: p.stream, Partition: p.number}
}

func (p partitionName) at(offset int64) *pb.PartitionStart {
	return &pb.PartitionStart{Stream: p.stream, Partition: p.number, Offset: offset}
}

// A response is recycled when it is committed, for its slice of records.
type response struct {
	delivery
	name  partitionName
	next  int64              // the offset after its records, which a handler may change
	start *pb.PartitionStart // the result of StartAt
	done  bool
}

var responses = sync.Pool{New: func() any { return new(response) }}

type membership struct {
	Member
	client *Client
	call   *call
	handle func(Batch) error

	received chan struct{} // closed when the call has ended
	ended    error         // set before that

	mu      sync.Mutex
	changed sync.Cond
	pending []*response // those that no commit covers, in order
	running map[partitionName]bool
	// owned has the partitions that the program was told of, and lost those for which the server stores no positions.
	owned, lost map[partitionName]bool
	// wanted has the pauses of the program, and paused those of the server. pausing counts the missing PAUSED responses.
	wanted, paused map[partitionName]bool
	pausing        map[partitionName]int
	asked, stored  int // how many confirmations were asked for, and have arrived
	isOld          bool
	unsent         *pb.ConsumeRequest
	sentAt         time.Time
	stopping       bool // nothing more starts
	closed         bool // nothing more is sent
	failure        error
	panicked       any
}

func newMembership(client *Client, m Member, call *call, handle func(Batch) error) *membership {
	type set = map[partitionName]bool
	s := &membership{Member: m, client: client, call: call, handle: handle, received: make(chan struct{}),
		running: set{}, owned: set{}, lost: set{}, wanted: set{}, paused: set{}, pausing: map[partitionName]int{}}
	s.changed.L = &s.mu
	return s
}

func (s *membership) open(open *pb.ConsumeOpen, pauses iter.Seq[partitionName]) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.request().Open = open
	for name := range pauses {
		s.wanted[name] = true
		s.applyPause(name)
	}
	s.flush()
}

// run returns when the member has left, or the call has ended.
func (s *membership) run(ctx context.Context) (err error) {
	go s.receive()
	defer context.AfterFunc(ctx, func() { s.stop(nil) })()
	var others sync.WaitGroup
	for range s.Concurrency - 1 {
		others.Go(func() {
			defer s.keepPanic()
			s.runResponses(ctx)
		})
	}
	defer func() { // also if the program panics
		others.Wait()
		s.leave()
		if err = cmp.Or(s.failure, s.ended); s.panicked != nil {
			panic(s.panicked)
		}
	}()
	s.runResponses(ctx)
	return nil
}

func (s *membership) keepPanic() {
	if cause := recover(); cause != nil {
		s.client.log.Error("liftbridge: the handler has panicked", "group", s.Group, "error", cause, "stack", string(debug.Stack()))
		s.mu.Lock()
		defer s.mu.Unlock()
		s.panicked = cause
	}
}

// stop lets nothing more start. The first error that ends Consume takes precedence over those after which it rejoins.
func (s *membership) stop(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, isFinal := s.failure.(finalError); err != nil && !isFinal {
		s.failure = err
	}
	s.stopping = true
	s.changed.Broadcast()
}

// Receiving.

func (s *membership) receive() {
	for s.ended == nil {
		var encoded []byte
		if s.ended = s.call.receive(&encoded); s.ended == nil {
			s.ended = s.accept(encoded)
		}
	}
	s.call.cancel(nil)
	s.stop(nil)
	close(s.received)
}

func (s *membership) accept(encoded []byte) error {
	r := responses.Get().(*response)
	if err := r.decode(encoded); err != nil {
		return err
	}
	r.name, r.start, r.done = partitionName{r.Stream, r.Partition}, nil, false
	s.warn(r)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(r.Records) > 0 {
		r.next = r.Records[len(r.Records)-1].Offset + 1
		s.pending = append(s.pending, r)
		s.changed.Broadcast()
		return nil
	} else if s.isOld = r.version == 0; s.isOld && len(s.pausing) > 0 {
		return errOldServer
	}
	switch r.kind {
	case pb.ConsumeResponse_ASSIGNED, pb.ConsumeResponse_REVOKED:
	case pb.ConsumeResponse_PAUSED:
		for _, earlier := range s.pending {
			earlier.done = earlier.done || earlier.name == r.name && len(earlier.Records) > 0
		}
		if s.pausing[r.name]--; s.pausing[r.name] <= 0 {
			delete(s.pausing, r.name)
		}
	case pb.ConsumeResponse_STORED:
		var stored pb.ConsumeResponse
		if proto.Unmarshal(encoded, &stored) != nil {
			return errMalformed
		}
		for _, name := range stored.Lost {
			s.lost[partitionName{name.Stream, name.Partition}] = true
		}
		s.stored++
	default:
		r.done = true
	}
	if r.id != 0 {
		s.pending = append(s.pending, r)
	}
	s.flush()
	s.changed.Broadcast()
	return nil
}

func (s *membership) warn(r *response) {
	switch r.kind {
	case pb.ConsumeResponse_GAP:
		s.client.log.Warn("liftbridge: messages were removed before the group has read them", "group", s.Group,
			"stream", r.Stream, "partition", r.Partition, "first", r.gapFirst, "next", r.gapNext)
	case pb.ConsumeResponse_UNCOVERED:
		s.client.log.Warn("liftbridge: messages of the period since the group's start may be missing", "group", s.Group,
			"stream", r.Stream, "partition", r.Partition, "since", time.Unix(0, r.since), "until", time.Unix(0, r.until),
			"cause", r.cause)
	}
}

// Running the program.

func (s *membership) runResponses(ctx context.Context) {
	defer s.stop(nil)
	for r := s.take(ctx); r != nil; r = s.take(ctx) {
		if err := s.invoke(r); err != nil {
			s.stop(err)
			return
		}
		s.finish(r)
	}
}

// take waits for a response that may run. It returns nil if the member stops.
func (s *membership) take(ctx context.Context) *response {
	s.mu.Lock()
	defer s.mu.Unlock()
	for !s.stopping && ctx.Err() == nil && s.call.ctx.Err() == nil {
		for _, r := range s.pending {
			if !r.done && !s.running[r.name] && s.pausing[r.name] == 0 {
				s.running[r.name] = true
				s.watch()
				return r
			}
		}
		s.flush()
		s.changed.Wait()
	}
	return nil
}

var errHandlerTimeout error = newError(ReasonAborted, "the handler has taken longer than Member.Timeout")

// invoke returns a finalError if the program has failed for a reason of its own.
func (s *membership) invoke(r *response) error {
	ctx, cancel := context.WithCancel(s.call.ctx)
	defer cancel()
	call := handlerCall{s.client.log, s.Group, r.Stream, r.Partition, -1, s.Timeout, cancel}
	if len(r.Records) > 0 {
		call.offset = r.Records[0].Offset
	}
	err := call.run(func() error {
		if len(r.Records) == 0 {
			return s.changeOwner(r)
		}
		batch, name, next := r.Batch, r.name, r.next
		batch.ctx, batch.commit = ctx, func(offset int64) error {
			if offset < call.offset || offset >= next {
				return invalid("the offset %d is not in the batch; commit one of its records", offset)
			}
			return s.commit(ctx, name, offset+1)
		}
		return s.client.hooks.handleBatch(batch, s.handle)
	})
	switch {
	case err == nil:
		return nil
	case !isCancellation(ctx, err) && !errors.Is(err, ErrPartitionLost):
		return finalError{err}
	case s.call.ctx.Err() != nil:
		<-s.received
		return s.ended
	case ctx.Err() != nil:
		return errHandlerTimeout
	}
	return ErrPartitionLost
}

func (s *membership) changeOwner(r *response) error {
	if r.kind == pb.ConsumeResponse_REVOKED {
		s.release(r.name, false)
		return nil
	}
	s.mu.Lock()
	s.owned[r.name] = true
	delete(s.lost, r.name)
	s.mu.Unlock()
	if s.OnAssigned != nil {
		s.OnAssigned(r.Stream, r.Partition)
	}
	if s.StartAt == nil {
		return nil
	}
	offset, err := s.StartAt(r.Stream, r.Partition)
	r.start = r.name.at(offset)
	return err
}

// release tells the program that it no longer has a partition.
func (s *membership) release(name partitionName, isLost bool) {
	s.mu.Lock()
	tell := s.OnRevoked
	if isLost || s.lost[name] || s.call.ctx.Err() != nil {
		tell = s.OnLost
	}
	delete(s.owned, name)
	delete(s.lost, name)
	s.mu.Unlock()
	if tell != nil {
		tell(name.stream, name.number)
	}
}

// finish commits a response by itself if earlier ones are not done, so that it does not wait for another partition.
func (s *membership) finish(r *response) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r.done = true
	delete(s.running, r.name)
	hasRecords := len(r.Records) > 0
	if !s.isOld && slices.ContainsFunc(s.pending, func(earlier *response) bool { return !earlier.done && earlier.id < r.id }) {
		if request := s.request(); hasRecords {
			request.Positions = append(request.Positions, r.name.at(r.next))
		} else {
			request.Notices = append(request.Notices, r.id)
			s.addStart(r)
		}
	}
	s.applyPause(r.name)
	// The server measures the round trip with the commits of responses without records.
	if s.unsent != nil || !hasRecords || s.Concurrency > 1 || time.Since(s.sentAt) >= commitInterval {
		s.flush()
	}
	s.changed.Broadcast()
}

// Requests.

// request returns the request that the next flush sends.
func (s *membership) request() *pb.ConsumeRequest {
	if s.unsent == nil {
		s.unsent = new(pb.ConsumeRequest)
	}
	return s.unsent
}

// addStart passes the result of StartAt on once, with the first request that covers its response.
func (s *membership) addStart(r *response) {
	if r.start != nil {
		s.request().Starts, r.start = append(s.request().Starts, r.start), nil
	}
}

// flush sends what has been collected, together with the commit of the leading responses that are done.
func (s *membership) flush() {
	count := 0
	for ; count < len(s.pending) && s.pending[count].done; count++ {
		r := s.pending[count]
		s.request().Commit = r.id
		s.addStart(r)
		responses.Put(r)
	}
	s.pending = slices.Delete(s.pending, 0, count)
	if s.unsent != nil && !s.closed {
		s.watch() // sending can block too
		s.call.send(s.unsent)
		s.sentAt = time.Now()
	}
	s.unsent = nil
	s.watch()
}

// watch runs the watchdog unless the server may be waiting for the program, in which case it sends no heartbeats.
func (s *membership) watch() {
	if len(s.running) == 0 || s.stored < s.asked || s.closed {
		s.call.expect()
	} else {
		s.call.relax()
	}
}

// commit stores a position for the handler with the context ctx.
func (s *membership) commit(ctx context.Context, name partitionName, next int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isOld {
		return errOldServer
	} else if ctx.Err() != nil {
		return ErrPartitionLost
	}
	request := s.request()
	request.Positions, request.Confirm = append(request.Positions, name.at(next)), true
	s.asked++
	s.flush()
	for asked := s.asked; s.stored < asked; s.changed.Wait() {
		if s.call.ctx.Err() != nil {
			return ErrPartitionLost
		}
	}
	if s.lost[name] {
		return ErrPartitionLost
	}
	return nil
}

func (s *membership) hasOldServer() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isOld
}

func (s *membership) setPaused(name partitionName, isPaused bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.wanted[name] = true; !isPaused {
		delete(s.wanted, name)
	}
	if s.applyPause(name); s.unsent != nil {
		s.flush()
	}
}

// applyPause adds a pause or its end to the next request, if the server does not know of it yet.
func (s *membership) applyPause(name partitionName) {
	if s.wanted[name] && !s.paused[name] && !s.running[name] {
		s.request().Pause = append(s.request().Pause, name.encode())
		s.paused[name] = true
		s.pausing[name]++
	} else if s.paused[name] && !s.wanted[name] {
		s.request().Resume = append(s.request().Resume, name.encode())
		delete(s.paused, name)
	}
}

// leave returns when the server has stored the commits and removed the member, or the call has broken.
func (s *membership) leave() {
	isOpen := s.call.ctx.Err() == nil
	defer func() { // also if the program panics
		s.mu.Lock()
		s.closed = true
		s.watch()
		_ = s.call.CloseSend() // it never fails
		s.mu.Unlock()
		if <-s.received; isOpen && s.ended != errEnded {
			s.client.log.Warn("liftbridge: the member could not leave, so its last messages may be delivered again",
				"group", s.Group, "error", s.ended)
		}
	}()
	s.mu.Lock()
	s.running[partitionName{}] = true // for the watchdog, while the callbacks run
	s.flush()
	isLost := s.failure == errHandlerTimeout
	s.mu.Unlock()
	for name := range s.owned { // only runners change it, and they have ended
		call := handlerCall{log: s.client.log, group: s.Group, stream: name.stream, partition: name.number, offset: -1}
		_ = call.run(func() error { s.release(name, isLost); return nil })
	}
}
