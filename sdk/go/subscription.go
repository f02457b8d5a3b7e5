package liftbridge

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"liftbridge.invalid/sdk/pb"
)

// A Position is where reading begins. The zero value is the oldest message.
type Position struct {
	offset  int64
	newOnly bool
}

// Earliest is the position of the oldest message.
func Earliest() Position { return Position{} }

// NewOnly is the position after the newest message.
func NewOnly() Position { return Position{newOnly: true} }

// AtOffset is the position of a message, or the nearest end of the log, with a warning, if that lacks the offset.
func AtOffset(offset int64) Position { return Position{offset: offset} }

// A Subscription describes a reader of a stream.
type Subscription struct {
	Stream string
	// Partition is the only partition to read, as an int or an int32. Without it, all are read, including those that are
	// added later.
	Partition any
	// Start applies to each partition. An offset other than 0 needs a Partition if the stream has several.
	Start Position
	// Headers is a filter. The server sends only messages that have all of them.
	Headers map[string][]byte
	// Compress asks for responses in zstd.
	Compress bool
}

// Subscribe calls handle with one batch at a time, in order within each partition. After a temporary failure, it resumes
// behind the last record. It returns nil when ctx ends, or else the error of the handler or a permanent one.
func (c *Client) Subscribe(ctx context.Context, s Subscription, handle func(Batch) error) error {
	switch partition := s.Partition.(type) {
	case nil:
		return c.readAll(ctx, s, handle)
	case int32:
		return c.read(ctx, s, partition, &s.Start, handle)
	case int:
		if partition == int(int32(partition)) {
			return c.read(ctx, s, int32(partition), &s.Start, handle)
		}
	}
	return newError(ReasonInvalidArgument, fmt.Sprintf("the partition %#v is not an int or an int32 in range", s.Partition))
}

// readAll reads each partition in a goroutine of its own.
func (c *Client) readAll(parent context.Context, s Subscription, handle func(Batch) error) error {
	count, err := c.countPartitions(parent, s.Stream)
	if err != nil {
		return err
	} else if count > 1 && s.Start.offset != 0 {
		return newError(ReasonInvalidArgument, fmt.Sprintf(
			"stream %q has %d partitions, each with its own offsets; name the Partition of the offset", s.Stream, count))
	}
	ctx, stop := context.WithCancel(parent)
	defer stop()
	failure := firstError{cancel: stop}
	var handling sync.Mutex
	handleAlone := func(batch Batch) error {
		handling.Lock()
		defer handling.Unlock()
		if ctx.Err() == nil {
			failure.report(handle(batch))
		}
		return nil
	}
	var unfinished atomic.Int32 // the partitions that are not at a read-only end
	follow := func(partition int32, next Position) {
		for ctx.Err() == nil {
			err := c.read(ctx, s, partition, &next, handleAlone)
			if !errors.Is(err, ReasonEndOfReadonly) || unfinished.Add(-1) == 0 {
				failure.report(err)
				return
			}
			select { // it may become writable again
			case <-time.After(partitionsInterval):
			case <-ctx.Done():
			}
			unfinished.Add(1)
		}
	}
	var readers sync.WaitGroup
	for known, start := 0, s.Start; ctx.Err() == nil; count = c.awaitPartitions(ctx, s.Stream, known, failure.report) {
		unfinished.Add(int32(count - known))
		for ; known < count; known++ {
			partition, first := int32(known), start
			readers.Go(func() { follow(partition, first) })
		}
		start = Earliest() // all messages of an added partition are new
	}
	readers.Wait()
	return failure.err
}

// countPartitions returns 1 for a missing stream, which the call for partition 0 then reports.
func (c *Client) countPartitions(ctx context.Context, stream string) (int, error) {
	var known pb.FetchMetadataResponse
	err := c.persist(ctx, plan{name: "subscription", stream: stream, turns: &otherTurns}, func(c *call) error {
		defer context.AfterFunc(ctx, func() { c.cancel(nil) })()
		if err := c.ask(pb.API_FetchMetadata_FullMethodName, nil, &pb.FetchMetadataRequest{Streams: []string{stream}}); err != nil {
			return err
		}
		return c.receive(&known)
	})
	if len(known.StreamMetadata) == 0 {
		return 1, err
	}
	return max(1, len(known.StreamMetadata[0].Partitions)), err
}

