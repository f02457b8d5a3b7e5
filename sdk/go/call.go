// This file keeps a long call going. It alone decides which address an attempt uses, when a server counts as silent,
// and whether and when a failure is retried.

package liftbridge

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

const (
	minDelay, maxDelay = 50 * time.Millisecond, time.Second
	// maxRefusals is how often UNAUTHENTICATED is retried, because the next token may be valid. That takes about 10 s.
	// A count, unlike a deadline, is not used up by an outage.
	maxRefusals = 16
	// maxSilence allows for a member's heartbeats, which come every 5 s, and leaves time to continue within 15 s.
	maxSilence = 9 * time.Second
	// slowLinkAfter is the number of silent calls in a row after which the link may be too slow for a large message.
	slowLinkAfter = 2
	// warningInterval is how often a cause of retries is logged while it lasts.
	warningInterval = 30 * time.Second
)

// turns spreads the calls of all clients in the process over their addresses. Each kind of call takes its own turns, so
// that the heavy ones are spread evenly.
type turns struct{ taken atomic.Uint32 }

var (
	producerTurns, memberTurns, otherTurns turns
	firstTurn                              = rand.Uint32N(1 << 16) // so that processes begin at different addresses
)

func (t *turns) next() uint32 { return firstTurn + t.taken.Add(1) }

// retries is the state of consecutive failures.
type retries struct {
	delay    time.Duration
	refusals int
}

func (r *retries) allow(err error) bool {
	failure := asError(err)
	if failure == nil || failure.Reason != ReasonUnauthenticated {
		return failure != nil && failure.temporary()
	}
	r.refusals++
	return r.refusals <= maxRefusals
}

// wait reports false if ctx has ended.
func (r *retries) wait(ctx context.Context) bool {
	r.delay = min(max(2*r.delay, minDelay), maxDelay)
	select {
	case <-time.After(r.delay/2 + rand.N(r.delay/2)):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// warnings remembers the causes of retries that were logged recently.
type warnings struct {
	causes []string
	since  time.Time
}

// due reports whether a cause should be logged now.
func (w *warnings) due(cause string) bool {
	if time.Since(w.since) >= warningInterval {
		*w = warnings{since: time.Now()}
	} else if slices.Contains(w.causes, cause) {
		return false
	}
	w.causes = append(w.causes, cause)
	return true
}

// A plan says where the attempts of a long call go.
type plan struct {
	name   string // for the log
	stream string
	turns  *turns
	// leader is optional. It picks the address that saves a hop from those of the partitions' leaders.
	leader func(map[int32]string) string
	// compress turns on zstd for the requests.
	compress bool
	// silence replaces maxSilence if it is set.
	silence time.Duration
	// alsoRetry has permanent reasons after which this call starts over.
	alsoRetry []Reason
}

// persist calls attempt until it returns nil or an error that is not retried. It returns nil if ctx ends.
func (c *Client) persist(ctx context.Context, plan plan, attempt func(*call) error) error {
	var retries retries
	var warnings warnings
	var failed string
	var silences int
	for turn := plan.turns.next(); ctx.Err() == nil; turn++ {
		if c.address(turn) == failed {
			turn++
		}
		address := c.address(turn)
		if plan.leader != nil && len(c.addresses) > 1 {
			leader := plan.leader(c.leadersOf(ctx, address, plan.stream))
			if leader != failed && slices.Contains(c.addresses, leader) {
				address = leader
			}
		}
		conn, err := c.acquire(address, silences >= slowLinkAfter, plan.compress)
		if err != nil {
			return err
		}
		began, call := time.Now(), newCall(ctx, conn, cmp.Or(plan.silence, maxSilence))
		func() {
			defer func() { // also if a handler panics
				call.cancel(nil)
				call.watchdog.Stop()
				c.release(conn, context.Cause(call.ctx) == errSilent)
			}()
			err = attempt(call)
		}()
		if final, ok := err.(finalError); ok {
			return final.error
		} else if err == nil || ctx.Err() != nil {
			break
		}
		if call.answered.Load() {
			retries.refusals = 0
			if time.Since(began) > maxDelay {
				retries.delay = 0
			}
		}
		if silences++; err != errSilent {
			silences = 0
		}
		if !retries.allow(err) && !slices.ContainsFunc(plan.alsoRetry, func(r Reason) bool { return errors.Is(err, r) }) {
			return err
		}
		if warnings.due(address + " " + err.Error()) {
			c.log.Warn("liftbridge: the "+plan.name+" reconnects", "stream", plan.stream, "address", address, "error", err)
		}
		c.hooks.retried(plan.name, err)
		failed = address
		retries.wait(ctx)
	}
	return nil
}

// finalError ends persist with an error of the program, which may wrap a temporary one of another call.
type finalError struct{ error }

var errSilent error = newError(ReasonDeadlineExceeded, "the server has stopped responding")

// A call is one attempt. Its context does not end with that of persist, so that it can finish in an orderly way.
type call struct {
	grpc.ClientStream
	conn     *connection
	ctx      context.Context
	cancel   context.CancelCauseFunc
	watchdog *time.Timer
	silence  time.Duration
	answered atomic.Bool
}

func newCall(ctx context.Context, conn *connection, silence time.Duration) *call {
	c := &call{conn: conn, silence: silence}
	c.ctx, c.cancel = context.WithCancelCause(context.WithoutCancel(ctx))
	c.watchdog = time.AfterFunc(math.MaxInt64, func() {
		if arrived := conn.arrived.Load(); arrived != nil && time.Since(*arrived) < silence {
			c.watchdog.Reset(silence - time.Since(*arrived))
		} else {
			c.cancel(errSilent)
		}
	})
	c.expect()
	return c
}

// expect cancels the call if the server stays silent.
func (c *call) expect() { c.watchdog.Reset(c.silence) }

// relax suspends the watchdog while the server owes no response.
func (c *call) relax() { c.watchdog.Stop() }

func (c *call) open(method string, headers []string) (err error) {
	description := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	ctx := metadata.AppendToOutgoingContext(c.ctx, headers...)
	c.expect()
	c.ClientStream, err = c.conn.NewStream(ctx, description, method, grpc.ForceCodecV2(codec{}))
	return c.failure(err, nil)
}

// send reports whether the call is still open. Only receive learns why it has ended.
func (c *call) send(request any) bool { return c.SendMsg(request) == nil }

var errEnded error = newError(ReasonUnavailable, "the server has ended the call")

// receive returns errEnded if the call has ended with OK.
func (c *call) receive(response any) error {
	switch err := c.RecvMsg(response); err {
	case nil:
		c.answered.Store(true)
		return nil
	case io.EOF:
		return errEnded
	default:
		return c.failure(err, c.Trailer())
	}
}

func (c *call) failure(err error, trailer metadata.MD) error {
	if err != nil && context.Cause(c.ctx) == errSilent {
		return errSilent
	}
	return callError(err, trailer)
}

// signal wakes the reader of a channel with a capacity of 1.
func signal(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}
