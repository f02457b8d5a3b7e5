// The producer has one rule: when its call ends, it reconnects and resends what is unanswered, in order.
//
// Invariants:
//   - A message gets its number when it is accepted, and keeps it in every resend and split.
//   - The queue holds all requests whose results are not reported yet, in the order of their numbers.
//   - Only the last request can be open for more messages. The bytes of a sealed one never change.

package liftbridge

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"liftbridge.invalid/sdk/pb"
)

const (
	maxRequestBytes    = 768 << 10
	maxRequestMessages = 10_000
	maxInFlight        = 64
	// resendBytes is the size of the requests after a silent call, so that a slow link delivers each of them in time.
	resendBytes = 64 << 10
	// linger is how long a request gathers messages while others are in flight. A server's cost is mostly for each
	// request and partition, so few large requests are much cheaper than many small ones.
	linger = 20 * time.Millisecond
)

// The defaults of ProducerConfig.
const (
	DefaultMaxBufferedBytes    = 32 << 20
	DefaultMaxBufferedMessages = 100_000
	DefaultDeliveryTimeout     = 2 * time.Minute
)

// ProducerConfig describes a producer. Only Stream is required.
type ProducerConfig struct {
	Stream string
	// MaxBufferedBytes and MaxBufferedMessages limit the messages whose results are not reported yet. Produce blocks
	// beyond them. The defaults are 32 MiB and 100,000.
	MaxBufferedBytes, MaxBufferedMessages int
	// DeliveryTimeout is the time after which an unanswered message fails with ReasonOutcomeUnknown. The default is
	// two minutes.
	DeliveryTimeout time.Duration
	// Spread distributes the messages without a key over all partitions, so they have no common order.
	Spread bool
	// Compress turns on zstd for the requests.
	Compress bool
}

// An Ack says where a message is stored.
type Ack struct {
	Partition int32
	Offset    int64
}

// A Producer stores each message once and in the order of its key. It is safe for concurrent use.
type Producer struct {
	client  *Client
	config  ProducerConfig
	id      uint64
	stop    context.CancelFunc
	running sync.WaitGroup
	// These wake the goroutines that send requests and report results.
	sendable, reportable chan struct{}

	mu            sync.Mutex
	queue         []*request
	accepted      uint64 // the number of the next message
	reported      uint64 // the number of the first message in the queue
	flushUntil    uint64 // the messages below this number do not linger
	bufferedBytes int
	requestBytes  int           // the size at which a request is full
	largestSent   int           // the size of the largest request since the last one that was too large
	progress      chan struct{} // closed and replaced when results have been reported, or a closed producer gets some
	closed        bool
	inCallbacks   bool
	inFlight      int      // requests that the current call has not answered, even if they have timed out
	lastFailure   error    // of the last call, unless a response has arrived since
	silences      int      // calls that have fallen silent since the last response
	unheard       failures // since the last Flush
}

// failures counts the failed messages that have no callback.
type failures struct {
	count int
	first error
}

type request struct {
	number    uint64
	callbacks []func(Ack, error)
	size      int
	open      *[]byte    // the encoded messages, until the request is sealed
	sealed    mem.Buffer // gRPC holds its own reference while it writes this
	created   time.Time
	firstSent time.Time
	sentIn    *call
	resent    bool
	// One of these settles the request.
	response *pb.PublishBatchResponse
	err      error
}

func (r *request) settled() bool { return r.response != nil || r.err != nil }

func (r *request) seal() {
	if r.open != nil {
		r.sealed, r.open = mem.NewBuffer(r.open, requestBuffers), nil
	}
}

func (r *request) refusal(refusal *pb.PublishAsyncError) error {
	err := newError(cmp.Or(Reason(refusal.GetReasonCode()), ReasonBadRequest), refusal.GetMessage())
	// The server checks these before it looks for a duplicate.
	if r.resent && (err.Reason == ReasonReadonly || err.Reason == ReasonPermissionDenied) {
		return inDoubt(err)
	}
	return err
}

