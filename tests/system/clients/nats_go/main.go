// Publishes to a stream with both APIs of nats.go, as programs for JetStream do. Prints each answer: the stream, the
// sequence and whether the message was known, or the error.
//
// Arguments: the URL of NATS, and the name of the stream, which is empty and records the subject of that name.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func main() {
	name := os.Args[2]
	connection, err := nats.Connect(os.Args[1], nats.Timeout(30*time.Second))
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()
	older, err := connection.JetStream(nats.MaxWait(30 * time.Second))
	if err != nil {
		log.Fatal(err)
	}
	newer, err := jetstream.New(connection)
	if err != nil {
		log.Fatal(err)
	}
	publishOlder(older, name)
	publishNewer(newer, name)
	publishAsync(newer, name)
}

func publishOlder(stream nats.JetStreamContext, name string) {
	publish := func(options ...nats.PubOpt) {
		ack, err := stream.Publish(name, []byte("x"), options...)
		if err != nil {
			tell(err)
			return
		}
		fmt.Println(ack.Stream, ack.Sequence, ack.Duplicate)
	}
	publish(nats.ExpectLastSequence(0))
	publish(nats.MsgId("1"))
	publish(nats.MsgId("1"))
	publish(nats.MsgId("2"), nats.ExpectStream(name), nats.ExpectLastSequence(2), nats.ExpectLastMsgId("1"))
	publish(nats.ExpectStream("other"))
	publish(nats.ExpectLastSequence(1))
	publish(nats.ExpectLastMsgId("1"))

	message := nats.NewMsg(name)
	message.Header.Set(nats.MsgIdHdr, "ü \"3\"")
	for range 2 {
		ack, err := stream.PublishMsg(message)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(ack.Stream, ack.Sequence, ack.Duplicate)
	}
	publish(nats.ExpectLastMsgId("1"))
}

func publishNewer(stream jetstream.JetStream, name string) {
	context, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	publish := func(options ...jetstream.PublishOpt) {
		ack, err := stream.Publish(context, name, []byte("y"), options...)
		if err != nil {
			tell(err)
			return
		}
		fmt.Println(ack.Stream, ack.Sequence, ack.Duplicate)
	}
	publish()
	publish(jetstream.WithExpectLastMsgID("1"))
	publish(jetstream.WithMsgID("2"))
	publish(jetstream.WithMsgID("4"), jetstream.WithExpectLastSequence(5))
	publish(jetstream.WithExpectLastSequence(5))
	publish(jetstream.WithExpectStream("other"))
}

func publishAsync(stream jetstream.JetStream, name string) {
	var futures []jetstream.PubAckFuture
	for number := range 100 {
		future, err := stream.PublishAsync(name, []byte("z"), jetstream.WithMsgID(fmt.Sprint("async ", number/2)))
		if err != nil {
			log.Fatal(err)
		}
		futures = append(futures, future)
	}
	for _, future := range futures {
		select {
		case ack := <-future.Ok():
			fmt.Println(ack.Stream, ack.Sequence, ack.Duplicate)
		case err := <-future.Err():
			tell(err)
		}
	}
}

func tell(err error) {
	var older *nats.APIError
	var newer *jetstream.APIError
	switch {
	case errors.As(err, &older):
		fmt.Println(older.Code, older.ErrorCode, older.Description)
	case errors.As(err, &newer):
		fmt.Println(newer.Code, newer.ErrorCode, newer.Description)
	default:
		fmt.Println(err)
	}
}
