// The mode "events": -clients producers send messages with a key and a header to -partitions partitions, while one
// reader follows all of them, or else one member of each of -groups groups. A turn ends when every message is acked and read.
//
// The stubs' producers are spread over the servers, which choose the partitions by key. franz-go chooses them itself.
// Each producer has at most -window messages in flight, and both readers read from the leaders. Members of the stubs are
// spread over the servers and commit each response; those of franz-go commit ten times a second.
// The library (sdk.go) spreads its calls in the same way, and also numbers its messages, as franz-go does.
package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"go_load/fatal"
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

// An eventProducer publishes messages with key(0), key(1) and so on, and returns their number when all are acked.
type eventProducer func(key func(int) []byte, value []byte, count int) int

type eventClient interface {
	client
	producer(stream string, number int) eventProducer
	// follow starts a reader of all partitions, which reports how many messages arrive until ctx ends.
	follow(ctx context.Context, stream string, received func(int))
	// join is like follow, with the only member of a new group.
	join(ctx context.Context, stream string, number int, received func(int))
}

// dialBroker connects to one of the servers, which are taken in rotation.
func (c *stubsClient) dialBroker(stream string, number int) stubs.APIClient {
	brokers := fatal.Must(c.FetchMetadata(background, &stubs.FetchMetadataRequest{Streams: []string{stream}})).Brokers
	broker := brokers[number%len(brokers)]
	return dialStubs(fmt.Sprintf("%s:%d", broker.Host, broker.Port))
}

func (c *stubsClient) producer(stream string, number int) eventProducer {
	server := c.dialBroker(stream, number)
	return func(key func(int) []byte, value []byte, count int) int {
		return publishBatches(server, stream, int32(stubs.PublishRequest_PARTITION_BY_KEY), count, func(i int) *stubs.BatchMessage {
			return &stubs.BatchMessage{Key: key(i), Value: value, Headers: map[string][]byte{headerName: headerValue}}
		})
	}
}

// dialLeaders returns a client for each partition, with one connection for each server.
func dialLeaders(c stubs.APIClient, stream string) map[int32]stubs.APIClient {
	metadata := fatal.Must(c.FetchMetadata(background, &stubs.FetchMetadataRequest{Streams: []string{stream}}))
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
		call := fatal.Must(leader.SubscribeBatches(ctx,
			&stubs.SubscribeRequest{Stream: stream, Partition: partition, StartPosition: stubs.StartPosition_EARLIEST}))
		go func() {
			for batch, err := call.Recv(); ctx.Err() == nil; batch, err = call.Recv() {
				received(len(fatal.Must(batch, err).Records))
			}
		}()
	}
}

func (c *stubsClient) join(ctx context.Context, stream string, number int, received func(int)) {
	call := fatal.Must(c.dialBroker(stream, number).Consume(ctx))
	fatal.Check(call.Send(&stubs.ConsumeRequest{Open: &stubs.ConsumeOpen{GroupId: rand.Text(), Streams: []string{stream}}}))
	go func() {
		for response, err := call.Recv(); ctx.Err() == nil; response, err = call.Recv() {
			received(len(fatal.Must(response, err).Records))
			call.Send(&stubs.ConsumeRequest{Commit: response.Id}) // Recv reports its errors
		}
	}()
}

func (kafkaClient) producer(topic string, _ int) eventProducer {
	own := connectKafka()
	return func(key func(int) []byte, value []byte, count int) (sent int) {
		for ; goesOn(sent, count); sent++ {
			headers := []kgo.RecordHeader{{Key: headerName, Value: headerValue}}
			own.Produce(background, &kgo.Record{Topic: topic, Key: key(sent), Value: value, Headers: headers},
				func(_ *kgo.Record, err error) { fatal.Check(err) })
		}
		fatal.Check(own.Flush(background))
		return sent
	}
}

func (kafkaClient) follow(ctx context.Context, topic string, received func(int)) {
	pollKafka(ctx, topic, received)
}

func (kafkaClient) join(ctx context.Context, topic string, _ int, received func(int)) {
	pollKafka(ctx, topic, received, kgo.ConsumerGroup(rand.Text()), kgo.AutoCommitInterval(100*time.Millisecond))
}

func pollKafka(ctx context.Context, topic string, received func(int), options ...kgo.Opt) {
	consumer := fatal.Must(kgo.NewClient(append(options, kgo.SeedBrokers(*address), promptMetadata, kgo.ConsumeTopics(topic))...))
	go func() {
		defer consumer.Close()
		for fetches := consumer.PollFetches(ctx); ctx.Err() == nil; fetches = consumer.PollFetches(ctx) {
			fatal.Check(fetches.Err())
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
	keys := make([][]byte, eventKeys)
	for i := range keys {
		keys[i] = fmt.Appendf(nil, "user-%06d", i)
	}
	producers := make([]eventProducer, *clients)
	for number := range producers {
		producers[number] = c.producer(stream, number)
	}
	var unread atomic.Int64
	reading, stopReading := context.WithCancel(background)
	received := func(count int) { unread.Add(-int64(count)) }
	if *groups == 0 {
		c.follow(reading, stream, received)
	}
	for number := range *groups {
		c.join(reading, stream, number, received)
	}
	turn := func() int {
		defer time.AfterFunc(turnTimeout, func() { log.Fatal("not all events were acked and read") }).Stop()
		sent := sumOfClients(func(number int) int {
			return producers[number](func(i int) []byte { return keys[(number*each+i)%eventKeys] }, value, each)
		})
		for unread.Add(int64(sent * max(1, *groups))); unread.Load() > 0; {
			time.Sleep(time.Millisecond)
		}
		if unread.Load() < 0 {
			log.Fatal("more events were read than published")
		}
		return awaitCopies(sent)
	}
	turn() // opens the connections
	fmt.Println("ready")
	answerWithTurns(turn)
	stopReading()
	if *cleanUp {
		c.delete(stream)
	}
}