// NewProducer starts a producer, which runs until it or the client is closed.
func (c *Client) NewProducer(config ProducerConfig) (*Producer, error) {
	if err := checkNames("ProducerConfig.Stream", config.Stream); err != nil {
		return nil, err
	} else if config.MaxBufferedBytes < 0 || config.MaxBufferedMessages < 0 || config.DeliveryTimeout < 0 {
		return nil, invalid("a limit in ProducerConfig is negative; use 0 for the default")
	}
	config.MaxBufferedBytes = cmp.Or(config.MaxBufferedBytes, DefaultMaxBufferedBytes)
	config.MaxBufferedMessages = cmp.Or(config.MaxBufferedMessages, DefaultMaxBufferedMessages)
	config.DeliveryTimeout = cmp.Or(config.DeliveryTimeout, DefaultDeliveryTimeout)
	ctx, stop := context.WithCancel(context.Background())
	p := &Producer{client: c, config: config, id: rand.Uint64() | 1, stop: stop,
		sendable: make(chan struct{}, 1), reportable: make(chan struct{}, 1), progress: make(chan struct{}),
		requestBytes: min(maxRequestBytes, config.MaxBufferedBytes/2)}
	p.running.Add(1) // before Client.Close can find the producer
	remove, err := enroll(c, &c.producers, p)
	if err != nil {
		stop()
		return nil, err
	}
	go func() {
		defer p.running.Done()
		defer remove()
		var reporting sync.WaitGroup
		reporting.Go(p.report)
		p.publish(ctx)
		reporting.Wait()
	}()
	return p, nil
}

// Produce copies a message into the buffer, and blocks while that is full. The context limits only this wait, and
// is passed to Hooks.Inject.
//
// Unless Produce returns an error, done is called exactly once with the result. Callbacks run one at a time in the order
// of their messages, so they must not wait for Produce or Flush. If done is nil, a failure is logged, and
// makes the next Flush or Close fail.
func (p *Producer) Produce(ctx context.Context, message Message, done func(Ack, error)) error {
	injected := p.client.hooks.inject(ctx)
	if err := message.Headers.check(); err != nil {
		return err
	} else if err = injected.check(); err != nil {
		return err
	}
	length := message.size() + injected.size()
	size := fieldSize(length)
	p.mu.Lock()
	defer p.mu.Unlock()
	for !p.closed && !p.hasRoom(size) {
		if err := p.awaitProgress(ctx); err != nil {
			return err
		}
	}
	if p.closed {
		return ErrClosed
	}
	r := p.openRequest(size)
	*r.open = appendHeaders(appendMessage(*r.open, &message, length), injected)
	r.callbacks = append(r.callbacks, done)
	r.size += size
	p.bufferedBytes += size
	p.accepted++
	// With at most half of the buffer in a request, the next one can fill while this one is in flight.
	if r.size >= p.requestBytes || len(r.callbacks) >= min(maxRequestMessages, p.config.MaxBufferedMessages/2) {
		r.seal()
		signal(p.sendable)
	}
	return nil
}

func (p *Producer) hasRoom(size int) bool {
	buffered := int(p.accepted - p.reported)
	return buffered == 0 || buffered < p.config.MaxBufferedMessages && p.bufferedBytes+size <= p.config.MaxBufferedBytes
}

// openRequest returns a request with room for a message. A large message gets its own, so that it can fail alone.
func (p *Producer) openRequest(size int) *request {
	expected := 0
	if len(p.queue) == 0 {
		signal(p.reportable) // it starts the delivery timeout
	} else if last := p.queue[len(p.queue)-1]; last.open != nil && last.size+size <= p.requestBytes {
		return last
	} else {
		last.seal()
		expected = len(last.callbacks)
	}
	r := &request{number: p.accepted, open: requestBuffers.Get(0), created: time.Now(),
		callbacks: make([]func(Ack, error), 0, expected)}
	p.queue = append(p.queue, r)
	signal(p.sendable)
	return r
}

