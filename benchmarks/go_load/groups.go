// The readers of group_reading.py. They share one stream, which the first of them creates and fills.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	stubs "liftbridge.invalid/sdk/pb"
)

const eventStream = "events"

var maxUncommitted = flag.Uint("max-uncommitted", 0, "of the mode consume; 0 is the server's default")

func publishEvents(c stubs.APIClient) {
	value := make([]byte, *size)
	rand.Read(value)
	headers := map[string][]byte{"region": []byte("eu")}
	call := must(c.PublishBatches(background))
	for sent := 0; sent < *messages; {
		batch := make([]*stubs.BatchMessage, min(5000, *messages-sent))
		for i := range batch {
			batch[i] = &stubs.BatchMessage{Key: fmt.Appendf(nil, "user-%d", sent%10_000), Value: value, Headers: headers}
			sent++
		}
		check(call.Send(&stubs.PublishBatchRequest{Stream: eventStream, AckPolicy: stubs.AckPolicy_ALL,
			Partition: int32(stubs.PublishRequest_PARTITION_BY_KEY), Messages: batch}))
		if response := must(call.Recv()); response.Error != nil || len(response.Refusals) > 0 {
			log.Fatal("messages were refused: ", response.Error, response.Refusals)
		}
	}
	check(call.CloseSend())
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

// followLeaders subscribes to each partition, and reports how many messages arrive until ctx ends.
func followLeaders(ctx context.Context, leaders map[int32]stubs.APIClient, stream string, received func(int)) {
	for partition, leader := range leaders {
		call := must(leader.SubscribeBatches(ctx,
			&stubs.SubscribeRequest{Stream: stream, Partition: partition, StartPosition: stubs.StartPosition_EARLIEST}))
		go func() {
			for batch, err := call.Recv(); ctx.Err() == nil; batch, err = call.Recv() {
				received(len(must(batch, err).Records))
			}
		}()
	}
}

func readFromLeaders(leaders map[int32]stubs.APIClient) time.Duration {
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	var unread sync.WaitGroup
	unread.Add(*messages)
	start := time.Now()
	followLeaders(ctx, leaders, eventStream, func(count int) { unread.Add(-count) })
	unread.Wait()
	return time.Since(start)
}

// readAsMember returns the time from the join of a new group to its last record.
func readAsMember(c stubs.APIClient) time.Duration {
	start := time.Now()
	call := must(c.Consume(background))
	check(call.Send(&stubs.ConsumeRequest{Open: &stubs.ConsumeOpen{
		GroupId: rand.Text(), Streams: []string{eventStream}, MaxUncommitted: uint32(*maxUncommitted)}}))
	for unread := *messages; unread > 0; {
		response := must(call.Recv())
		unread -= len(response.Records)
		check(call.Send(&stubs.ConsumeRequest{Commit: response.Id}))
	}
	elapsed := time.Since(start)
	check(call.CloseSend())
	for response, err := call.Recv(); err != io.EOF; response, err = call.Recv() {
		if len(must(response, err).Records) > 0 {
			log.Fatal("the member got more records than the stream has")
		}
	}
	return elapsed
}

func measureReader() {
	c := dialStubs(*address)
	_, err := c.CreateStream(background, &stubs.CreateStreamRequest{
		Name: eventStream, Subject: eventStream, Partitions: 12, ReplicationFactor: int32(*replicas)})
	if status.Code(err) != codes.AlreadyExists {
		check(err)
		publishEvents(c)
	}
	read := func() time.Duration { return readAsMember(c) }
	if *mode == "subscribe" {
		leaders := dialLeaders(c, eventStream)
		read = func() time.Duration { return readFromLeaders(leaders) }
	}
	fmt.Println("ready")
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		fmt.Println(float64(*messages) / read().Seconds())
	}
}
