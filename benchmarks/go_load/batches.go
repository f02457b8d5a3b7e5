// The clients that send many messages in a request: generated gRPC stubs for Liftbridge, and franz-go for Kafka.
//
// Both talk to the leader, allocate an object for each message, and have at most -window messages in flight.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"go_load/fatal"
	stubs "liftbridge.invalid/sdk/pb"
)

var (
	batchBytes = flag.Int("batch-bytes", 512<<10, "bytes of the values in a request of the stubs")
	subscriber = flag.String("subscriber", "", "NATS server at which to subscribe to the subjects of the stubs' streams")
	fetchBytes = flag.Int("fetch-bytes", 1<<20, "bytes that franz-go fetches with a request")
	flush      = flag.Bool("flush", false, "whether Kafka syncs each write to the topics")
	linger     = flag.Bool("linger", false, "whether franz-go waits for more messages, as it does by default")
)

type stubsClient struct{ stubs.APIClient }

// With gRPC's default buffers of 32 KiB, each batch would take many system calls.
func dialStubs(address string) stubs.APIClient {
	return stubs.NewAPIClient(fatal.Must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithWriteBufferSize(512<<10), grpc.WithReadBufferSize(512<<10),
		grpc.WithStaticStreamWindowSize(4<<20), grpc.WithStaticConnWindowSize(4<<20))))
}

// subscribeOnNATS receives and discards the copies of a stream's messages. If NATS disconnects the subscriber, the
// program fails, because the servers would then stop sending copies.
func subscribeOnNATS(subject string) {
	disconnected := nats.DisconnectErrHandler(func(_ *nats.Conn, err error) { log.Fatal("NATS has disconnected the subscriber: ", err) })
	connection := fatal.Must(nats.Connect(*subscriber, disconnected))
	for _, pattern := range []string{subject, subject + ".*"} {
		fatal.Check(fatal.Must(connection.Subscribe(pattern, func(*nats.Msg) { copiesDue.Add(-1) })).SetPendingLimits(-1, -1))
	}
	fatal.Check(connection.Flush())
}

var copiesDue atomic.Int64

// awaitCopies returns count when the subscriber, if there is one, has the copies of so many more messages. They follow
// the acks, and a turn that did not wait for them would leave most of the work undone.
func awaitCopies(count int) int {
	if *subscriber != "" {
		deadline := time.Now().Add(turnTimeout)
		for copiesDue.Add(int64(count)); copiesDue.Load() > 0; time.Sleep(time.Millisecond) {
			if time.Now().After(deadline) {
				log.Fatal("the NATS subscriber has not received all copies")
			}
		}
	}
	return count
}

func (c *stubsClient) create(stream string) {
	if *subscriber != "" {
		subscribeOnNATS(stream)
	}
	request := &stubs.CreateStreamRequest{Name: stream, Subject: stream, ReplicationFactor: int32(*replicas), Partitions: int32(*partitions)}
	fatal.Must(c.CreateStream(background, request))
	metadata := fatal.Must(c.FetchMetadata(background, &stubs.FetchMetadataRequest{Streams: []string{stream}}))
	for _, broker := range metadata.Brokers {
		if broker.Id == metadata.StreamMetadata[0].Partitions[0].Leader {
			c.APIClient = dialStubs(fmt.Sprintf("%s:%d", broker.Host, broker.Port))
		}
	}
}

func (c *stubsClient) delete(stream string) {
	fatal.Must(c.DeleteStream(background, &stubs.DeleteStreamRequest{Name: stream}))
}

func (c *stubsClient) publishAll(stream string, value []byte, count int) int {
	return publishBatches(c, stream, 0, count, func(int) *stubs.BatchMessage { return &stubs.BatchMessage{Value: value} })
}

// publishBatches sends message(0), message(1) and so on, and returns their number when all are acked.
func publishBatches(c stubs.APIClient, stream string, partition int32, count int, message func(int) *stubs.BatchMessage) (sent int) {
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	call := fatal.Must(c.PublishBatches(ctx))
	batchSize := max(1, min(*batchBytes / *size, *window/4, 10_000))
	for acked := 0; ; {
		next := batchSize
		if !hasTimeLeft.Load() {
			next = min(batchSize, count-sent)
		}
		if next <= 0 && acked == sent {
			return sent
		}
		if next > 0 && sent-acked+batchSize <= *window {
			batch := make([]*stubs.BatchMessage, next)
			for i := range batch {
				batch[i] = message(sent + i)
			}
			fatal.Check(call.Send(&stubs.PublishBatchRequest{Stream: stream, Partition: partition, AckPolicy: stubs.AckPolicy_ALL, Messages: batch}))
			sent += len(batch)
			continue
		}
		response := fatal.Must(call.Recv())
		if response.Error != nil || len(response.Refusals) > 0 {
			log.Fatal("messages were refused: ", response.Error, response.Refusals)
		}
		acked += len(response.Offsets)
	}
}

func (c *stubsClient) replay(stream string, count int) {
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	call := fatal.Must(c.SubscribeBatches(ctx, &stubs.SubscribeRequest{Stream: stream, StartPosition: stubs.StartPosition_EARLIEST}))
	for count > 0 {
		count -= len(fatal.Must(call.Recv()).Records)
	}
}

type kafkaClient struct{ *kgo.Client }

// By default, franz-go waits five seconds before it asks again for a new topic that a server did not know yet.
var promptMetadata = kgo.MetadataMinAge(100 * time.Millisecond)

func connectKafka() kafkaClient {
	options := []kgo.Opt{kgo.SeedBrokers(*address), kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.MaxBufferedRecords(*window),
		promptMetadata, kgo.UnknownTopicRetries(-1)}
	if !*linger {
		options = append(options, kgo.ProducerLinger(0))
	}
	return kafkaClient{fatal.Must(kgo.NewClient(options...))}
}

// In a cluster that has just started, a server may listen before the others have registered.
func (c kafkaClient) create(topic string) {
	config := map[string]*string{}
	if *flush {
		config["flush.messages"] = kadm.StringPtr("1")
	}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
		_, err := kadm.NewClient(c.Client).CreateTopic(background, int32(*partitions), int16(*replicas), config, topic)
		if !errors.Is(err, kerr.InvalidReplicationFactor) || time.Now().After(deadline) {
			fatal.Check(err)
			return
		}
	}
}

func (c kafkaClient) delete(topic string) {
	fatal.Must(kadm.NewClient(c.Client).DeleteTopic(background, topic))
}

func (c kafkaClient) publishAll(topic string, value []byte, count int) (sent int) {
	for ; goesOn(sent, count); sent++ {
		c.Produce(background, &kgo.Record{Topic: topic, Value: value}, func(_ *kgo.Record, err error) { fatal.Check(err) })
	}
	fatal.Check(c.Flush(background))
	return sent
}

func (c kafkaClient) replay(topic string, count int) {
	start := map[string]map[int32]kgo.Offset{topic: {0: kgo.NewOffset().At(0)}}
	consumer := fatal.Must(kgo.NewClient(kgo.SeedBrokers(*address), promptMetadata, kgo.ConsumePartitions(start), kgo.FetchMaxPartitionBytes(int32(*fetchBytes))))
	for count > 0 {
		fetches := consumer.PollFetches(background)
		fatal.Check(fetches.Err())
		count -= fetches.NumRecords()
	}
	go consumer.Close() // it may wait for the server, which is not part of the replay
}
