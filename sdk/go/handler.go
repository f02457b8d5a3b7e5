package liftbridge

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var errNoHandler = invalid("the handler is nil; give a function")

// Context returns the handler's context, which has the values of the one that was given to Subscribe or Consume.
//
// In a subscription, it ends when the subscription stops. In a member, it ends when the handler has returned or the batch
// can no longer be committed, because Member.Timeout has passed or the call has broken. If the handler then returns the
// context's error, the member rejoins its group. Stopping a member does not end this context, so the batch can finish.
func (b Batch) Context() context.Context { return cmp.Or(b.ctx, context.Background()) }

// Context returns the handler's context, which has the values of the one that was given to Work. It ends when the
// handler has returned, or the server reports that the worker has lost the job. Stopping the worker does not end it.
func (j Job) Context() context.Context { return cmp.Or(j.ctx, context.Background()) }

// A handlerCall is one call of a program's handler, or of another function of a Member.
type handlerCall struct {
	log           *slog.Logger
	group, stream string
	partition     int32
	offset        int64
	// A member sets these, because it loses its partitions after its timeout.
	timeout time.Duration
	cancel  context.CancelFunc
}

// run reports a handler that hangs, while it does.
func (h handlerCall) run(handle func() error) error {
	timeout := cmp.Or(h.timeout, DefaultMemberTimeout)
	defer time.AfterFunc(timeout, func() {
		text := "liftbridge: the handler has not returned within " + timeout.String()
		if h.cancel != nil {
			text += ", so the group gives its partitions to other members; make it faster or raise Member.Timeout"
			defer h.cancel()
		}
		h.log.Warn(text, "group", h.group, "stream", h.stream, "partition", h.partition, "offset", h.offset)
	}).Stop()
	return handle()
}

// isCancellation reports whether a handler has failed only because its context has ended.
func isCancellation(ctx context.Context, err error) bool {
	return ctx.Err() != nil && (errors.Is(err, ctx.Err()) || status.Code(err) == codes.Canceled)
}