// read reads one partition from a position, which it advances.
func (c *Client) read(ctx context.Context, s Subscription, partition int32, position *Position, handle func(Batch) error) error {
	plan := plan{name: "subscription", stream: s.Stream, turns: &otherTurns,
		leader: func(leaders map[int32]string) string { return leaders[partition] }}
	headers := append(responseCompression(s.Compress),
		"liftbridge-heartbeat", "3000", "liftbridge-delays", "1", "liftbridge-gaps", "1")
	next, log := *position, c.log
	defer func() { *position = next }()
	var readerState string // lets the next server tell whether the offsets still mean the same messages
	// The end of the log moves, so a later call could not find a start there or beyond it again.
	mayMove := next.newOnly || next.offset > 0
	var d delivery
	return c.persist(ctx, plan, func(c *call) error {
		defer context.AfterFunc(ctx, func() { c.cancel(nil) })()
		if mayMove {
			found, err := c.describe(s.Stream, partition)
			if err != nil {
				return err
			}
			end := found.GetHighWatermark() + 1 // a failover can give the offsets of uncommitted messages to new ones
			if next.newOnly {
				next = AtOffset(end)
			} else if next.offset > max(end, found.GetNewestOffset()+1) {
				log.Warn("liftbridge: the start is beyond the end of the log, so reading begins at the end",
					"stream", s.Stream, "partition", partition, "start", next.offset, "end", end)
				next = AtOffset(end)
			}
			mayMove = false
		}
		request := &pb.SubscribeRequest{Stream: s.Stream, Partition: partition, Headers: s.Headers,
			StartPosition: pb.StartPosition_OFFSET, StartOffset: next.offset, ReaderState: readerState}
		if next == Earliest() {
			request.StartPosition, request.ReaderState = pb.StartPosition_EARLIEST, ""
		}
		if err := c.ask(pb.API_SubscribeBatches_FullMethodName, headers, request); err != nil {
			return err
		}
		if header, _ := c.Header(); len(header["liftbridge-reader-state"]) > 0 { // receive reports a failure
			readerState = header["liftbridge-reader-state"][0]
		}
		for response := new([]byte); ctx.Err() == nil; c.expect() {
			if err := c.receive(response); err != nil {
				return err
			} else if err = d.decode(*response); err != nil {
				return err
			}
			if len(d.Records) > 0 {
				c.relax()
				next = AtOffset(d.Records[len(d.Records)-1].Offset + 1)
				if err := handle(Batch{s.Stream, partition, d.Records}); err != nil {
					return finalError{err}
				}
			} else if offset := int64(d.id); offset > next.offset { // a heartbeat has the offset -1
				log.Warn("liftbridge: messages were removed before they were read",
					"stream", s.Stream, "partition", partition, "first", next.offset, "next", offset)
				next = AtOffset(offset)
			}
		}
		return nil
	})
}

// describe asks the leader of a partition. A paused one has no leader, so waiting for that would hide the pause.
func (c *call) describe(stream string, partition int32) (*pb.PartitionMetadata, error) {
	var known pb.FetchMetadataResponse
	if err := c.ask(pb.API_FetchMetadata_FullMethodName, nil, &pb.FetchMetadataRequest{Streams: []string{stream}}); err != nil {
		return nil, err
	} else if err = c.receive(&known); err != nil {
		return nil, err
	} else if streams := known.StreamMetadata; len(streams) > 0 && streams[0].Partitions[partition].GetPaused() {
		return nil, newError(ReasonPartitionPaused, fmt.Sprintf("partition %d of stream %q is paused", partition, stream))
	}
	var found pb.FetchPartitionMetadataResponse
	request := &pb.FetchPartitionMetadataRequest{Stream: stream, Partition: partition}
	err := c.ask(pb.API_FetchPartitionMetadata_FullMethodName, nil, request)
	if err == nil {
		err = c.receive(&found)
	}
	return found.Metadata, err
}

// ask opens a call that has only one request.
func (c *call) ask(method string, headers []string, request any) error {
	if err := c.open(method, headers); err != nil {
		return err
	}
	c.send(request)
	return c.CloseSend()
}
