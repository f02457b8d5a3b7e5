// Publishes each line of standard input, "CUSTOMER REGION ITEM", as an order. Meanwhile it reads the orders of the
// region "eu" with a cursor, and ships all orders as a worker of a queue. It runs until it is interrupted.
//
//	go generate && go run . ADDRESS STREAM
package main

//go:generate sh generate.sh

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"orders/api"
	"orders/queue"
)

const partitions = 3

// The reasons of errors that pass. An error without a reason comes from the network or from a proxy.
var temporary = []string{"", "UNAVAILABLE", "DEADLINE_EXCEEDED", "ABORTED",
	"NOT_LEADER", "NO_CONTROLLER", "PUBLISH_AGAIN", "OUTCOME_UNKNOWN", "NATS_UNAVAILABLE"}

// retry calls attempt until it succeeds. The attempt passes the option to its calls, which collects their trailers.
func retry(attempt func(context.Context, grpc.CallOption) error) {
	for delay := 100 * time.Millisecond; ; delay = min(2*delay, 2*time.Second) {
		var trailer metadata.MD
		ctx, cancel := context.WithCancel(context.Background())
		err := attempt(ctx, grpc.Trailer(&trailer))
		cancel()
		if err == nil {
			return
		}
		if reason := strings.Join(trailer.Get("liftbridge-reason"), ""); !slices.Contains(temporary, reason) {
			log.Fatalf("%s: %v", reason, err)
		}
		log.Printf("retrying: %v", err)
		time.Sleep(delay)
	}
}

// withDeadline gives every unary call a deadline. Without one, Publish does not wait for the ack.
func withDeadline(ctx context.Context, method string, request, response any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	return invoke(ctx, method, request, response, conn, options...)
}

func publish(client api.APIClient, stream, customer, region, item string) {
	request := &api.PublishRequest{
		Stream: stream, Key: []byte(customer), Value: []byte(item),
		Partition: int32(api.PublishRequest_PARTITION_BY_KEY), AckPolicy: api.AckPolicy_ALL, ExpectedOffset: -1,
		// All attempts have the same id, so the order is stored once.
		Headers: map[string][]byte{"region": []byte(region), "Nats-Msg-Id": []byte(rand.Text())},
	}
	retry(func(ctx context.Context, trailer grpc.CallOption) error {
		response, err := client.Publish(ctx, request, trailer)
		if err == nil {
			fmt.Printf("published %s to partition %d\n", item, response.Partition)
		}
		return err
	})
}

func read(client api.APIClient, stream string, partition int32) {
	retry(func(ctx context.Context, trailer grpc.CallOption) error {
		cursor, err := client.FetchCursor(ctx,
			&api.FetchCursorRequest{Stream: stream, Partition: partition, CursorId: "eu"}, trailer)
		if err != nil {
			return err
		}
		messages, err := client.Subscribe(ctx, &api.SubscribeRequest{
			Stream: stream, Partition: partition, Headers: map[string][]byte{"region": []byte("eu")},
			StartPosition: api.StartPosition_OFFSET, StartOffset: cursor.Offset + 1, // a new cursor is -1
		}, trailer)
		if err == nil {
			_, err = messages.Recv() // an empty message confirms the subscription
		}
		for err == nil {
			var message *api.Message
			if message, err = messages.Recv(); err == nil {
				fmt.Printf("read %s\n", message.Value)
				_, err = client.SetCursor(ctx, &api.SetCursorRequest{
					Stream: stream, Partition: partition, CursorId: "eu", Offset: message.Offset}, trailer)
			}
		}
		return err
	})
}

func work(client queue.QueueClient, stream string, partition int32, worker string) {
	retry(func(ctx context.Context, trailer grpc.CallOption) error {
		call, err := client.Work(ctx, trailer)
		if err != nil {
			return err
		}
		var mutex sync.Mutex
		var sequence uint64
		send := func(request *queue.WorkRequest) {
			mutex.Lock()
			defer mutex.Unlock()
			sequence++
			request.Sequence = sequence
			_ = call.Send(request) // Recv reports why a call has ended
		}
		send(&queue.WorkRequest{
			Open:        &queue.Open{Stream: stream, Partition: partition, Group: "shipping", Worker: worker},
			CreditGiven: &queue.WorkRequest_Credit{Credit: 1},
		})
		go func() { // keeps the lease
			for time.Sleep(time.Second); ctx.Err() == nil; time.Sleep(time.Second) {
				send(&queue.WorkRequest{Extend: true})
			}
		}()
		for {
			response, err := call.Recv()
			if err != nil {
				return err
			}
			for _, job := range response.Jobs {
				send(&queue.WorkRequest{Start: []int64{job.Offset}})
				fmt.Printf("shipped %s\n", job.Value)
				send(&queue.WorkRequest{Done: []int64{job.Offset}})
			}
		}
	})
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: orders ADDRESS STREAM")
	}
	conn, err := grpc.NewClient(os.Args[1],
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUnaryInterceptor(withDeadline))
	if err != nil {
		log.Fatal(err)
	}
	client, stream, worker := api.NewAPIClient(conn), os.Args[2], rand.Text()
	retry(func(ctx context.Context, trailer grpc.CallOption) error {
		_, err := client.CreateStream(ctx, &api.CreateStreamRequest{
			Name: stream, Subject: stream, Partitions: partitions, ReplicationFactor: -1}, trailer)
		if status.Code(err) == codes.AlreadyExists {
			return nil
		}
		return err
	})
	for partition := range int32(partitions) {
		go read(client, stream, partition)
		go work(queue.NewQueueClient(conn), stream, partition, worker)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if words := strings.SplitN(lines.Text(), " ", 3); len(words) == 3 {
			publish(client, stream, words[0], words[1], words[2])
		} else {
			log.Print("write CUSTOMER REGION ITEM")
		}
	}
	select {}
}