// awaitProgress releases the lock while it waits.
func (p *Producer) awaitProgress(ctx context.Context) error {
	progress := p.progress
	p.mu.Unlock()
	defer p.mu.Lock()
	select {
	case <-progress:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Flush waits until the results of all earlier messages have been reported. It fails if ctx ends, or if a message
// without a callback has failed since the last Flush. That error wraps the first such failure.
func (p *Producer) Flush(ctx context.Context) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.flushUntil = p.accepted
	signal(p.sendable)
	for until := p.accepted; p.reported < until; {
		if err := p.awaitProgress(ctx); err != nil {
			return err
		}
	}
	return p.takeUnheard()
}

func (p *Producer) takeUnheard() error {
	unheard := p.unheard
	if p.unheard = (failures{}); unheard.count == 0 {
		return nil
	}
	return fmt.Errorf("%d of the messages to %s failed, the first with: %w", unheard.count, p.config.Stream, unheard.first)
}

// Close flushes and stops the producer, and fails as Flush does. If ctx ends first, the unanswered messages fail with
// ReasonOutcomeUnknown. If a callback calls Close, that waits only for the answers, and the other callbacks run later.
func (p *Producer) Close(ctx context.Context) error {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	err := p.flushFromAnywhere(ctx)
	p.mu.Lock()
	unanswered := p.unanswered("before the producer was closed")
	p.mu.Unlock()
	p.failAll(unanswered)
	p.stop()
	if !p.isInCallback() {
		p.running.Wait()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if unheard := p.takeUnheard(); unheard != nil {
		return errors.Join(err, unheard)
	}
	return err
}

func (p *Producer) isInCallback() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.inCallbacks && isInside((*Producer).runCallbacks)
}

func (p *Producer) flushFromAnywhere(ctx context.Context) error {
	if p.isInCallback() {
		return p.awaitAnswers(ctx)
	}
	return p.Flush(ctx)
}

// awaitAnswers needs its own timeout, because the goroutine that enforces the delivery timeout is the caller.
func (p *Producer) awaitAnswers(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, p.config.DeliveryTimeout)
	defer cancel()
	p.mu.Lock()
	defer p.mu.Unlock()
	for err == nil && p.oldestUnanswered() != nil {
		err = p.awaitProgress(ctx)
	}
	return err
}

func (p *Producer) announceProgress() {
	close(p.progress)
	p.progress = make(chan struct{})
}

func (p *Producer) failAll(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, r := range p.queue {
		if r.firstSent.IsZero() {
			p.settle(r, nil, err)
		} else {
			p.settle(r, nil, inDoubt(err))
		}
	}
	signal(p.reportable)
}

func (p *Producer) settle(r *request, response *pb.PublishBatchResponse, err error) {
	if !r.settled() {
		r.seal()
		r.sealed.Free()
		r.sealed, r.response, r.err = nil, response, err
		signal(p.reportable)
		if p.closed {
			p.announceProgress()
		}
	}
}

// report runs the callbacks, and fails requests at their delivery timeout.
func (p *Producer) report() {
	timeout := time.NewTimer(p.config.DeliveryTimeout)
	defer timeout.Stop()
	p.mu.Lock()
	defer p.mu.Unlock()
	for !p.closed || len(p.queue) > 0 {
		if len(p.queue) > 0 {
			r := p.queue[0]
			left := p.config.DeliveryTimeout - time.Since(r.created)
			if left <= 0 {
				p.settle(r, nil, p.unanswered("within "+p.config.DeliveryTimeout.String()))
			}
			if r.settled() {
				p.queue[0], p.queue = nil, p.queue[1:]
				p.inCallbacks = true
				p.mu.Unlock()
				unheard := p.runCallbacks(r)
				p.mu.Lock()
				p.inCallbacks = false
				p.unheard = failures{p.unheard.count + unheard.count, cmp.Or(p.unheard.first, unheard.first)}
				p.reported += uint64(len(r.callbacks))
				p.bufferedBytes -= r.size
				p.announceProgress()
				continue
			}
			timeout.Reset(left)
		}
		p.mu.Unlock()
		select {
		case <-p.reportable:
		case <-timeout.C:
		}
		p.mu.Lock()
	}
}

func (p *Producer) unanswered(when string) error {
	message := "no answer came " + when + ", so it is unknown whether the message is stored"
	if p.lastFailure != nil {
		message += fmt.Sprintf(" (%v)", p.lastFailure)
	}
	return newError(ReasonOutcomeUnknown, message)
}

