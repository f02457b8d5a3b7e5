// Creates a stream, publishes 100,000 messages in batches, and reads them back in batches. It does not retry.
//
//	go generate && go run ./bulk ADDRESS STREAM
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	lb "orders/liftbridge"
)

const batches, batchSize = 100, 1000

func publish(ctx context.Context, client lb.APIClient, stream string) {
	call := must(client.PublishBatches(ctx))
	go func() { // send without waiting for the responses
		defer call.CloseSend()
		for batch := range batches {
			request := &lb.PublishBatchRequest{Stream: stream, AckPolicy: lb.AckPolicy_ALL, CorrelationId: fmt.Sprint(batch)}
			for i := range batchSize {
				request.Messages = append(request.Messages, &lb.BatchMessage{Value: fmt.Appendf(nil, "item-%d", batch*batchSize+i)})
			}
			if call.Send(request) != nil {
				return // Recv reports the cause
			}
		}
	}()
	for range batches {
		if response := must(call.Recv()); response.Error != nil || len(response.Refusals) > 0 {
			log.Fatalf("batch %s has failed: %v %v", response.CorrelationId, response.Error, response.Refusals)
		}
	}
}

func read(ctx context.Context, client lb.APIClient, stream string) {
	call := must(client.SubscribeBatches(ctx, &lb.SubscribeRequest{Stream: stream, StartPosition: lb.StartPosition_EARLIEST}))
	for count := 0; count < batches*batchSize; {
		for _, record := range must(call.Recv()).Records {
			if count++; count%25_000 == 0 {
				fmt.Printf("read %s at offset %d\n", record.Value, record.Offset)
			}
		}
	}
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
	conn := must(grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials())))
	ctx, client, stream := context.Background(), lb.NewAPIClient(conn), os.Args[2]
	must(client.CreateStream(ctx, &lb.CreateStreamRequest{Name: stream, Subject: stream, ReplicationFactor: -1}))
	publish(ctx, client, stream)
	read(ctx, client, stream)
}
