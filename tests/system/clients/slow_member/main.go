// A member of the group "slow" that needs 80 ms per record, for test_examples.py. Its argument is the address.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	lb "orders/liftbridge"
)

func handle(batch *lb.ConsumeResponse) error {
	for _, record := range batch.Records {
		began := time.Now().UnixMilli()
		time.Sleep(80 * time.Millisecond)
		fmt.Printf("handled %d,%d,%d,%d\n", began, time.Now().UnixMilli(), batch.Partition, record.Offset)
	}
	return nil
}

func main() {
	log.SetFlags(0)
	conn, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	member := lb.Member{Group: "slow", Streams: []string{"slow"}, Handle: handle}
	log.Fatal(lb.Consume(context.Background(), lb.NewAPIClient(conn), member))
}
