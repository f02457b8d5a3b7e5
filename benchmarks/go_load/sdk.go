// The client that uses the library in sdk/go through its public API, with the loads and windows of batches.go.
package main

import (
	"context"
	"crypto/rand"
	"fmt"

	"go_load/fatal"
	liftbridge "liftbridge.invalid/sdk"
	"liftbridge.invalid/sdk/pb"
)

type sdkClient struct {
	*liftbridge.Client
	producers map[string]*liftbridge.Producer
}

// connectSDK gives the library the addresses of all servers.
func connectSDK() sdkClient {
	first := fatal.Must(liftbridge.NewClient(liftbridge.Config{Addresses: []string{*address}}))
	defer first.Close()
	var addresses []string
	for _, broker := range fatal.Must(first.API().FetchMetadata(background, &pb.FetchMetadataRequest{})).Brokers {
		addresses = append(addresses, fmt.Sprintf("%s:%d", broker.Host, broker.Port))
	}
	return sdkClient{fatal.Must(liftbridge.NewClient(liftbridge.Config{Addresses: addresses})), map[string]*liftbridge.Producer{}}
}

func (c sdkClient) create(stream string) {
	if *subscriber != "" {
		subscribeOnNATS(stream)
	}
	fatal.Check(c.EnsureStream(background,
		&pb.CreateStreamRequest{Name: stream, ReplicationFactor: int32(*replicas), Partitions: int32(*partitions)}))
}

func (c sdkClient) delete(stream string) {
	for _, producer := range c.producers {
		fatal.Check(producer.Close(background))
	}
	fatal.Must(c.API().DeleteStream(background, &pb.DeleteStreamRequest{Name: stream}))
}

func (c sdkClient) newProducer(stream string) *liftbridge.Producer {
	return fatal.Must(c.NewProducer(liftbridge.ProducerConfig{Stream: stream, MaxBufferedMessages: *window}))
}

func checkAck(_ liftbridge.Ack, err error) { fatal.Check(err) }

func (c sdkClient) publishAll(stream string, value []byte, count int) (sent int) {
	if c.producers[stream] == nil {
		c.producers[stream] = c.newProducer(stream)
	}
	producer := c.producers[stream]
	for ; goesOn(sent, count); sent++ {
		fatal.Check(producer.Produce(background, liftbridge.Message{Value: value}, checkAck))
	}
	fatal.Check(producer.Flush(background))
	return sent
}

func (c sdkClient) replay(stream string, count int) {
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	fatal.Check(c.Subscribe(ctx, liftbridge.Subscription{Stream: stream, Partition: 0}, func(batch liftbridge.Batch) error {
		if count -= len(batch.Records); count <= 0 {
			cancel()
		}
		return nil
	}))
}

func (sdkClient) producer(stream string, _ int) eventProducer {
	own := connectSDK().newProducer(stream)
	return func(key func(int) []byte, value []byte, count int) (sent int) {
		for ; goesOn(sent, count); sent++ {
			headers := liftbridge.Headers{{Key: headerName, Value: headerValue}}
			fatal.Check(own.Produce(background, liftbridge.Message{Key: key(sent), Value: value, Headers: headers}, checkAck))
		}
		fatal.Check(own.Flush(background))
		return sent
	}
}

func counting(received func(int)) func(liftbridge.Batch) error {
	return func(batch liftbridge.Batch) error { received(len(batch.Records)); return nil }
}

func (sdkClient) follow(ctx context.Context, stream string, received func(int)) {
	own := connectSDK()
	for partition := range int32(*partitions) {
		subscription := liftbridge.Subscription{Stream: stream, Partition: partition}
		go func() { fatal.Check(own.Subscribe(ctx, subscription, counting(received))) }()
	}
}

func (sdkClient) join(ctx context.Context, stream string, _ int, received func(int)) {
	own, member := connectSDK(), liftbridge.Member{Group: rand.Text(), Streams: []string{stream}}
	go func() { fatal.Check(own.Consume(ctx, member, counting(received))) }()
}
