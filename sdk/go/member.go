package liftbridge

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"liftbridge.invalid/sdk/pb"
)

// The defaults of Member.Timeout, and of Member.Concurrency and Worker.Concurrency.
const (
	DefaultMemberTimeout = time.Minute
	DefaultConcurrency   = 1
)

// maxLateJoins limits how often a member with a fixed id takes that back, because a duplicate may have it instead.
const maxLateJoins = 3

// ErrPartitionLost is the error of Batch.Commit if the partition may have another owner by now. If a handler returns it,
// or an error that wraps it, the member rejoins its group instead of ending.
var ErrPartitionLost error = newError(ReasonAborted, "the member has lost the partition, so its records may be delivered again")

var errOldServer error = newError(ReasonUnimplemented, "the server cannot pause a partition or commit part of a batch; upgrade it")

// A Member describes a member of a consumer group. Group and Streams are required.
//
// At most Concurrency of the member's functions, including its handler, run at the same time, and never two for the same
// partition.
type Member struct {
	Group string
	// Streams has names, or prefixes with a final star, such as "orders.*", which also match streams created later.
	Streams []string
	// Start is where the group begins in streams that it has not read. The default is the oldest message.
	Start Position
	// Concurrency is how many partitions are handled at the same time. The default is 1.
	Concurrency int
	// ID is the consumer id, which is random by default. The partitions of a member that was killed can wait for Timeout
	// plus 15 s, unless it restarts with the same ID, such as a pod name. The ID must be unique among the running
	// members, because Consume fails with ReasonMemberReplaced when another call takes it.
	ID string
	// Timeout limits one call of the handler. The default is a minute. The group waits this long plus 15 s (the server's
	// groups.consumer.timeout) for a member that was killed; see ID.
	Timeout time.Duration
	// StartAt returns the first offset to read in an assigned partition, instead of the group's position. A program that
	// stores offsets together with its results uses this to handle each message exactly once.
	StartAt func(stream string, partition int32) (int64, error)
	// OnAssigned is called before the first batch of a partition, and one of the others after the last. OnRevoked is
	// called before the partition is handed over, also when the member stops. OnLost is called if another member may
	// already have the partition, because the call has broken or timed out.
	OnAssigned, OnRevoked, OnLost func(stream string, partition int32)
	// Pauses lets the program pause partitions of this member.
	Pauses *Pauses
	// Compress asks for responses in zstd.
	Compress bool
}

// Consume joins a group and calls handle with the records of its partitions, in order within each. A batch is committed
// when handle returns nil, so each message is handled at least once.
//
// When ctx ends, Consume commits what is handled, leaves the group and returns nil. If handle or StartAt fails, it does
// the same and returns that error. If one of them panics, it does the same before the panic continues.
func (c *Client) Consume(ctx context.Context, m Member, handle func(Batch) error) error {
	open := &pb.ConsumeOpen{GroupId: m.Group, ConsumerId: cmp.Or(m.ID, rand.Text()), Streams: m.Streams,
		TimeoutMs: uint32(min(milliseconds(m.Timeout), math.MaxUint32)), Concurrency: uint32(m.Concurrency)}
	if m.Start != Earliest() {
		open.Start = &pb.GroupStart{Position: m.Start.kind(), Offset: m.Start.offset, Timestamp: m.Start.timestamp}
	}
	err := cmp.Or(checkNames("Member.Group", m.Group), checkNames("Member.Streams", m.Streams...),
		checkNames("Member.ID", open.ConsumerId), checkDuration("Member.Timeout", m.Timeout))
	if err != nil {
		return err
	} else if m.Concurrency < 0 {
		return invalid("Member.Concurrency is %d; use 0 for the default", m.Concurrency)
	} else if handle == nil {
		return errNoHandler
	}
	m.Concurrency, m.Pauses = cmp.Or(m.Concurrency, DefaultConcurrency), cmp.Or(m.Pauses, new(Pauses))
	return c.runReader(ctx, func(ctx context.Context) error { return c.consume(ctx, m, open, handle) })
}

func (c *Client) consume(ctx context.Context, m Member, open *pb.ConsumeOpen, handle func(Batch) error) error {
	plan := plan{name: "member of " + m.Group, stream: strings.Join(m.Streams, ","), turns: &memberTurns,
		alsoRetry: []Reason{ReasonAborted}}
	// Only an abandoned call of this member can have taken a random id. Two processes with a fixed one would keep
	// replacing each other.
	if m.ID == "" {
		plan.alsoRetry = append(plan.alsoRetry, ReasonMemberReplaced)
	}
	var lateJoins int // of abandoned calls, which a frozen server reads when it continues
	return c.persist(ctx, plan, func(call *call) error {
		if err := call.open(pb.API_Consume_FullMethodName, responseCompression(m.Compress)); err != nil {
			return err
		}
		s := newMembership(c, m, call, handle)
		defer m.Pauses.attach(s, open)()
		err := s.run(ctx)
		if err == errSilent && !call.answered.Load() {
			lateJoins = min(lateJoins+1, maxLateJoins)
		} else if lateJoins > 0 && errors.Is(err, ReasonMemberReplaced) {
			lateJoins--
			return newError(ReasonAborted, "a call that this member has abandoned may have taken its id")
		}
		return err
	})
}

// Commit stores the group's position behind a record of the batch, and waits until that is done. If the handler fails
// later, only the records after it are delivered again. Only a member's handler can commit, and only while it runs.
//
// Commit fails with ErrPartitionLost if the member has lost the partition or its call has broken.
func (b Batch) Commit(record Record) error {
	if b.commit == nil {
		return invalid("only a batch of Consume can be committed")
	}
	return b.commit(record.Offset)
}

// Pauses is the set of a member's paused partitions, which is empty at first. It is safe for concurrent use, also in
// handlers. A pause lasts until Resume, even if the member reconnects, or gets the partition only later.
type Pauses struct {
	mu      sync.Mutex // it is locked before that of a membership
	paused  map[partitionName]bool
	members []*membership
}

// Pause lets no further batch of a partition start. It does not wait for a running one. The member keeps the partition,
// and Member.Timeout does not limit the pause.
func (p *Pauses) Pause(stream string, partition int32) error {
	if err := checkNames("the stream to pause", stream); err != nil {
		return err
	} else if partition < 0 {
		return invalid("the partition to pause is %d; give one from 0", partition)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if slices.ContainsFunc(p.members, (*membership).hasOldServer) {
		return errOldServer
	} else if p.paused == nil {
		p.paused = map[partitionName]bool{}
	}
	p.paused[partitionName{stream, partition}] = true
	for _, s := range p.members {
		s.setPaused(partitionName{stream, partition}, true)
	}
	return nil
}

// Resume continues a paused partition at its first record that is not handled.
func (p *Pauses) Resume(stream string, partition int32) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.paused, partitionName{stream, partition})
	for _, s := range p.members {
		s.setPaused(partitionName{stream, partition}, false)
	}
}

// attach sends the first request of a call, with the current pauses, and passes later ones on until detach is called.
func (p *Pauses) attach(s *membership, open *pb.ConsumeOpen) (detach func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s.open(open, maps.Keys(p.paused))
	p.members = append(p.members, s)
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.members = slices.DeleteFunc(p.members, func(other *membership) bool { return other == s })
	}
}
