package liftbridge

import (
	"time"

	"liftbridge.invalid/sdk/pb"
)

// A Position is where reading begins. The zero value is the oldest message.
type Position struct {
	offset, timestamp int64
	newOnly           bool
}

// Earliest is the position of the oldest message.
func Earliest() Position { return Position{} }

// NewOnly is the position after the newest message.
func NewOnly() Position { return Position{newOnly: true} }

// AtOffset is the position of a message, or the nearest end of the log, with a warning, if that lacks the offset.
func AtOffset(offset int64) Position { return Position{offset: offset} }

// AtTime is the position of the first message that is not older than a time, or the end of the log if there is none.
func AtTime(start time.Time) Position { return Position{timestamp: timestampOf(start)} }

func (p Position) kind() pb.StartPosition {
	switch {
	case p.newOnly:
		return pb.StartPosition_NEW_ONLY
	case p.timestamp != 0:
		return pb.StartPosition_TIMESTAMP
	case p.offset != 0:
		return pb.StartPosition_OFFSET
	}
	return pb.StartPosition_EARLIEST
}

// A Stop is the last message that a subscription reads. With the zero value, it keeps waiting for new ones.
type Stop struct {
	kind              pb.StopPosition
	offset, timestamp int64
}

// StopAtOffset stops after the message with an offset, and waits for that if necessary.
func StopAtOffset(offset int64) Stop { return Stop{kind: pb.StopPosition_STOP_OFFSET, offset: offset} }

// StopAtTime stops after the last message that is not newer than a time, which must not be in the future.
func StopAtTime(stop time.Time) Stop {
	return Stop{kind: pb.StopPosition_STOP_TIMESTAMP, timestamp: timestampOf(stop)}
}

// StopAtLatest stops after what is the newest message when the subscription begins.
func StopAtLatest() Stop { return Stop{kind: pb.StopPosition_STOP_LATEST} }

func (s Stop) isBefore(next Position) bool {
	return s.kind == pb.StopPosition_STOP_OFFSET && s.offset < max(next.offset, 0)
}

func (s Stop) check(start Position) error {
	if s.isBefore(start) {
		return invalid("Subscription.Stop is the offset %d, which is before the start; give a later one", s.offset)
	} else if s.timestamp > time.Now().UnixNano() {
		return invalid("Subscription.Stop is in the future, so the last message is not known yet; use a context with a deadline")
	}
	return nil
}

// timestampOf is like UnixNano, but limits a time to the range of timestamps.
func timestampOf(t time.Time) int64 { return max(t.Sub(time.Unix(0, 0)).Nanoseconds(), 0) }
