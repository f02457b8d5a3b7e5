package liftbridge

import (
	"context"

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

// AtOffset is the position of a message, or the nearest end of the log if that does not have the offset.
func AtOffset(offset int64) Position { return Position{offset: offset} }

// A Subscription describes a reader of one partition.
type Subscription struct {
	Stream    string
	Partition int32
	Start     Position
	// Headers is a filter. The server sends only messages that have all of them.
	Headers map[string][]byte
	// Compress asks for responses in zstd.
	Compress bool
}

// Subscribe calls handle with the records of a partition. After a temporary failure, it resumes behind the last one.
// It returns nil when ctx ends, or else the error of the handler or a permanent one.
func (c *Client) Subscribe(ctx context.Context, s Subscription, handle func(Batch) error) error {
	plan := plan{name: "subscription", stream: s.Stream, turns: &otherTurns,
		leader: func(leaders map[int32]string) string { return leaders[s.Partition] }}
	headers := append(responseCompression(s.Compress),
		"liftbridge-heartbeat", "3000", "liftbridge-delays", "1", "liftbridge-gaps", "1")
	next, log := s.Start, c.log
	var readerState string // lets the next server tell whether the offsets still mean the same messages
	var d delivery
	return c.persist(ctx, plan, func(c *call) error {
		defer context.AfterFunc(ctx, func() { c.cancel(nil) })()
		if next.newOnly { // the end of the log moves, so a later call could not find this position again
			var found pb.FetchPartitionMetadataResponse
			request := &pb.FetchPartitionMetadataRequest{Stream: s.Stream, Partition: s.Partition}
			if err := c.ask(pb.API_FetchPartitionMetadata_FullMethodName, nil, request); err != nil {
				return err
			} else if err = c.receive(&found); err != nil {
				return err
			}
			next = AtOffset(found.Metadata.GetNewestOffset() + 1)
		}
		request := &pb.SubscribeRequest{Stream: s.Stream, Partition: s.Partition, Headers: s.Headers,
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
				if err := handle(Batch{s.Stream, s.Partition, d.Records}); err != nil {
					return finalError{err}
				}
			} else if offset := int64(d.id); offset > next.offset { // a heartbeat has the offset -1
				log.Warn("liftbridge: messages were removed before they were read",
					"stream", s.Stream, "partition", s.Partition, "first", next.offset, "next", offset)
				next = AtOffset(offset)
			}
		}
		return nil
	})
}

// ask opens a call that has only one request.
func (c *call) ask(method string, headers []string, request any) error {
	if err := c.open(method, headers); err != nil {
		return err
	}
	c.send(request)
	return c.CloseSend()
}
