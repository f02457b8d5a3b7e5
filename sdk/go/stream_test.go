package liftbridge

import (
	"errors"
	"reflect"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"liftbridge.invalid/sdk/pb"
)

func TestStreamConfigHasEachFieldOfTheRequest(t *testing.T) {
	var config StreamConfig
	for fields, i := reflect.ValueOf(&config).Elem(), 0; i < fields.NumField(); i++ {
		if field := fields.Field(i); field.CanInt() {
			field.SetInt(Off)
		} else if field.Kind() == reflect.String {
			field.SetString("x")
		}
	}
	config.MoreSubjects = []string{"x"}
	request := must(config.request()).ProtoReflect()
	for fields, i := request.Descriptor().Fields(), 0; i < fields.Len(); i++ {
		if !request.Has(fields.Get(i)) {
			t.Errorf("StreamConfig lacks %s", fields.Get(i).Name())
		}
	}
}

func TestStreamConfigTellsOffFromUnset(t *testing.T) {
	got := must(StreamConfig{ReplicationFactor: -1, RetentionMaxAge: Off, DedupWindow: time.Second, Keyed: On, NatsCopies: Off}.request())
	want := &pb.CreateStreamRequest{ReplicationFactor: -1, RetentionMaxAge: &pb.NullableInt64{},
		DedupWindow: &pb.NullableInt64{Value: 1000}, Keyed: &pb.NullableBool{Value: true}, NatsCopies: &pb.NullableBool{}}
	if !proto.Equal(got, want) {
		t.Errorf("got %v", got)
	}
	_, err := StreamConfig{RetentionMaxAge: 3600}.request()
	equal(t, errors.Is(err, ReasonInvalidArgument), "true")
}
