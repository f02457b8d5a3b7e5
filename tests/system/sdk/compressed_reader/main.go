// Asks for responses in zstd, and prints the size of a stream's first value. Its arguments are ADDRESS STREAM.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	liftbridge "liftbridge.invalid/sdk"
)

func main() {
	client, err := liftbridge.NewClient(liftbridge.Config{Addresses: os.Args[1:2]})
	if err != nil {
		log.Fatal(err)
	}
	subscription := liftbridge.Subscription{Stream: os.Args[2], Compress: true}
	log.Fatal(client.Subscribe(context.Background(), subscription, func(batch liftbridge.Batch) error {
		fmt.Println(len(batch.Records[0].Value))
		os.Exit(0)
		return nil
	}))
}
