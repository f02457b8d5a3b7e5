// The worker follows docs/reference/queue-protocol.md, with one call for each partition and handlers that all share.
//
// Invariants:
//   - A job starts only while the server is known to hold the worker's reserve in its partition.
//   - A started job stays in its partition's list until it is lost or its result is confirmed, so that a new call can
//     claim it and repeat the result.
//   - Starts and results are sent at once, except between short jobs, where they wait for at most batchFor. A job that
//     crashes the process meanwhile comes again as a suspect, whose start and result never wait.
//   - One lock guards all state. Requests are sent under it, which keeps their sequences in order.

package liftbridge

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"time"

	"liftbridge.invalid/sdk/pb"
)

const (
	maxCredit     = 10_000
	maxDeliveries = 1_000_000
	// workerSilence leaves time to continue at another server before the lease of 10 s ends.
	workerSilence = 6 * time.Second
	// partitionsInterval is how often a worker looks for added partitions.
	partitionsInterval = 3 * time.Second
	// busyFor is how long a partition keeps its share of the credit after its last job has arrived.
	busyFor = 2 * time.Second
	// A request would cost much of the time of a job below shortJob, so such jobs share one for batchFor.
	shortJob = 500 * time.Microsecond
	batchFor = 2 * time.Millisecond
	// The credit covers a delay of slack, such as a garbage collection, which therefore says little about the jobs.
	slack = 25 * time.Millisecond
)

// ErrReject turns a job into a dead letter at once. A handler returns it, or an error that wraps it.
var ErrReject = errors.New("the job was rejected")

// A Worker describes a worker of a queue, which is a stream and a group.
type Worker struct {
	Stream, Group string
	// Concurrency is how many jobs run at the same time. The default is 1.
	Concurrency int

	// The following settings belong to the queue, so they apply to all its workers. A zero value leaves a setting
	// unchanged, and one that an operator has set takes precedence.

	// MaxDeliveries is the number of deliveries after which a job becomes a dead letter. A new queue has 5.
	MaxDeliveries int
	// RetryDelay is the delay after a job's first failure. It doubles with each further one, up to MaxRetryDelay. A new
	// queue has 1 s and 5 minutes.
	RetryDelay, MaxRetryDelay time.Duration
	// Ordered runs the jobs of each key one at a time, in the order of their offsets. The queue then stays ordered.
	Ordered bool
}

// Delay returns the header that keeps a message from workers for some time after it is stored. Other readers get the
// message at once.
func Delay(delay time.Duration) Header {
	return Header{"Liftbridge-Delay", fmt.Appendf(nil, "%dms", milliseconds(max(delay, 0)))}
}

// DeliverAt is like Delay, for a point in time.
func DeliverAt(due time.Time) Header {
	return Header{"Liftbridge-Deliver-At", fmt.Appendf(nil, "%d.%09d", timestampOf(due)/1e9, timestampOf(due)%1e9)}
}

// A Job is a message that a worker has to handle.
type Job struct {
	Record
	Partition int32
	Delivery  int // 1 the first time
	ctx       context.Context
}

// Work runs the jobs of all partitions, each at least once. If handle fails or panics, its job is retried later.
//
// When ctx ends, Work finishes the running jobs, gives the others back and returns nil. After a permanent error, it does
// the same and returns that error.
func (c *Client) Work(ctx context.Context, config Worker, handle func(Job) error) error {
	err := cmp.Or(checkNames("Worker.Stream", config.Stream), checkNames("Worker.Group", config.Group),
		checkDuration("Worker.RetryDelay", config.RetryDelay), checkDuration("Worker.MaxRetryDelay", config.MaxRetryDelay))
	if err != nil {
		return err
	} else if config.MaxDeliveries < 0 || config.MaxDeliveries > maxDeliveries {
		return invalid("Worker.MaxDeliveries is %d; give at most %d, or 0 to leave it unchanged", config.MaxDeliveries, maxDeliveries)
	} else if milliseconds(max(config.RetryDelay, config.MaxRetryDelay)) > math.MaxUint32 {
		return invalid("a retry delay of the Worker is too long; give at most 49 days")
	} else if config.Concurrency < 0 {
		return invalid("Worker.Concurrency is %d; use 0 for the default", config.Concurrency)
	} else if handle == nil {
		return errNoHandler
	}
	return c.runReader(ctx, func(ctx context.Context) error { return c.work(ctx, config, handle) })
}