func (p *Producer) runCallbacks(r *request) (unheard failures) {
	offsets, partitions := r.response.GetOffsets(), r.response.GetPartitions()
	failure := r.err
	if r.response.GetError() != nil {
		failure = r.refusal(r.response.Error)
	} else if failure == nil && len(offsets) != len(r.callbacks) {
		failure = newError(ReasonOutcomeUnknown, "the response has the wrong number of offsets")
	}
	refused, first := map[int]error{}, failure
	for _, refusal := range r.response.GetRefusals() {
		err := r.refusal(refusal.Error)
		first = cmp.Or(first, err)
		for _, index := range refusal.Indexes {
			refused[int(index)] = err
		}
	}
	p.client.hooks.published(p.config.Stream, len(r.callbacks), r.size, r.created, first)
	for i, done := range r.callbacks {
		ack, err := Ack{Partition: -1, Offset: -1}, failure
		if err == nil && len(refused) > 0 {
			err = refused[i]
		}
		if err == nil {
			if ack = (Ack{Offset: offsets[i]}); i < len(partitions) {
				ack.Partition = partitions[i]
			}
		}
		if done != nil {
			done(ack, err)
		} else if err != nil {
			unheard = failures{unheard.count + 1, cmp.Or(unheard.first, err)}
		}
	}
	if unheard.count > 0 {
		p.client.log.Error("liftbridge: messages have failed", "stream", p.config.Stream, "error", unheard.first)
	}
	return unheard
}

// publish keeps a call open while there are messages. A permanent error fails those that are buffered, and later ones
// get a new call, because somebody may have corrected the cause.
func (p *Producer) publish(ctx context.Context) {
	plan := plan{name: "producer", stream: p.config.Stream, turns: &producerTurns, compress: p.config.Compress}
	plan.leader = func(leaders map[int32]string) string {
		if len(leaders) > 1 {
			return ""
		}
		return leaders[0]
	}
	for p.awaitMessages(ctx) {
		err := p.client.persist(ctx, plan, func(c *call) error { return p.attempt(ctx, c) })
		if err != nil && !(errors.Is(err, ReasonMessageTooLarge) && p.shrink(err)) {
			p.failAll(err)
		}
	}
}

func (p *Producer) awaitMessages(ctx context.Context) bool {
	for ctx.Err() == nil {
		p.mu.Lock()
		waiting := p.oldestUnanswered() != nil
		p.mu.Unlock()
		if waiting {
			return true
		}
		select {
		case <-p.sendable:
		case <-ctx.Done():
		}
	}
	return false
}

func (p *Producer) oldestUnanswered() *request {
	for _, r := range p.queue {
		if !r.settled() {
			return r
		}
	}
	return nil
}

