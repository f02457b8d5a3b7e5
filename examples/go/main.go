// Publishes each line of standard input, "CUSTOMER REGION ITEM", as an order. Meanwhile it reads the orders of the
// region "eu" with a cursor, bills all orders as a member of a group, and ships them as a worker of a queue. Both
// number their steps in the customer's history with a conditional append. It runs until it is interrupted.
//
//	go generate && go run . ADDRESS STREAM
package main

//go:generate sh generate.sh

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	lb "orders/liftbridge"
)

const partitions = 3

func publish(ctx context.Context, client lb.APIClient, stream string) error {
	orders := make(chan []*lb.BatchMessage)
	go func() {
		defer close(orders)
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			if words := strings.SplitN(lines.Text(), " ", 3); len(words) == 3 {
				headers := map[string][]byte{"region": []byte(words[1])}
				orders <- []*lb.BatchMessage{{Key: []byte(words[0]), Value: []byte(words[2]), Headers: headers}}
			} else {
				log.Print("write CUSTOMER REGION ITEM")
			}
		}
	}()
	return lb.Produce(ctx, client, stream, orders, func(batch []*lb.BatchMessage, response *lb.PublishBatchResponse) {
		if response.Error != nil || len(response.Refusals) > 0 {
			log.Fatalf("%s was refused: %v", batch[0].Value, response)
		}
		fmt.Printf("published %s to partition %d\n", batch[0].Value, response.Partitions[0])
	})
}

func read(ctx context.Context, client lb.APIClient, stream string, partition int32) error {
	return lb.Retry(ctx, func(ctx context.Context, trailer grpc.CallOption) error {
		cursor, err := lb.Call(ctx, client.FetchCursor,
			&lb.FetchCursorRequest{Stream: stream, Partition: partition, CursorId: "eu"})
		check(err)
		messages, err := client.Subscribe(ctx, &lb.SubscribeRequest{
			Stream: stream, Partition: partition, Headers: map[string][]byte{"region": []byte("eu")},
			StartPosition: lb.StartPosition_OFFSET, StartOffset: cursor.Offset + 1, // a new cursor is -1
		}, trailer)
		if err == nil {
			_, err = messages.Recv() // an empty message confirms the subscription
		}
		for err == nil {
			var message *lb.Message
			if message, err = messages.Recv(); err == nil {
				fmt.Printf("read %s\n", message.Value)
				_, err = lb.Call(ctx, client.SetCursor,
					&lb.SetCursorRequest{Stream: stream, Partition: partition, CursorId: "eu", Offset: message.Offset})
				check(err)
			}
		}
		return err
	})
}

// record appends a numbered step to a customer's history, provided that nobody has appended since it was read.
func record(ctx context.Context, client lb.APIClient, history string, customer []byte, id, step string) error {
	for {
		found, err := lb.Call(ctx, client.FetchKey, &lb.FetchKeyRequest{Stream: history, Key: customer, NewestOnly: true})
		if err != nil {
			return err
		}
		after, number := int64(-1), 0 // -1 means that the customer must have no history
		for _, newest := range found.Messages {
			after = newest.Offset
			fmt.Sscan(string(newest.Value), &number)
		}
		_, err = lb.Call(ctx, client.Append, &lb.AppendRequest{
			Stream: history, Key: customer, Condition: &lb.AppendRequest_After{After: after},
			Events: []*lb.Event{{ // with its id, a step that is retried or delivered again is stored once
				Value: fmt.Appendf(nil, "%d %s", number+1, step), Headers: map[string][]byte{"Nats-Msg-Id": []byte(id)}}},
		})
		if err == nil {
			fmt.Println(step)
		}
		if !lb.HasReason(err, "KEY_CONFLICT") {
			return err
		}
	}
}

func create(ctx context.Context, client lb.APIClient, request *lb.CreateStreamRequest) {
	request.Subject, request.Partitions, request.ReplicationFactor = request.Name, partitions, -1
	request.MinIsr = &lb.NullableInt32{Value: 2}
	if _, err := lb.Call(ctx, client.CreateStream, request); !lb.HasReason(err, "ALREADY_EXISTS") {
		check(err)
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: orders ADDRESS STREAM")
	}
	conn, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	ctx, client, stream := context.Background(), lb.NewAPIClient(conn), os.Args[2]
	create(ctx, client, &lb.CreateStreamRequest{Name: stream})
	history := stream + "-history"
	create(ctx, client, &lb.CreateStreamRequest{Name: history, Keyed: &lb.NullableBool{Value: true}})
	for partition := range int32(partitions) {
		go func() { check(read(ctx, client, stream, partition)) }()
	}
	bill := func(batch *lb.ConsumeResponse) error {
		for _, order := range batch.Records {
			id := fmt.Sprintf("billed %d/%d", batch.Partition, order.Offset)
			if err := record(ctx, client, history, order.Key, id, "billed "+string(order.Value)); err != nil {
				return err
			}
		}
		return nil
	}
	ship := func(order *lb.Job) error {
		id := fmt.Sprintf("shipped %d/%d", order.Partition, order.Offset)
		return record(ctx, client, history, order.Key, id, "shipped "+string(order.Value))
	}
	billing := lb.Member{Group: stream + "-billing", Streams: []string{stream}, Handle: bill}
	go func() { check(lb.Consume(ctx, client, billing)) }()
	go func() { check(lb.Work(ctx, conn, stream, "shipping", ship)) }()
	check(publish(ctx, client, stream))
	select {}
}