func (c *Client) work(ctx context.Context, config Worker, handle func(Job) error) error {
	config.Concurrency = cmp.Or(config.Concurrency, DefaultConcurrency)
	working, stop := context.WithCancel(ctx)
	defer stop()
	w := &worker{Worker: config, id: rand.Text(), handle: handle, log: c.log, hooks: &c.hooks,
		working: working, values: context.WithoutCancel(ctx)}
	w.startable.L = &w.mu
	connected, disconnect := context.WithCancel(w.values)
	defer disconnect()
	var handlers, calls sync.WaitGroup
	failure := firstError{cancel: stop}
	for range config.Concurrency {
		handlers.Go(w.runJobs)
	}
	// Every stream has partition 0, whose call reports a missing stream or permission.
	for count := 1; working.Err() == nil; count = c.awaitPartitions(working, config.Stream, count, failure.report) {
		w.mu.Lock()
		for len(w.partitions) < count {
			p := &partition{worker: w, number: int32(len(w.partitions)), started: map[int64]*heldJob{}}
			w.partitions = append(w.partitions, p)
			plan := plan{name: "worker", stream: config.Stream, turns: &otherTurns, silence: workerSilence,
				alsoRetry: []Reason{ReasonAborted}, leader: func(leaders map[int32]string) string { return leaders[p.number] }}
			calls.Go(func() { failure.report(c.persist(connected, plan, p.attempt)) })
		}
		w.mu.Unlock()
	}
	w.enter(stopping)
	handlers.Wait()
	w.enter(leaving)
	defer time.AfterFunc(maxSilence, disconnect).Stop() // a broken call may reconnect this long to deliver its results
	calls.Wait()
	return failure.err
}

// awaitPartitions returns the number of partitions once it exceeds known, or when ctx ends.
func (c *Client) awaitPartitions(ctx context.Context, stream string, known int, fail func(error)) int {
	for {
		found, err := retry(ctx, &c.hooks, "metadata", c.API().FetchMetadata, &pb.FetchMetadataRequest{Streams: []string{stream}})
		if ctx.Err() == nil {
			fail(err)
		}
		for _, each := range found.GetStreamMetadata() {
			if len(each.Partitions) > known {
				return len(each.Partitions)
			}
		}
		select {
		case <-time.After(partitionsInterval):
		case <-ctx.Done():
			return known
		}
	}
}

type phase int

const (
	serving  phase = iota
	stopping       // the running jobs finish
	leaving        // the calls deliver their results and end
)

type worker struct {
	Worker
	id      string
	handle  func(Job) error
	log     *slog.Logger
	hooks   *Hooks
	working context.Context // no job starts after it has ended
	values  context.Context // the parent of the jobs' contexts

	mu         sync.Mutex
	startable  sync.Cond
	phase      phase
	partitions []*partition
	reserve    []*heldJob // in the order of arrival
	running    int
	batching   bool // whether a timer will send the unsent requests
	lastStart  time.Time
	duration   jobDuration
}

// A jobDuration is the average of the last 8 jobs, or of those in the last slack if they are more.
type jobDuration struct{ jobs, total float64 }

func (d *jobDuration) add(took time.Duration) {
	d.jobs, d.total = d.jobs+1, d.total+float64(took)
	kept := min(1, max(8/d.jobs, float64(slack)/d.total))
	d.jobs, d.total = d.jobs*kept, d.total*kept
}

// average returns 0 before the first job.
func (d *jobDuration) average() time.Duration { return time.Duration(d.total / max(d.jobs, 1)) }

type heldJob struct {
	Job
	from     *partition
	cancel   context.CancelFunc // set when the job starts
	suspect  bool               // whether it may have been with a worker before
	finished bool
	err      error
	reportIn uint64 // the sequence of the request with its result
}

type partition struct {
	*worker
	number   int32
	attempts uint64
	started  map[int64]*heldJob
	lastJob  time.Time
	line     *line // nil between calls
}

// A line is the state of one Work call. The sequence of a request is its time in microseconds since the call began, so
// `received` tells both the round trip and until when the reserve is held.
type line struct {
	*call
	began              time.Time
	sequence, received uint64
	reserveFor         time.Duration
	roundTrip          time.Duration
	credit             uint32
	unsent             *pb.WorkRequest
	closed             bool
}

func (l *line) sinceReceived() time.Duration {
	return time.Since(l.began) - time.Duration(l.received)*time.Microsecond
}

// request returns the request that the next flush sends.
func (l *line) request() *pb.WorkRequest {
	if l.unsent == nil {
		l.sequence = max(l.sequence+1, uint64(time.Since(l.began).Microseconds()))
		l.unsent = &pb.WorkRequest{Sequence: l.sequence, Unhurried: true}
	}
	return l.unsent
}

