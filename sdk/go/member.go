package liftbridge

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"strings"
	"time"

	"liftbridge.invalid/sdk/pb"
)

// commitInterval is how long a commit may wait, so that it also covers the responses that have already arrived.
const commitInterval = 5 * time.Millisecond

// maxLateJoins limits how often a member with a fixed id takes that back, because a duplicate may have it instead.
const maxLateJoins = 3

// A Member describes a member of a consumer group. Group and Streams are required. A new group begins at the oldest
// message.
type Member struct {
	Group   string
	Streams []string
	// ID is the consumer id, which is random by default. The partitions of a member that was killed can wait for Timeout
	// plus 15 s, unless it restarts with the same ID, such as a pod name. The ID must be unique among the running
	// members, because Consume fails with ReasonMemberReplaced when another call takes it.
	ID string
	// Timeout limits one call of the handler. The default is a minute. The group waits this long plus 15 s (the server's
	// groups.consumer.timeout) for a member that was killed; see ID.
	Timeout time.Duration
	// StartAt returns the first offset to read in an assigned partition, instead of the group's position. A program that
	// stores offsets together with its results uses this to handle each message exactly once. It never runs at the same
	// time as the handler.
	StartAt func(stream string, partition int32) (int64, error)
	// Compress asks for responses in zstd.
	Compress bool
}

// Consume joins a group and calls handle with the records of its partitions, one batch at a time. A batch is committed
// when handle returns nil, so each message is handled at least once.
//
// When ctx ends, Consume commits what is handled, leaves the group and returns nil. If handle or StartAt fails, it does
// the same and returns that error.
func (c *Client) Consume(ctx context.Context, m Member, handle func(Batch) error) error {
	open := &pb.ConsumeOpen{GroupId: m.Group, ConsumerId: cmp.Or(m.ID, rand.Text()), Streams: m.Streams,
		TimeoutMs: uint32(m.Timeout.Milliseconds())}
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
		call.send(&pb.ConsumeRequest{Open: open})
		s := &membership{Member: m, client: c, call: call, handle: handle, responses: make(chan []byte, 1024)}
		go s.receive()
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

// A membership is one Consume call.
type membership struct {
	Member
	client    *Client
	call      *call
	handle    func(Batch) error
	responses chan []byte // closed when the call has ended
	ended     error       // set before that

	handled, committed uint64
	committedAt        time.Time
}

func (s *membership) receive() {
	defer close(s.responses)
	for {
		var response []byte
		if s.ended = s.call.receive(&response); s.ended != nil {
			s.call.cancel(nil)
			return
		}
		s.responses <- response
	}
}

func (s *membership) run(ctx context.Context) error {
	var d delivery
	for ctx.Err() == nil && s.call.ctx.Err() == nil {
		if len(s.responses) == 0 {
			s.commit(nil)
			s.call.expect()
		}
		select {
		case <-ctx.Done():
		case response, open := <-s.responses:
			if !open {
				return s.ended
			}
			s.call.relax()
			if err := d.decode(response); err != nil {
				s.call.cancel(nil)
				_ = s.drain()
				return err
			} else if err = s.process(&d); err != nil {
				s.leave()
				return finalError{err}
			}
		}
	}
	if ctx.Err() != nil {
		s.leave()
		return nil
	}
	return s.drain() // the remaining responses cannot be committed, and will be delivered again
}

func (s *membership) process(d *delivery) error {
	var starts []*pb.PartitionStart
	switch {
	case len(d.Records) > 0:
		if err := s.handle(d.Batch); err != nil {
			return err
		}
	case d.kind == pb.ConsumeResponse_ASSIGNED && s.StartAt != nil:
		offset, err := s.StartAt(d.Stream, d.Partition)
		if err != nil {
			return err
		}
		starts = []*pb.PartitionStart{{Stream: d.Stream, Partition: d.Partition, Offset: offset}}
	case d.kind == pb.ConsumeResponse_GAP:
		s.client.log.Warn("liftbridge: messages were removed before the group has read them", "group", s.Group,
			"stream", d.Stream, "partition", d.Partition, "first", d.gapFirst, "next", d.gapNext)
	case d.kind == pb.ConsumeResponse_UNCOVERED:
		s.client.log.Warn("liftbridge: messages of the period since the group's start may be missing", "group", s.Group,
			"stream", d.Stream, "partition", d.Partition, "since", time.Unix(0, d.since), "until", time.Unix(0, d.until),
			"cause", d.cause)
	}
	s.handled = d.id
	// The server measures the round trip with the commits of responses without records.
	if len(d.Records) == 0 || time.Since(s.committedAt) >= commitInterval {
		s.commit(starts)
	}
	return nil
}

func (s *membership) commit(starts []*pb.PartitionStart) {
	if s.handled > s.committed {
		s.call.send(&pb.ConsumeRequest{Commit: s.handled, Starts: starts})
		s.committed, s.committedAt = s.handled, time.Now()
	}
}

// leave returns when the server has stored the commits and removed the member.
func (s *membership) leave() {
	s.call.expect()
	s.commit(nil)
	_ = s.call.CloseSend() // it never fails
	if err := s.drain(); err != errEnded {
		s.client.log.Warn("liftbridge: the member could not leave, so its last messages may be delivered again",
			"group", s.Group, "error", err)
	}
}

func (s *membership) drain() error {
	for range s.responses {
	}
	return s.ended
}