func (p *Producer) attempt(ctx context.Context, c *call) (err error) {
	// Close has settled all requests by now. Servers and proxies limit how many calls a client may cancel, so the call
	// gets a moment to end by itself.
	defer context.AfterFunc(ctx, func() { time.AfterFunc(time.Second, func() { c.cancel(nil) }) })()
	// The notices of delays tell a server that throttles from one that hangs.
	if err = c.open(pb.API_PublishBatches_FullMethodName, []string{"liftbridge-delays", "1"}); err == nil {
		var sending sync.WaitGroup
		sending.Go(func() { p.send(ctx, c) })
		err = p.receive(c)
		c.cancel(nil)
		sending.Wait()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.inFlight = 0
	if len(p.queue) > 0 { // or else later messages would share a delivery timeout that began with the outage
		p.queue[len(p.queue)-1].seal()
	}
	p.lastFailure = err
	if err == errSilent {
		p.silences++
		p.splitAll(resendBytes)
	}
	if p.oldestUnanswered() == nil {
		return nil
	}
	return err
}

func (p *Producer) send(ctx context.Context, c *call) {
	lingered := time.NewTimer(linger)
	defer lingered.Stop()
	for c.ctx.Err() == nil {
		encoded, wait := p.nextRequest(c)
		if encoded != nil {
			if !c.send(encoded) {
				return
			}
			continue
		} else if wait > 0 {
			lingered.Reset(wait)
		}
		select {
		case <-p.sendable:
		case <-lingered.C:
		case <-c.ctx.Done():
		case <-ctx.Done():
			_ = c.CloseSend() // it never fails
			return
		}
	}
}

// nextRequest returns the request to send now, or else how long the open one still lingers.
func (p *Producer) nextRequest(c *call) (mem.BufferSlice, time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, r := range p.queue {
		if r.settled() || r.sentIn == c {
			continue
		} else if p.inFlight >= maxInFlight {
			break
		} else if p.inFlight == 0 {
			c.watchdog.Reset(p.patience(r))
		} else if wait := linger - time.Since(r.created); wait > 0 && r.open != nil && r.number >= p.flushUntil {
			return nil, wait
		}
		r.sentIn = c
		p.inFlight++
		p.largestSent = max(p.largestSent, r.size)
		return p.encode(r), 0
	}
	if p.inFlight == 0 {
		c.relax()
	}
	return nil, 0
}

// patience returns how long the first response may take. A client cannot see the progress of an upload, so a message
// that is too large to split gets more time if the link may be slow.
func (p *Producer) patience(first *request) time.Duration {
	if p.silences < slowLinkAfter || len(first.callbacks) > 1 || first.size <= resendBytes {
		return maxSilence
	}
	return maxSilence << min(p.silences-1, 3)
}

func (p *Producer) encode(r *request) mem.BufferSlice {
	head := &pb.PublishBatchRequest{Stream: p.config.Stream, Partition: int32(pb.PublishRequest_PARTITION_BY_KEY),
		AckPolicy: pb.AckPolicy_ALL, CorrelationId: strconv.FormatUint(r.number, 10),
		Producer: p.id, Number: r.number, Unacked: uint32(r.number - p.oldestUnanswered().number)}
	if p.config.Spread {
		head.Partition = int32(pb.PublishRequest_PARTITION_SPREAD)
	}
	if r.firstSent.IsZero() {
		r.firstSent = time.Now()
	} else {
		r.resent = true
		head.Age = uint32(min(max(time.Since(r.firstSent).Milliseconds(), 1), math.MaxUint32))
	}
	encoded, _ := proto.Marshal(head) // NewProducer has checked the only string that could be invalid
	r.seal()
	r.sealed.Ref()
	return mem.BufferSlice{mem.SliceBuffer(encoded), r.sealed}
}

func (p *Producer) receive(c *call) error {
	for {
		response := new(pb.PublishBatchResponse)
		if err := c.receive(response); err != nil {
			return err
		}
		number, err := strconv.ParseUint(response.CorrelationId, 10, 64)
		p.mu.Lock()
		p.lastFailure, p.silences = nil, 0
		if err == nil && response.Delay == nil {
			p.inFlight--
			compare := func(r *request, number uint64) int { return cmp.Compare(r.number, number) }
			if i, found := slices.BinarySearchFunc(p.queue, number, compare); found { // it may have timed out
				p.settle(p.queue[i], response, nil)
			}
		}
		c.expect()
		signal(p.sendable) // the sender relaxes the watchdog if nothing is in flight
		p.mu.Unlock()
	}
}

// shrink handles a call that has ended because a request was too large. The server does not say which, but the largest
// one that was sent must be. It fails if it has one message, and otherwise all requests are split to half of its size.
func (p *Producer) shrink(err error) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	var largest *request // nil if it has timed out meanwhile
	for _, r := range p.queue {
		if !r.settled() && r.sentIn != nil && r.size == p.largestSent {
			largest = r
		}
	}
	if p.largestSent == 0 {
		return false
	} else if largest != nil && len(largest.callbacks) == 1 {
		p.settle(largest, nil, err)
	} else if largest != nil {
		p.requestBytes = min(p.requestBytes, largest.size/2)
	}
	p.largestSent = 0
	p.splitAll(p.requestBytes)
	return true
}

func (p *Producer) splitAll(limit int) {
	var queue []*request
	for _, r := range p.queue {
		r.sentIn = nil
		if r.settled() || r.size <= limit || len(r.callbacks) == 1 {
			queue = append(queue, r)
		} else {
			queue = append(queue, r.split(limit)...)
		}
	}
	p.queue = queue
}

func (r *request) split(limit int) (parts []*request) {
	r.seal()
	defer r.sealed.Free()
	rest := r.sealed.ReadOnlyData()
	var part *request
	for i, done := range r.callbacks {
		size := new(field).next(rest)
		if part == nil || part.size+size > limit {
			part = &request{number: r.number + uint64(i), open: new([]byte), created: r.created, firstSent: r.firstSent}
			parts = append(parts, part)
		}
		*part.open, rest = append(*part.open, rest[:size]...), rest[size:]
		part.callbacks = append(part.callbacks, done)
		part.size += size
	}
	for _, part := range parts {
		part.seal()
	}
	return parts
}
