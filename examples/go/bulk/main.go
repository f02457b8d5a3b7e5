// Creates a stream, publishes the lines of standard input, "KEY VALUE", in batches, and reads them back in batches.
// Both directions are compressed with zstd.
//
//	go generate && seq -f 'ann %g' 100000 | go run ./bulk ADDRESS STREAM
package main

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
const batchSize = 1000

func readInput(batches chan<- []*lb.BatchMessage) {
	defer close(batches)
	var batch []*lb.BatchMessage
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		key, value, _ := strings.Cut(lines.Text(), " ")
		if batch = append(batch, &lb.BatchMessage{Key: []byte(key), Value: []byte(value)}); len(batch) == batchSize {
			batches <- batch
			batch = nil
		}
	}
	batches <- must(batch, lines.Err())
}

// publish returns the number of messages in each partition.
func publish(ctx context.Context, client lb.APIClient, stream string) (counts [partitions]int, err error) {
	batches := make(chan []*lb.BatchMessage)
	go readInput(batches)
	err = lb.Produce(ctx, client, stream, batches, func(batch []*lb.BatchMessage, response *lb.PublishBatchResponse) {
		if response.Error != nil {
			log.Fatalf("a batch was refused: %s", response.Error.Message)
		} else if len(response.Refusals) > 0 {
			log.Fatalf("messages were refused: %s", response.Refusals[0].Error.Message)
		}
		for _, partition := range response.Partitions {
			counts[partition]++
		}
		fmt.Printf("published %d messages\n", len(batch))
	})
	return counts, err
}

func read(ctx context.Context, client lb.APIClient, stream string, partition int32, count int) {
	request := &lb.SubscribeRequest{Stream: stream, Partition: partition, StartPosition: lb.StartPosition_EARLIEST}
	call := must(client.SubscribeBatches(ctx, request))
	received := 0
	for received < count {
		received += len(must(call.Recv()).Records)
	}
	fmt.Printf("read %d messages from partition %d\n", received, partition)
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: bulk ADDRESS STREAM")
	}
	compression := grpc.WithDefaultCallOptions(grpc.UseCompressor("zstd")) // the server then responds in zstd too
	conn := must(grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()), compression))
	ctx, client, stream := context.Background(), lb.NewAPIClient(conn), os.Args[2]
	request := &lb.CreateStreamRequest{Name: stream, Subject: stream, Partitions: partitions, ReplicationFactor: -1}
	request.MinIsr = &lb.NullableInt32{Value: 2}
	must(client.CreateStream(ctx, request))
	for partition, count := range must(publish(ctx, client, stream)) {
		read(ctx, client, stream, int32(partition), count)
	}
}
