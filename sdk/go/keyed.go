// The calls for one key of a keyed stream. The server derives the partition from the key.
//
// Invariant: all attempts of an append have the same producer id and number, so the server stores it at most once.

package liftbridge

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"liftbridge.invalid/sdk/pb"
)

// The conditions of Append that are not offsets.
const (
	NoOffset  = -1 // the key must have no message
	AnyOffset = -2 // there is no condition
)

// AppendTimeout is the longest time for which Append retries.
const AppendTimeout = time.Minute

// maxTransit is the longest that an append is assumed to need on its way to the leader.
const maxTransit = 30 * time.Second

// An Event is one message of an append.
type Event struct {
	Value   []byte
	Headers Headers
}

// A ConflictError says that nothing was appended, because the key's newest message is not the expected one. It matches
// ReasonKeyConflict.
type ConflictError struct {
	NewestOffset int64 // of the key, or NoOffset
	error
}

// Unwrap returns the *Error of the call.
func (e *ConflictError) Unwrap() error { return e.error }

// An appender is a producer id that has at most one append in flight. Its numbers may therefore have gaps in a
// partition. It is reused, because a leader has to remember each id for minutes.
type appender struct{ id, next uint64 }

func (c *Client) takeAppender() (taken appender) {
	c.mu.Lock()
	defer c.mu.Unlock()
	last := len(c.appenders) - 1
	if last < 0 {
		return appender{id: rand.Uint64() | 1}
	}
	taken, c.appenders = c.appenders[last], c.appenders[:last]
	return taken
}

// Append stores 1 to 1,000 events of one key at consecutive offsets, or none of them, and returns the ack of the last.
// It fails with a *ConflictError unless the key's newest message has the offset after; see also NoOffset and AnyOffset.
//
// Append retries until ctx ends, but at most for AppendTimeout, and never stores the events twice. If it fails,
// they may be stored only if the error matches ReasonOutcomeUnknown.
func (c *Client) Append(ctx context.Context, stream string, key []byte, after int64, events ...Event) (Ack, error) {
	request := &pb.AppendRequest{Stream: stream, Key: key}
	if after < AnyOffset {
		return Ack{-1, -1}, invalid("the offset to append after is %d; give one from 0, NoOffset or AnyOffset", after)
	} else if after != AnyOffset {
		request.Condition = &pb.AppendRequest_After{After: after}
	}
	for _, event := range events {
		headers := map[string][]byte{}
		for _, header := range slices.Concat(event.Headers, c.hooks.inject(ctx)) {
			headers[header.Key] = header.Value
		}
		request.Events = append(request.Events, &pb.Event{Value: event.Value, Headers: headers})
	}
	began, appender := time.Now(), c.takeAppender()
	request.Producer, request.Number = appender.id, appender.next
	response, err := c.sendAppend(ctx, request)
	if !errors.Is(err, ReasonOutcomeUnknown) { // or else an attempt may still be on its way
		appender.next++
		c.mu.Lock()
		c.appenders = append(c.appenders, appender)
		c.mu.Unlock()
	}
	if c.hooks.Published != nil {
		c.hooks.published(stream, len(events), proto.Size(request), began, err)
	}
	if err != nil {
		return Ack{-1, -1}, err
	}
	return Ack{response.Partition, response.GetAck().GetOffset()}, nil
}

