package liftbridge

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"liftbridge.invalid/sdk/pb"
)

// A Subscription describes a reader of a stream.
type Subscription struct {
	Stream string
	// Partition is the only partition to read, as an int or an int32. Without it, all are read, including those that are
	// added later.
	Partition any
	// Start applies to each partition. An offset other than 0 needs a Partition if the stream has several.
	Start Position
	// Stop applies to each partition too, and an offset again needs a Partition. Without it, reading never ends.
	// The end of a read-only partition counts as its stop.
	Stop Stop
	// Headers is a filter. The server sends only messages that have all of them.
	Headers map[string][]byte
	// Compress asks for responses in zstd.
	Compress bool
}

// Subscribe calls handle with one batch at a time, in order within each partition. After a temporary failure, it resumes
// behind the last record. It returns nil at Subscription.Stop or when ctx ends, or else the error of the handler or a
// permanent one. A panic of the handler continues in the goroutine that has called Subscribe.
func (c *Client) Subscribe(ctx context.Context, s Subscription, handle func(Batch) error) error {
	if err := checkNames("Subscription.Stream", s.Stream); err != nil {
		return err
	} else if err = s.Stop.check(s.Start); err != nil {
		return err
	} else if handle == nil {
		return errNoHandler
	}
	for name := range s.Headers {
		if !utf8.ValidString(name) {
			return invalid("Subscription.Headers has the name %q; give one that is UTF-8", name)
		}
	}
	partition := -1
	switch given := s.Partition.(type) {
	case int32:
		partition = int(given)
	case int:
		partition = given
	}
	if s.Partition != nil && (partition < 0 || partition > math.MaxInt32) {
		return invalid("Subscription.Partition is %#v; give an int or an int32 from 0, or nil for all partitions", s.Partition)
	}
	watched := func(batch Batch) error {
		call := handlerCall{log: c.log, stream: s.Stream, partition: batch.Partition, offset: batch.Records[0].Offset}
		if err := call.run(func() error { return c.hooks.handleBatch(batch, handle) }); !isCancellation(batch.Context(), err) {
			return err
		}
		return nil
	}
	return c.runReader(ctx, func(ctx context.Context) error {
		if s.Partition == nil {
			return c.readAll(ctx, s, watched)
		}
		stop, err := c.fixStop(ctx, s, int32(partition))
		if err != nil {
			return err
		}
		return c.read(ctx, s, int32(partition), &s.Start, stop, watched)
	})
}

