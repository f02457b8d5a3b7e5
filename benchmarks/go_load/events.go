// The mode "events": -clients producers send messages with a key and a header to -partitions partitions, while one
// reader follows all of them. A turn ends when every message is acked and read.
//
// The stubs' producers are spread over the servers, which choose the partitions by key. franz-go chooses them itself.
// Each producer has at most -window messages in flight, and both readers read from the leaders.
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

	"go_load/stubs"
)

const (
	eventKeys   = 100_000
	headerName  = "region"
	turnTimeout = 5 * time.Minute
)

var (
	partitions  = flag.Int("partitions", 1, "of each stream of the stubs and of franz-go")
	headerValue = []byte("eu-west")
)

type eventClient interface {
	client
	// producer returns a function that publishes a message for each key, and returns when all are acked.
	producer(stream string, number int) func(keys [][]byte, value []byte)
	// follow starts a reader of all partitions, which reports how many messages arrive until ctx ends.
	follow(ctx context.Context, stream string, received func(int))
}

func (c *stubsClient) producer(stream string, number int) func([][]byte, []byte) {
	brokers := must(c.FetchMetadata(background, &stubs.FetchMetadataRequest{Streams: []string{stream}})).Brokers
	broker := brokers[number%len(brokers)]
	server := dialStubs(fmt.Sprintf("%s:%d", broker.Host, broker.Port))
	return func(keys [][]byte, value []byte) {
		publishBatches(server, stream, int32(stubs.PublishRequest_PARTITION_BY_KEY), len(keys), func(i int) *stubs.BatchMessage {
			return &stubs.BatchMessage{Key: keys[i], Value: value, Headers: map[string][]byte{headerName: headerValue}}
		})
	}
}

func (c *stubsClient) follow(ctx context.Context, stream string, received func(int)) {
	followLeaders(ctx, dialLeaders(c, stream), stream, received)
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
	consumer := must(kgo.NewClient(kgo.SeedBrokers(*address), kgo.ConsumeTopics(topic)))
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
	c.follow(reading, stream, func(count int) { unread.Add(-count) })
	turn := func() float64 {
		defer time.AfterFunc(turnTimeout, func() { log.Fatal("not all events were acked and read") }).Stop()
		var unacked sync.WaitGroup
		unread.Add(total)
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