func (c *Client) sendAppend(ctx context.Context, request *pb.AppendRequest) (*pb.PublishResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, AppendTimeout)
	defer cancel()
	var trailer metadata.MD
	var firstSent time.Time // of the attempts that may have stored the events
	attempt := func(ctx context.Context, request *pb.AppendRequest, _ ...grpc.CallOption) (*pb.PublishResponse, error) {
		began := time.Now()
		if trailer = nil; !firstSent.IsZero() {
			request.Age = uint32((began.Sub(firstSent) + maxTransit).Milliseconds())
		}
		var server peer.Peer // it stays empty without a connection
		response, err := c.API().Append(ctx, request, grpc.Trailer(&trailer), grpc.Peer(&server))
		if failure := asError(err); failure != nil && failure.temporary() && firstSent.IsZero() && server.Addr != nil &&
			failure.Reason != ReasonPublishAgain && failure.Reason != ReasonUnauthenticated && trailer["liftbridge-not-run"] == nil {
			firstSent = began
		}
		return response, err
	}
	response, err := retry(ctx, &c.hooks, "append", attempt, request)
	// A leader looks for a duplicate before it checks the condition, so a conflict covers all attempts.
	if newest := trailer["liftbridge-newest-offset"]; len(newest) > 0 && errors.Is(err, ReasonKeyConflict) {
		if offset, malformed := strconv.ParseInt(newest[0], 10, 64); malformed == nil {
			return nil, &ConflictError{offset, err}
		}
	}
	if err != nil && !firstSent.IsZero() && !errors.Is(err, ReasonMessageTooLarge) {
		return nil, fmt.Errorf("%w; the events may be stored (%w)", err, ReasonOutcomeUnknown)
	}
	return response, err
}

// Latest returns the newest message of a key in a keyed stream, or nil if the key has none or is deleted. It retries
// temporary failures until ctx ends.
func (c *Client) Latest(ctx context.Context, stream string, key []byte) (*Record, error) {
	found, err := c.fetchKey(ctx, &pb.FetchKeyRequest{Stream: stream, Key: key, NewestOnly: true}, 1)
	if len(found.Records) == 0 {
		return nil, err
	}
	return &found.Records[0], nil
}

// HistoryOptions select a part of a key's history. The zero value selects all of it, oldest first.
type HistoryOptions struct {
	From    int64 // the lowest offset
	Before  int64 // if it is not 0, only lower offsets are read
	Limit   int   // if it is not 0, reading ends after this many records
	Reverse bool  // begin with the newest
}

// A History has committed messages of one key.
type History struct {
	Records []Record
	// Truncated is set if the server knows that the first of the requested messages were removed, as by retention.
	Truncated bool
}

// History returns the messages of a key in a keyed stream. It retries temporary failures until ctx ends.
func (c *Client) History(ctx context.Context, stream string, key []byte, options HistoryOptions) (History, error) {
	if options.From < 0 || options.Before < 0 || options.Limit < 0 {
		return History{}, invalid("a number in HistoryOptions is negative; use 0 for the default")
	}
	// Servers read faster backwards, so only a limit makes the other direction worthwhile.
	request := &pb.FetchKeyRequest{Stream: stream, Key: key, StartOffset: options.From, Before: options.Before,
		OldestFirst: options.Limit > 0 && !options.Reverse}
	found, err := c.fetchKey(ctx, request, options.Limit)
	if !options.Reverse && !request.OldestFirst {
		slices.Reverse(found.Records)
	}
	return found, err
}

// fetchKey reads pages up to the end, or up to a limit that is not 0.
func (c *Client) fetchKey(ctx context.Context, request *pb.FetchKeyRequest, limit int) (found History, err error) {
	for from := request.StartOffset; limit == 0 || len(found.Records) < limit; {
		request.Limit = uint32(min(max(limit-len(found.Records), 0), math.MaxInt32))
		page, err := retry(ctx, &c.hooks, "fetch key", c.API().FetchKey, request)
		if err != nil {
			return History{}, err
		}
		for _, m := range page.Messages {
			delete(m.Headers, "subject") // only this kind of response repeats these fields as headers
			delete(m.Headers, "reply")
			found.Records = append(found.Records, Record{Offset: m.Offset, Key: m.Key, Value: m.Value,
				Headers: headersOf(m.Headers), Subject: m.Subject, ReplySubject: m.ReplySubject, timestamp: m.Timestamp})
		}
		// After a forward page, the next one cannot vouch for the beginning.
		if page.Truncated != nil && (request.StartOffset == from || page.Truncated.Value) {
			found.Truncated = page.Truncated.Value
		}
		if next := page.Next.GetValue(); next != 0 {
			request.StartOffset = next
		} else if request.Before = page.Before; page.Before == 0 {
			break
		}
	}
	return found, nil
}
