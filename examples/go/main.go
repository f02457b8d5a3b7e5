// Publishes each line of standard input, "CUSTOMER REGION ITEM", as an order. Meanwhile it reads the orders of the
// region "eu", bills all orders as a member of a group, and ships them as a worker of a queue, until it is interrupted.
//
//	go run . ADDRESS[,ADDRESS...] STREAM
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"

	liftbridge "liftbridge.invalid/sdk"
)

const partitions = 3

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func publish(producer *liftbridge.Producer) {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.SplitN(lines.Text(), " ", 3)
		if len(words) < 3 {
			log.Print("write CUSTOMER REGION ITEM")
			continue
		}
		order := liftbridge.Message{Key: []byte(words[0]), Value: []byte(words[2]),
			Headers: liftbridge.Headers{{Key: "region", Value: []byte(words[1])}}}
		check(producer.Produce(context.Background(), order, func(ack liftbridge.Ack, err error) {
			check(err)
			fmt.Printf("published %s to partition %d\n", order.Value, ack.Partition)
		}))
	}
}

func printAs(verb string) func(liftbridge.Batch) error {
	return func(batch liftbridge.Batch) error {
		for _, order := range batch.Records {
			fmt.Printf("%s %s\n", verb, order.Value)
		}
		return nil
	}
}

func ship(order liftbridge.Job) error {
	_, err := fmt.Printf("shipped %s\n", order.Value)
	return err
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: orders ADDRESS STREAM")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	client, err := liftbridge.NewClient(liftbridge.Config{Addresses: os.Args[1:2]})
	check(err)
	defer client.Close()
	stream := os.Args[2]
	check(client.CreateStream(ctx, liftbridge.StreamConfig{Name: stream, Partitions: partitions, ExistOK: true}))
	producer, err := client.NewProducer(liftbridge.ProducerConfig{Stream: stream})
	check(err)
	go publish(producer)

	var readers sync.WaitGroup
	for partition := range int32(partitions) {
		eu := liftbridge.Subscription{Stream: stream, Partition: partition, Headers: map[string][]byte{"region": []byte("eu")}}
		readers.Go(func() { check(client.Subscribe(ctx, eu, printAs("read"))) })
	}
	billing := liftbridge.Member{Group: stream + "-billing", Streams: []string{stream}}
	readers.Go(func() { check(client.Consume(ctx, billing, printAs("billed"))) })
	readers.Go(func() { check(client.Work(ctx, liftbridge.Worker{Stream: stream, Group: "shipping"}, ship)) })
	readers.Wait()
	stop() // a second interrupt ends the program without waiting for the results
	check(producer.Close(context.Background()))
}