// readAll reads each partition in a goroutine of its own.
func (c *Client) readAll(parent context.Context, s Subscription, handle func(Batch) error) error {
	count, err := c.countPartitions(parent, s.Stream)
	if err != nil {
		return err
	} else if count > 1 && (s.Start.offset != 0 || s.Stop.kind == pb.StopPosition_STOP_OFFSET) {
		return invalid("stream %q has %d partitions, each with its own offsets; name the Partition of the offset", s.Stream, count)
	}
	ctx, stop := context.WithCancel(parent)
	defer stop()
	failure := firstError{cancel: stop}
	var handling sync.Mutex
	var panicked any
	handleAlone := func(batch Batch) error {
		handling.Lock()
		defer handling.Unlock()
		defer func() {
			if cause := recover(); cause != nil {
				c.log.Error("liftbridge: the handler has panicked", "stream", s.Stream, "error", cause, "stack", string(debug.Stack()))
				panicked = cause
				stop()
			}
		}()
		if ctx.Err() == nil {
			failure.report(handle(batch))
		}
		return nil
	}
	var readers sync.WaitGroup
	if s.Stop != (Stop{}) { // partitions that are added later have nothing before the stop
		stops := make([]Stop, count)
		for i := range stops {
			readers.Go(func() {
				var err error
				stops[i], err = c.fixStop(ctx, s, int32(i))
				failure.report(err)
			})
		}
		readers.Wait() // or else what a handler publishes could move the stop of another partition
		for i, stop := range stops {
			next := s.Start
			readers.Go(func() { failure.report(c.read(ctx, s, int32(i), &next, stop, handleAlone)) })
		}
	}
	var unfinished atomic.Int32 // the partitions that are not at a read-only end
	follow := func(partition int32, next Position) {
		for ctx.Err() == nil {
			err := c.read(ctx, s, partition, &next, Stop{}, handleAlone)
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
	for known, start := 0, s.Start; s.Stop == (Stop{}) && ctx.Err() == nil; count = c.awaitPartitions(ctx, s.Stream, known, failure.report) {
		unfinished.Add(int32(count - known))
		for ; known < count; known++ {
			partition, first := int32(known), start
			readers.Go(func() { follow(partition, first) })
		}
		start = Earliest() // all messages of an added partition are new
	}
	readers.Wait()
	if panicked != nil {
		panic(panicked)
	}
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

func readingPlan(stream string, partition int32) plan {
	return plan{name: "subscription", stream: stream, turns: &otherTurns,
		leader: func(leaders map[int32]string) string { return leaders[partition] }}
}

// fixStop turns a stop at the newest message into an offset, which later calls cannot move. It is -1 if there is none.
func (c *Client) fixStop(ctx context.Context, s Subscription, partition int32) (Stop, error) {
	if s.Stop != StopAtLatest() {
		return s.Stop, nil
	}
	var found *pb.PartitionMetadata
	err := c.persist(ctx, readingPlan(s.Stream, partition), func(c *call) (err error) {
		defer context.AfterFunc(ctx, func() { c.cancel(nil) })()
		found, err = c.describe(s.Stream, partition)
		return err
	})
	return StopAtOffset(found.GetNewestOffset()), err
}

// read reads one partition from a position, which it advances.
func (c *Client) read(ctx context.Context, s Subscription, partition int32, position *Position, stop Stop, handle func(Batch) error) error {
	headers := append(responseCompression(s.Compress),
		"liftbridge-heartbeat", "3000", "liftbridge-delays", "1", "liftbridge-gaps", "1")
	next, log := *position, c.log
	defer func() { *position = next }()
	var readerState string // lets the next server tell whether the offsets still mean the same messages
	// The end of the log moves, so a later call could not find a start there or beyond it again.
	mayMove := next.newOnly || next.offset > 0
	var d delivery
	return c.persist(ctx, readingPlan(s.Stream, partition), func(c *call) error {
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
		if stop.isBefore(next) {
			return nil
		}
		request := &pb.SubscribeRequest{Stream: s.Stream, Partition: partition, Headers: s.Headers,
			StartPosition: next.kind(), StartOffset: next.offset, StartTimestamp: next.timestamp,
			StopPosition: stop.kind, StopOffset: stop.offset, StopTimestamp: stop.timestamp}
		if request.StartPosition == pb.StartPosition_OFFSET {
			request.ReaderState = readerState
		}
		if err := c.ask(pb.API_SubscribeBatches_FullMethodName, headers, request); err != nil {
			return err
		}
		if header, _ := c.Header(); len(header["liftbridge-reader-state"]) > 0 { // receive reports a failure
			readerState = header["liftbridge-reader-state"][0]
		}
		for response := new([]byte); ctx.Err() == nil; c.expect() {
			if err := c.receive(response); errors.Is(err, ReasonStopReached) || errors.Is(err, ReasonEmptyRange) {
				// The server refuses a stop time before its first message with INTERNAL.
				isRemoved := stop.kind == pb.StopPosition_STOP_OFFSET || status.Code(err) == codes.Internal
				if errors.Is(err, ReasonEmptyRange) && next.offset > 0 && isRemoved {
					log.Warn("liftbridge: the messages up to the stop were removed before they were read",
						"stream", s.Stream, "partition", partition, "first", next.offset)
				}
				return nil
			} else if stop != (Stop{}) && errors.Is(err, ReasonEndOfReadonly) {
				return nil
			} else if err != nil {
				return err
			} else if err = d.decode(*response); err != nil {
				return err
			}
			if len(d.Records) > 0 {
				c.relax()
				next = AtOffset(d.Records[len(d.Records)-1].Offset + 1)
				if err := handle(Batch{s.Stream, partition, d.Records, ctx, nil}); err != nil {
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
