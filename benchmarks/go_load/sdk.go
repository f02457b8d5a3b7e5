// The client that uses the library in sdk/go through its public API, with the loads and windows of batches.go.
package main

import (
	"context"
	"crypto/rand"
	"fmt"

	liftbridge "liftbridge.invalid/sdk"
	"liftbridge.invalid/sdk/pb"
)

type sdkClient struct {
	*liftbridge.Client
	producers map[string]*liftbridge.Producer
}

// connectSDK gives the library the addresses of all servers.
func connectSDK() sdkClient {
	first := must(liftbridge.NewClient(liftbridge.Config{Addresses: []string{*address}}))
	defer first.Close()
	var addresses []string
	for _, broker := range must(first.API().FetchMetadata(background, &pb.FetchMetadataRequest{})).Brokers {
		addresses = append(addresses, fmt.Sprintf("%s:%d", broker.Host, broker.Port))
	}
	return sdkClient{must(liftbridge.NewClient(liftbridge.Config{Addresses: addresses})), map[string]*liftbridge.Producer{}}
}

func (c sdkClient) create(stream string) {
	if *subscriber != "" {
		subscribeOnNATS(stream)
	}
	check(c.EnsureStream(background,
		&pb.CreateStreamRequest{Name: stream, ReplicationFactor: int32(*replicas), Partitions: int32(*partitions)}))
}

func (c sdkClient) delete(stream string) {
	for _, producer := range c.producers {
		check(producer.Close(background))
	}
	must(c.API().DeleteStream(background, &pb.DeleteStreamRequest{Name: stream}))
}

func (c sdkClient) newProducer(stream string) *liftbridge.Producer {
	return must(c.NewProducer(liftbridge.ProducerConfig{Stream: stream, MaxBufferedMessages: *window}))
}

func checkAck(_ liftbridge.Ack, err error) { check(err) }

func (c sdkClient) publishAll(stream string, value []byte, count int) (sent int) {
	if c.producers[stream] == nil {
		c.producers[stream] = c.newProducer(stream)
	}
	producer := c.producers[stream]
	for ; goesOn(sent, count); sent++ {
		check(producer.Produce(background, liftbridge.Message{Value: value}, checkAck))
	}
	check(producer.Flush(background))
	return sent
}

func (c sdkClient) replay(stream string, count int) {
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	check(c.Subscribe(ctx, liftbridge.Subscription{Stream: stream, Partition: 0}, func(batch liftbridge.Batch) error {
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
			check(own.Produce(background, liftbridge.Message{Key: key(sent), Value: value, Headers: headers}, checkAck))
		}
		check(own.Flush(background))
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
		go func() { check(own.Subscribe(ctx, subscription, counting(received))) }()
	}
}

func (sdkClient) join(ctx context.Context, stream string, _ int, received func(int)) {
	own, member := connectSDK(), liftbridge.Member{Group: rand.Text(), Streams: []string{stream}}
	go func() { check(own.Consume(ctx, member, counting(received))) }()
}
