package liftbridge

import (
	"context"
	"errors"
	"reflect"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"liftbridge.invalid/sdk/pb"
)

// A Switch is a setting that is On or Off. The zero value leaves it to the server.
type Switch int8

const (
	// On turns a Switch on.
	On Switch = 1
	// Off turns a Switch off. As a limit or a duration, it means "no limit" or "never", whatever the server's setting.
	Off = -1
)

// StreamConfig describes a new stream. Only Name is required, and a zero value leaves a setting to the server.
// docs/reference/configuration.md explains the settings in its section `streams`.
type StreamConfig struct {
	Name string
	// ExistOK accepts an existing stream of that name, whatever its settings.
	ExistOK bool

	// Each of the following fields sets that of the same name in pb.CreateStreamRequest.

	Subject           string // on NATS; the default is the name
	MoreSubjects      []string
	Group             string // a NATS queue group
	Partitions        int
	ReplicationFactor int // -1 means every server
	MinIsr            int
	Durability        string // "replicated" or "standard"
	SyncPolicy        string // "always", "interval" or "never"
	Compression       string // "none", "lz4" or "zstd"
	Encryption        Switch

	RetentionMaxAge      time.Duration
	RetentionMaxBytes    int64 // for each partition
	RetentionMaxMessages int64 // for each partition
	CleanerInterval      time.Duration
	SegmentMaxAge        time.Duration
	SegmentMaxBytes      int64

	CompactEnabled       Switch // keep only the newest message of each key
	CompactTombstones    Switch // an empty value deletes its key
	CompactMaxGoroutines int
	Keyed                Switch // allow Append, Latest and History
	KeyFromSubject       int    // this many leading tokens of the subject are the key

	DedupWindow                   time.Duration // how long message ids are remembered
	OptimisticConcurrencyControl  Switch
	AutoPauseTime                 time.Duration
	AutoPauseDisableIfSubscribers Switch

	NatsAcks       Switch // answer plain NATS messages as JetStream does
	NatsCopies     Switch // send NATS subscribers what gRPC clients publish
	NatsPlain      Switch // send that without an envelope
	NatsZeroSuffix Switch // partition 0 also records <subject>.0
}

func (config StreamConfig) request() (*pb.CreateStreamRequest, error) {
	request := new(pb.CreateStreamRequest)
	from, to := reflect.ValueOf(config), reflect.ValueOf(request).Elem()
	for i := range from.NumField() {
		name, value := from.Type().Field(i).Name, from.Field(i)
		target := to.FieldByName(name)
		if !target.IsValid() || value.IsZero() {
			continue
		} else if !value.CanInt() {
			target.Set(value)
			continue
		}
		number := value.Int()
		if target.Kind() == reflect.Pointer { // a wrapper, in which 0 turns the setting off
			target.Set(reflect.New(target.Type().Elem()))
			if target = target.Elem().FieldByName("Value"); number == Off {
				continue
			}
		}
		if duration, ok := value.Interface().(time.Duration); ok {
			if err := checkDuration("StreamConfig."+name, duration); err != nil {
				return nil, err
			}
			number = milliseconds(duration)
		}
		if target.Kind() == reflect.Bool {
			target.SetBool(number > 0)
		} else if target.SetInt(number); target.Int() != number {
			return nil, invalid("StreamConfig.%s is %d; give a number that fits into 32 bits", name, number)
		}
	}
	return request, nil
}

// CreateStream creates a stream, and retries temporary failures until ctx ends. Without StreamConfig.ExistOK, it fails
// with ReasonAlreadyExists if the name is taken, even if that is by an attempt whose response was lost.
func (c *Client) CreateStream(ctx context.Context, config StreamConfig) error {
	request, err := config.request()
	if err != nil {
		return err
	}
	return c.createStream(ctx, request, config.ExistOK)
}

// EnsureStream is like CreateStream with ExistOK, for a request of the generated stubs.
func (c *Client) EnsureStream(ctx context.Context, request *pb.CreateStreamRequest) error {
	return c.createStream(ctx, proto.CloneOf(request), true)
}

func (c *Client) createStream(ctx context.Context, request *pb.CreateStreamRequest, existOK bool) error {
	if request.Subject == "" && len(request.MoreSubjects) == 0 {
		request.Subject = request.Name
	}
	var warnings warnings
	attempt := func(ctx context.Context, request *pb.CreateStreamRequest, _ ...grpc.CallOption) (any, error) {
		response, err := c.API().CreateStream(ctx, request)
		if failure := asError(err); failure != nil && failure.temporary() && warnings.due(err.Error()) {
			c.log.Warn("liftbridge: cannot create the stream yet", "stream", request.Name, "error", err)
		}
		return response, err
	}
	_, err := retry(ctx, &c.hooks, "create stream", attempt, request)
	if existOK && errors.Is(err, ReasonAlreadyExists) {
		return nil
	}
	return err
}
