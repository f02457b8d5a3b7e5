package liftbridge

import (
	"cmp"
	"context"
	"errors"
	"time"
)

// Hooks connect a client to metrics and tracing. Each is optional. They must be safe for concurrent use, and return
// quickly, because the client waits for them.
type Hooks struct {
	// Published is called for each request of a producer, and each Append, when its result is known.
	Published func(PublishEvent)
	// Handled is called for each batch and job, when its handler has ended.
	Handled func(HandleEvent)
	// Retried is called for each failed attempt that the client repeats. It is told what has failed, such as "producer".
	Retried func(what string, err error)
	// Inject returns headers for an outgoing message, given the context of Produce or Append. They replace those of the
	// message that have the same names.
	Inject func(ctx context.Context) map[string]string
	// Wrap runs around each handler, and gets the headers of the job or of the batch's first record. It must call handle
	// once with ctx or a child of it, which becomes the handler's context, and return its error. The handler's failure
	// counts even if Wrap returns nil.
	Wrap func(ctx context.Context, stream string, headers Headers, handle func(context.Context) error) error
}

// A PublishEvent describes a request with messages.
type PublishEvent struct {
	Stream          string
	Messages, Bytes int
	Duration        time.Duration // since its first message was accepted, including retries
	Err             error         // of the first message that has failed
}

// A HandleEvent describes one call of a handler.
type HandleEvent struct {
	Stream    string
	Partition int32
	Messages  int
	Duration  time.Duration
	Err       error
}

var (
	errPanicked  = errors.New("liftbridge: the handler has panicked")
	errNotCalled = errors.New("liftbridge: Hooks.Wrap has returned without calling the handler")
)

func (h *Hooks) published(stream string, messages, bytes int, began time.Time, err error) {
	if h.Published != nil {
		h.Published(PublishEvent{stream, messages, bytes, time.Since(began), err})
	}
}

func (h *Hooks) retried(what string, err error) {
	if h.Retried != nil {
		h.Retried(what, err)
	}
}

func (h *Hooks) inject(ctx context.Context) Headers {
	if h.Inject == nil {
		return nil
	}
	return headersOf(h.Inject(ctx))
}

func (h *Hooks) handleBatch(batch Batch, handle func(Batch) error) error {
	if h.Wrap == nil && h.Handled == nil {
		return handle(batch)
	}
	return h.observe(batch.ctx, HandleEvent{Stream: batch.Stream, Partition: batch.Partition, Messages: len(batch.Records)},
		batch.Records[0].Headers, func(ctx context.Context) error {
			wrapped := batch // assigning to batch would move it to the heap even without hooks
			wrapped.ctx = ctx
			return handle(wrapped)
		})
}

func (h *Hooks) handleJob(stream string, job Job, handle func(Job) error) error {
	if h.Wrap == nil && h.Handled == nil {
		return handle(job)
	}
	wrapped := job // as in handleBatch
	return h.observe(job.ctx, HandleEvent{Stream: stream, Partition: job.Partition, Messages: 1}, job.Headers,
		func(ctx context.Context) error {
			wrapped.ctx = ctx
			return handle(wrapped)
		})
}

func (h *Hooks) observe(ctx context.Context, event HandleEvent, headers Headers, handle func(context.Context) error) error {
	if began := time.Now(); h.Handled != nil {
		defer func() {
			event.Duration = time.Since(began)
			h.Handled(event)
		}()
	}
	event.Err = errPanicked // unless the handler returns
	if h.Wrap != nil {
		outcome := errNotCalled
		err := h.Wrap(ctx, event.Stream, headers, func(ctx context.Context) error {
			outcome = errPanicked // Wrap may recover
			outcome = handle(ctx)
			return outcome
		})
		event.Err = cmp.Or(err, outcome)
	} else {
		event.Err = handle(ctx)
	}
	return event.Err
}
