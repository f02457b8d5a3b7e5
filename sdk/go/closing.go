// A client closes in three steps: it stops its readers, flushes its producers, and disconnects. No step waits for the
// handler or callback that has called Close.

package liftbridge

import (
	"context"
	"errors"
	"reflect"
	"runtime"
	"slices"
	"time"
)

// closeTimeout limits how long Close waits for readers, because a handler may hang or wait for the caller of Close.
const closeTimeout = 10 * time.Second

// Close stops the subscriptions, members and workers as the end of their contexts would, and waits up to 10 s for them.
// It then flushes and closes the producers, which their DeliveryTimeout limits, and returns their errors.
//
// A handler or a callback may call Close, which then does not wait for any handler. The producers and connections stay open
// until all handlers have returned, so that these can finish their work. The last reader to end then closes them.
func (c *Client) Close() (err error) {
	c.mu.Lock()
	c.closing = true
	producers, readers := slices.Clone(c.producers), slices.Clone(c.readers)
	c.mu.Unlock()
	for _, r := range readers {
		r.stop()
	}
	if !isInside(handlerCall.run) && !isInside((*Producer).runCallbacks) {
		ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
		defer cancel()
		for _, r := range readers {
			select {
			case <-r.ended:
			case <-ctx.Done():
			}
		}
		if ctx.Err() != nil {
			c.log.Warn("liftbridge: the client closes before a handler's result is committed, so its messages may be delivered again")
		}
	}
	c.mu.Lock()
	hasHandlers := len(c.readers) > 0
	c.lastReaderCloses = hasHandlers
	c.mu.Unlock()
	if !hasHandlers {
		return c.closeProducers(producers)
	}
	for _, p := range producers {
		err = errors.Join(err, p.flushFromAnywhere(context.Background()))
	}
	return err
}

func (c *Client) closeProducers(producers []*Producer) (err error) {
	for _, p := range producers {
		err = errors.Join(err, p.Close(context.Background()))
	}
	return errors.Join(err, c.disconnectIfDone())
}

// disconnectIfDone closes the connections of a closing client once it has no readers and producers.
func (c *Client) disconnectIfDone() (err error) {
	var connections []*connection
	c.mu.Lock()
	if c.closing && len(c.readers) == 0 && len(c.producers) == 0 {
		connections, c.connections, c.closed = c.connections, nil, true
	}
	c.mu.Unlock()
	for _, conn := range connections {
		err = errors.Join(err, conn.Close())
	}
	return err
}

// enroll adds an item to a list of the client, unless that is closing, and returns the function that removes it.
func enroll[T comparable](c *Client, list *[]T, item T) (remove func(), err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing {
		return nil, ErrClosed
	}
	*list = append(*list, item)
	return func() {
		c.mu.Lock()
		*list = slices.DeleteFunc(*list, func(other T) bool { return other == item })
		c.mu.Unlock()
		_ = c.disconnectIfDone() // it fails only for a connection that is already closed
	}, nil
}

// A reader is a running call of Subscribe, Consume or Work.
type reader struct {
	stop  context.CancelFunc
	ended chan struct{}
}

// runReader calls read with a context that Close also ends.
func (c *Client) runReader(ctx context.Context, read func(context.Context) error) (err error) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	r := &reader{stop, make(chan struct{})}
	defer close(r.ended)
	remove, err := enroll(c, &c.readers, r)
	if err != nil {
		return err
	}
	defer func() {
		remove()
		c.mu.Lock()
		isLast, producers := c.lastReaderCloses && len(c.readers) == 0, slices.Clone(c.producers)
		c.mu.Unlock()
		if isLast {
			if failure := c.closeProducers(producers); failure != nil {
				err = errors.Join(err, failure)
			}
		}
	}()
	return read(ctx)
}

// isInside reports whether a function is on the stack of the calling goroutine. Goroutines have no identity, so this is
// the only way to recognize a call from a handler or callback.
func isInside(function any) bool {
	name := runtime.FuncForPC(reflect.ValueOf(function).Pointer()).Name()
	callers := make([]uintptr, 64)
	for runtime.Callers(0, callers) == len(callers) {
		callers = make([]uintptr, 2*len(callers))
	}
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers)])
	for {
		if frame, more := frames.Next(); frame.Function == name || !more {
			return frame.Function == name
		}
	}
}