func (w *worker) enter(next phase) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.phase = next
	w.startable.Broadcast()
	for _, p := range w.partitions {
		p.flush()
	}
}

func (w *worker) runJobs() {
	w.mu.Lock()
	defer w.mu.Unlock()
	mayWait := false // whether the previous job was short, and no suspect
	for {
		job := w.startJob()
		if job == nil || job.suspect || !mayWait {
			w.flushUnsent()
		} else if !w.batching {
			w.batching = true
			time.AfterFunc(batchFor, w.endBatch)
		}
		if job == nil {
			mayWait = false
			if w.phase != serving {
				return
			}
			w.startable.Wait()
			continue
		}
		w.mu.Unlock()
		began := time.Now()
		err := w.run(job.Job)
		job.cancel()
		took := max(time.Since(began), time.Microsecond)
		w.mu.Lock()
		w.running--
		w.duration.add(took)
		mayWait = !job.suspect && max(took, w.duration.average()) < shortJob
		job.finished, job.err = true, err
		job.from.report(job)
	}
}

func (w *worker) endBatch() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.batching = false
	w.flushUnsent()
}

func (w *worker) flushUnsent() {
	for _, p := range w.partitions {
		if p.line != nil && p.line.unsent != nil {
			p.flush()
		}
	}
}

// run turns a panic into a failure. gRPC writes in the background, so a crash could come before the job's start is sent.
// That delivery would not count, and the job would crash one worker after another without becoming a dead letter.
func (w *worker) run(job Job) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v", cause)
			w.log.Error("liftbridge: a job has panicked", "stream", w.Stream, "partition", job.Partition,
				"offset", job.Offset, "error", err, "stack", string(debug.Stack()))
		}
	}()
	call := handlerCall{log: w.log, group: w.Group, stream: w.Stream, partition: job.Partition, offset: job.Offset}
	return call.run(func() error { return w.hooks.handleJob(w.Stream, job, w.handle) })
}

func (w *worker) startJob() *heldJob {
	i := slices.IndexFunc(w.reserve, func(job *heldJob) bool { return job.from.line.sinceReceived() < job.from.line.reserveFor })
	if i < 0 || w.working.Err() != nil {
		return nil
	}
	job := w.reserve[i]
	copy(w.reserve[1:], w.reserve[:i])
	w.reserve[0], w.reserve = nil, w.reserve[1:]
	job.ctx, job.cancel = context.WithCancel(w.values)
	job.from.started[job.Offset] = job
	request := job.from.line.request()
	request.Start = append(request.Start, job.Offset)
	w.running++
	w.lastStart = time.Now()
	return job
}

func (p *partition) report(job *heldJob) {
	if p.line == nil || p.started[job.Offset] != job {
		return
	}
	request := p.line.request()
	job.reportIn = request.Sequence
	if job.err == nil {
		request.Done = append(request.Done, job.Offset)
		return
	}
	reason := job.err.Error()
	failure := &pb.Failure{Offset: job.Offset, Reason: strings.ToValidUTF8(reason[:min(len(reason), 1000)], "?")}
	if errors.Is(job.err, ErrReject) {
		request.Reject = append(request.Reject, failure)
	} else {
		request.Retry = append(request.Retry, failure)
	}
}

// credit is the formula of the protocol, divided among the partitions that have jobs.
func credit(concurrency, partitions int, roundTrip, duration time.Duration) uint32 {
	total := float64(concurrency)
	if duration > 0 {
		total = math.Round(total * (1 + float64(2*roundTrip+slack)/float64(duration)))
	}
	return uint32(min(math.Ceil(total/float64(partitions)), maxCredit))
}

func (p *partition) wantedCredit() uint32 {
	now := time.Now()
	busy := func(p *partition) bool { return len(p.started) > 0 || now.Sub(p.lastJob) < busyFor }
	if p.phase != serving {
		return 0
	} else if !busy(p) {
		return 1
	}
	sharing := 0
	for _, other := range p.partitions {
		if busy(other) {
			sharing++
		}
	}
	duration := p.duration.average()
	if elapsed := now.Sub(p.lastStart); duration > 0 && p.running == p.Concurrency && elapsed > slack {
		duration = max(duration, elapsed) // jobs may have become slow
	}
	return credit(p.Concurrency, sharing, p.line.roundTrip, duration)
}

