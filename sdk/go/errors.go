package liftbridge

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// ErrClosed is returned when a producer or a client is used after Close.
var ErrClosed = errors.New("liftbridge: closed")

// A Reason says why something has failed. Test for one with errors.Is(err, ReasonStreamNotFound).
type Reason string

func (r Reason) Error() string { return string(r) }

// A Class says whether and how to retry.
type Class string

// The classes of reasons.
const (
	ClassPermanent Class = "permanent" // the same request fails until somebody changes something
	ClassWait      Class = "wait"      // retry with backoff
	ClassReconnect Class = "reconnect" // retry with backoff on a new call
)

// An Error is a failed call or a refused message.
type Error struct {
	Reason  Reason
	Class   Class
	Message string // for people; it changes between releases
	code    codes.Code
	// maybeStored is set if a message has failed that an earlier or unanswered attempt may have stored.
	maybeStored bool
}

func (e *Error) Error() string { return "liftbridge: " + string(e.Reason) + ": " + e.Message }

// Unwrap returns the reason.
func (e *Error) Unwrap() error { return e.Reason }

// Is matches ReasonOutcomeUnknown for every failed message that may be stored, whatever its reason.
func (e *Error) Is(target error) bool {
	return target == ReasonOutcomeUnknown && (e.maybeStored || e.Reason == ReasonProducerForgotten)
}

// GRPCStatus lets status.Code find the code of a failed call.
func (e *Error) GRPCStatus() *status.Status {
	return status.New(cmp.Or(e.code, codes.Unknown), e.Message)
}

func (e *Error) temporary() bool { return e.Class != ClassPermanent }

func newError(reason Reason, message string) *Error {
	return &Error{Reason: reason, Class: cmp.Or(classes[reason], ClassPermanent), Message: message}
}

func invalid(format string, arguments ...any) error {
	failure := newError(ReasonInvalidArgument, fmt.Sprintf(format, arguments...))
	failure.code = codes.InvalidArgument
	return failure
}

// checkNames refuses names that are empty or that protobuf cannot encode, which a call would retry forever.
func checkNames(field string, names ...string) error {
	if len(names) == 0 {
		return invalid("%s is empty; give at least one name", field)
	}
	for _, name := range names {
		if name == "" || !utf8.ValidString(name) {
			return invalid("%s has the name %q; give one that is UTF-8 and not empty", field, name)
		}
	}
	return nil
}

// checkDuration refuses what the protocol's milliseconds cannot express, which is usually a number without a unit.
func checkDuration(field string, duration time.Duration) error {
	if duration != 0 && duration < time.Millisecond {
		return invalid("%s is %v; give a duration such as 30 * time.Second, or 0 for the default", field, duration)
	}
	return nil
}

// milliseconds rounds up, so that nothing happens earlier than the program has asked for.
func milliseconds(duration time.Duration) int64 {
	if duration%time.Millisecond > 0 {
		return duration.Milliseconds() + 1
	}
	return duration.Milliseconds()
}

// inDoubt returns a copy of err which says that the message may be stored.
func inDoubt(err error) error {
	failure := asError(err)
	if failure == nil {
		return fmt.Errorf("%w (%w)", err, ReasonOutcomeUnknown)
	} else if errors.Is(err, ReasonOutcomeUnknown) {
		return err
	}
	doubted := *failure
	doubted.Message += "; the message may be stored"
	doubted.maybeStored = true
	return &doubted
}

func asError(err error) (failure *Error) {
	errors.As(err, &failure)
	return failure
}

var codeReasons = map[codes.Code]Reason{
	codes.Canceled: ReasonCancelled, codes.Unknown: ReasonUnknown, codes.InvalidArgument: ReasonInvalidArgument,
	codes.DeadlineExceeded: ReasonDeadlineExceeded, codes.NotFound: ReasonNotFound,
	codes.AlreadyExists: ReasonAlreadyExists, codes.PermissionDenied: ReasonPermissionDenied,
	codes.ResourceExhausted: ReasonResourceExhausted, codes.FailedPrecondition: ReasonFailedPrecondition,
	codes.Aborted: ReasonAborted, codes.OutOfRange: ReasonOutOfRange, codes.Unimplemented: ReasonUnimplemented,
	codes.Internal: ReasonInternal, codes.Unavailable: ReasonUnavailable, codes.DataLoss: ReasonDataLoss,
	codes.Unauthenticated: ReasonUnauthenticated,
}

// callError converts an error of gRPC. One without a reason comes from the network or a proxy, so it is never permanent.
func callError(err error, trailer metadata.MD) error {
	if err == nil {
		return nil
	}
	ended := status.Convert(err)
	failure := newError(cmp.Or(codeReasons[ended.Code()], ReasonUnknown), ended.Message())
	failure.code = ended.Code()
	if reasons := trailer.Get("liftbridge-reason"); len(reasons) > 0 {
		failure.Reason = Reason(reasons[0])
		failure.Class = cmp.Or(classes[failure.Reason], failure.Class)
	} else if !failure.temporary() {
		failure.Class = ClassReconnect
	}
	return failure
}

// A firstError keeps the first error of several goroutines, and cancels their context.
type firstError struct {
	cancel context.CancelFunc
	once   sync.Once
	err    error // may be read once the goroutines have ended
}

// report does nothing if err is nil.
func (f *firstError) report(err error) {
	if err != nil {
		f.once.Do(func() { f.err = err })
		f.cancel()
	}
}
