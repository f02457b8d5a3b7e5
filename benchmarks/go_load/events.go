// The mode "events": -clients producers send messages with a key and a header to -partitions partitions, while one
// reader follows all of them, or else one member of each of -groups groups. A turn ends when every message is acked and read.
//
// The stubs' producers are spread over the servers, which choose the partitions by key. franz-go chooses them itself.
// Each producer has at most -window messages in flight, and both readers read from the leaders. Members of the stubs are
// spread over the servers and commit each response; those of franz-go commit ten times a second.
// The library (sdk.go) spreads its calls in the same way, and also numbers its messages, as franz-go does.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	stubs "liftbridge.invalid/sdk/pb"
)

const (
	eventKeys   = 100_000
	headerName  = "region"
	turnTimeout = 5 * time.Minute
)

var (
	partitions  = flag.Int("partitions", 1, "of each stream of the stubs and of franz-go")
	groups      = flag.Int("groups", 0, "consumer groups that read the events, instead of a plain reader")
	headerValue = []byte("eu-west")
)

type eventClient interface {
	client
	// producer returns a function that publishes a message for each key, and returns when all are acked.
	producer(stream string, number int) func(keys [][]byte, value []byte)
	// follow starts a reader of all partitions, which reports how many messages arrive until ctx ends.
	follow(ctx context.Context, stream string, received func(int))
	// join is like follow, with the only member of a new group.
	join(ctx context.Context, stream string, number int, received func(int))
}

// dialBroker connects to one of the servers, which are taken in rotation.
func (c *stubsClient) dialBroker(stream string, number int) stubs.APIClient {
	brokers := must(c.FetchMetadata(background, &stubs.FetchMetadataRequest{Streams: []string{stream}})).Brokers
	broker := brokers[number%len(brokers)]
	return dialStubs(fmt.Sprintf("%s:%d", broker.Host, broker.Port))
}

func (c *stubsClient) producer(stream string, number int) func([][]byte, []byte) {
	server := c.dialBroker(stream, number)
	return func(keys [][]byte, value []byte) {
		publishBatches(server, stream, int32(stubs.PublishRequest_PARTITION_BY_KEY), len(keys), func(i int) *stubs.BatchMessage {
			return &stubs.BatchMessage{Key: keys[i], Value: value, Headers: map[string][]byte{headerName: headerValue}}
		})
	}
}

// dialLeaders returns a client for each partition, with one connection for each server.
func dialLeaders(c stubs.APIClient, stream string) map[int32]stubs.APIClient {
	metadata := must(c.FetchMetadata(background, &stubs.FetchMetadataRequest{Streams: []string{stream}}))
	servers := map[string]stubs.APIClient{}
	for _, broker := range metadata.Brokers {
		servers[broker.Id] = dialStubs(fmt.Sprintf("%s:%d", broker.Host, broker.Port))
	}
	leaders := map[int32]stubs.APIClient{}
	for number, partition := range metadata.StreamMetadata[0].Partitions {
		leaders[number] = servers[partition.Leader]
	}
	return leaders
}

func (c *stubsClient) follow(ctx context.Context, stream string, received func(int)) {
	for partition, leader := range dialLeaders(c, stream) {
		call := must(leader.SubscribeBatches(ctx,
			&stubs.SubscribeRequest{Stream: stream, Partition: partition, StartPosition: stubs.StartPosition_EARLIEST}))
		go func() {
			for batch, err := call.Recv(); ctx.Err() == nil; batch, err = call.Recv() {
				received(len(must(batch, err).Records))
			}
		}()
	}
}

func (c *stubsClient) join(ctx context.Context, stream string, number int, received func(int)) {
	call := must(c.dialBroker(stream, number).Consume(ctx))
	check(call.Send(&stubs.ConsumeRequest{Open: &stubs.ConsumeOpen{GroupId: rand.Text(), Streams: []string{stream}}}))
	go func() {
		for response, err := call.Recv(); ctx.Err() == nil; response, err = call.Recv() {
			received(len(must(response, err).Records))
			call.Send(&stubs.ConsumeRequest{Commit: response.Id}) // Recv reports its errors
		}
	}()
}

func (kafkaClient) producer(topic string, _ int) func([][]byte, []byte) {
	own := connectKafka()
	return func(keys [][]byte, value []byte) {
		for _, key := range keys {
			headers := []kgo.RecordHeader{{Key: headerName, Value: headerValue}}
			own.Produce(background, &kgo.Record{Topic: topic, Key: key, Value: value, Headers: headers},
				func(_ *kgo.Record, err error) { check(err) })
		}
		check(own.Flush(background))
	}
}

func (kafkaClient) follow(ctx context.Context, topic string, received func(int)) {
	pollKafka(ctx, topic, received)
}

func (kafkaClient) join(ctx context.Context, topic string, _ int, received func(int)) {
	pollKafka(ctx, topic, received, kgo.ConsumerGroup(rand.Text()), kgo.AutoCommitInterval(100*time.Millisecond))
}

func pollKafka(ctx context.Context, topic string, received func(int), options ...kgo.Opt) {
	consumer := must(kgo.NewClient(append(options, kgo.SeedBrokers(*address), kgo.ConsumeTopics(topic))...))
	go func() {
		defer consumer.Close()
		for fetches := consumer.PollFetches(ctx); ctx.Err() == nil; fetches = consumer.PollFetches(ctx) {
			check(fetches.Err())
			// franz-go has decoded the records, as the stubs have.
			received(fetches.NumRecords())
		}
	}()
}

func measureEvents() {
	c := connect().(eventClient)
	createStreams(c)
	stream := streamName(0)
	value := make([]byte, *size)
	rand.Read(value)
	each := max(1, *messages / *clients)
	total := each * *clients
	keys := make([][]byte, total)
	for i := range keys {
		keys[i] = fmt.Appendf(nil, "user-%06d", i%eventKeys)
	}
	producers := make([]func([][]byte, []byte), *clients)
	for number := range producers {
		producers[number] = c.producer(stream, number)
	}
	var unread sync.WaitGroup
	reading, stopReading := context.WithCancel(background)
	received := func(count int) { unread.Add(-count) }
	if *groups == 0 {
		c.follow(reading, stream, received)
	}
	for number := range *groups {
		c.join(reading, stream, number, received)
	}
	turn := func() float64 {
		defer time.AfterFunc(turnTimeout, func() { log.Fatal("not all events were acked and read") }).Stop()
		var unacked sync.WaitGroup
		unread.Add(total * max(1, *groups))
		start := time.Now()
		for number, publish := range producers {
			unacked.Go(func() { publish(keys[number*each:][:each], value) })
		}
		unacked.Wait()
		unread.Wait()
		return float64(total) / time.Since(start).Seconds()
	}
	turn() // opens the connections
	fmt.Println("ready")
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		fmt.Println(turn())
	}
	stopReading()
	if *cleanUp {
		c.delete(stream)
	}
}