// flush sends what has been collected, together with a credit that has changed notably.
func (p *partition) flush() {
	l := p.line
	if l == nil || l.closed {
		return
	}
	wanted := p.wantedCredit()
	changed := wanted > l.credit+l.credit/8 || wanted < l.credit-l.credit/8
	if changed {
		l.credit = wanted
		l.request().CreditGiven = &pb.WorkRequest_Credit{Credit: wanted}
	}
	if changed || wanted == 0 { // jobs can still arrive after the credit has become 0
		kept := uint32(0)
		p.dropReserve(func(job *heldJob) bool { // idle workers get what this one could not start soon
			if kept++; kept > 2*wanted {
				request := l.request()
				request.Release = append(request.Release, job.Offset)
			}
			return kept > 2*wanted
		})
	}
	if l.unsent != nil {
		l.send(l.unsent)
		l.unsent = nil
	}
	if l.closed = p.phase == leaving; l.closed {
		_ = l.CloseSend() // it never fails
	}
}

func (p *partition) dropReserve(drop func(*heldJob) bool) {
	p.reserve = slices.DeleteFunc(p.reserve, func(job *heldJob) bool { return job.from == p && drop(job) })
}

func (p *partition) attempt(c *call) error {
	if p.hasLeft() {
		return nil
	} else if err := c.open(pb.Queue_Work_FullMethodName, nil); err != nil {
		return err
	}
	l := p.connect(c)
	defer p.disconnect()
	for {
		var encoded []byte
		if err := c.receive(&encoded); err != nil {
			if p.hasLeft() {
				return nil
			}
			return err
		}
		c.expect()
		response, jobs, err := decodeWork(encoded)
		if err != nil {
			return err
		}
		p.apply(l, response, jobs)
	}
}

func (p *partition) hasLeft() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.phase == leaving && len(p.started) == 0
}

func (p *partition) connect(c *call) *line {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.attempts++
	open := &pb.Open{Stream: p.Stream, Partition: p.number, Group: p.Group, Worker: p.id, Attempt: p.attempts,
		MaxDeliver: uint32(p.MaxDeliveries), Ordered: p.Ordered,
		RetryDelayMs: uint32(milliseconds(p.RetryDelay)), MaxRetryDelayMs: uint32(milliseconds(p.MaxRetryDelay))}
	p.line = &line{call: c, began: time.Now(), sequence: 1, unsent: &pb.WorkRequest{Sequence: 1, Open: open, Extend: true}}
	for _, job := range p.started {
		open.Working = append(open.Working, &pb.Started{Offset: job.Offset, Delivery: uint32(job.Delivery)})
		if job.finished {
			p.report(job)
		}
	}
	p.flush()
	return p.line
}

func (p *partition) disconnect() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.line = nil
	p.dropReserve(func(*heldJob) bool { return true })
}

// extend keeps the lease and the reserve until the call ends.
func (p *partition) extend(l *line, interval time.Duration) {
	for l.ctx.Err() == nil {
		p.mu.Lock()
		if p.line == l {
			l.request().Extend = true
			p.flush()
		}
		p.mu.Unlock()
		select {
		case <-time.After(interval):
		case <-l.ctx.Done():
		}
	}
}

func (p *partition) apply(l *line, response *pb.WorkResponse, jobs []Record) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(response.Lost) > 0 {
		lost := map[int64]bool{}
		for _, offset := range response.Lost {
			lost[offset] = true
			if job := p.started[offset]; job != nil {
				job.cancel()
			}
			delete(p.started, offset)
		}
		p.dropReserve(func(job *heldJob) bool { return lost[job.Offset] })
	}
	if response.Opened != nil {
		l.reserveFor = time.Duration(response.Opened.ReserveMs) * time.Millisecond
		go p.extend(l, max(l.reserveFor/3, minDelay))
	}
	if response.Received > l.received {
		l.received = response.Received
		// The first request may have waited for a leader, so it says nothing about the distance.
		if took := l.sinceReceived(); l.received > 1 && (l.roundTrip == 0 || took < l.roundTrip) {
			l.roundTrip = took
		}
	}
	if response.Confirmed > 0 {
		for offset, job := range p.started {
			if job.finished && job.reportIn <= response.Confirmed {
				delete(p.started, offset)
			}
		}
	}
	held := make([]heldJob, len(jobs))
	for i := range held {
		job := &held[i]
		job.from, job.Job = p, Job{Record: jobs[i], Partition: p.number, Delivery: 1}
		if i < len(response.Deliveries) {
			job.Delivery, job.suspect = int(response.Deliveries[i]), true
		}
		p.reserve = append(p.reserve, job)
	}
	if len(jobs) > 0 {
		p.lastJob = time.Now()
	}
	if l.unsent == nil { // otherwise the end of the batch flushes
		p.flush()
	}
	if len(p.reserve) > 0 {
		p.startable.Broadcast()
	}
}
