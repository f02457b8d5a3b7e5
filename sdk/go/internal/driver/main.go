// The driver of tests/system/sdk, which uses only the public API of the library.
//
//	driver produce|subscribe|consume|work key=value ...
package main

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	liftbridge "liftbridge.invalid/sdk"
)

var (
	arguments  = map[string]string{}
	errHandler = errors.New("the handler has failed")
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func number(name string) int { return must(strconv.Atoi(cmp.Or(arguments[name], "0"))) }

func milliseconds(name string) time.Duration { return time.Duration(number(name)) * time.Millisecond }

func word(value []byte) string {
	first, _, _ := bytes.Cut(value, []byte(" "))
	return string(first)
}

func is(name string, value []byte) bool {
	return arguments[name] != "" && arguments[name] == word(value)
}

func describe(err error) string {
	var failure *liftbridge.Error
	if errors.As(err, &failure) {
		return fmt.Sprint(string(failure.Reason), " ", failure.Class)
	}
	return "HANDLER permanent"
}

func connect() *liftbridge.Client {
	config := liftbridge.Config{Addresses: strings.Split(arguments["servers"], ",")}
	if file := arguments["ca"]; file != "" {
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		config.TLS.RootCAs.AppendCertsFromPEM(must(os.ReadFile(file)))
	}
	if file := arguments["cert"]; file != "" {
		config.TLS.Certificates = []tls.Certificate{must(tls.LoadX509KeyPair(file, arguments["key"]))}
	}
	if file := arguments["tokenfile"]; file != "" {
		config.Token = func(context.Context) (string, error) {
			token, err := os.ReadFile(file)
			return strings.TrimSpace(string(token)), err
		}
	}
	return must(liftbridge.NewClient(config))
}

func produce(client *liftbridge.Client) error {
	ctx := context.Background()
	producer := must(client.NewProducer(liftbridge.ProducerConfig{Stream: arguments["stream"], Compress: number("compression") != 0,
		MaxBufferedBytes: number("buffer"), DeliveryTimeout: milliseconds("timeout_ms")}))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		message := liftbridge.Message{Key: []byte(words[0]), Value: []byte(words[1]),
			Headers: liftbridge.Headers{{Key: "value", Value: []byte(words[1])}}}
		if len(words) > 2 {
			message.Value = []byte(words[1] + " " + strings.Repeat("x", must(strconv.Atoi(words[2]))))
		}
		err := producer.Produce(ctx, message, func(ack liftbridge.Ack, err error) {
			if err != nil {
				log.Print(err)
				fmt.Println("failed", words[1], describe(err))
			} else {
				fmt.Println("acked", words[1], ack.Partition, ack.Offset)
			}
		})
		if err != nil {
			return err
		}
	}
	return producer.Close(ctx)
}

func show(batch liftbridge.Batch) error {
	for _, record := range batch.Records {
		time.Sleep(milliseconds("delay_ms"))
		if is("fail", record.Value) {
			return errHandler
		}
		fmt.Println("got", batch.Partition, record.Offset, string(record.Key), word(record.Value),
			cmp.Or(string(record.Headers.Get("value")), "-"))
	}
	return nil
}

func subscribe(ctx context.Context, client *liftbridge.Client) error {
	subscription := liftbridge.Subscription{Stream: arguments["stream"]}
	if arguments["partition"] != "all" {
		subscription.Partition = int32(number("partition"))
	}
	switch arguments["start"] {
	case "", "earliest":
	case "new":
		subscription.Start = liftbridge.NewOnly()
	default:
		subscription.Start = liftbridge.AtOffset(int64(number("start")))
	}
	return client.Subscribe(ctx, subscription, show)
}

func consume(ctx context.Context, client *liftbridge.Client) error {
	member := liftbridge.Member{Group: arguments["group"], Streams: []string{arguments["stream"]}, ID: arguments["id"]}
	if arguments["from"] != "" {
		member.StartAt = func(string, int32) (int64, error) { return int64(number("from")), nil }
	}
	return client.Consume(ctx, member, show)
}

func work(ctx context.Context, client *liftbridge.Client) error {
	var failed atomic.Bool
	worker := liftbridge.Worker{Stream: arguments["stream"], Group: arguments["group"], Concurrency: number("concurrency")}
	return client.Work(ctx, worker, func(job liftbridge.Job) (err error) {
		time.Sleep(milliseconds("delay_ms"))
		if is("reject", job.Value) {
			err = liftbridge.ErrReject
		} else if is("fail", job.Value) && !failed.Swap(true) {
			err = errHandler
		}
		if err != nil {
			fmt.Println("raised", word(job.Value))
		} else {
			fmt.Println("did", job.Partition, job.Offset, word(job.Value))
		}
		return err
	})
}

func main() {
	for _, argument := range os.Args[2:] {
		name, value, _ := strings.Cut(argument, "=")
		arguments[name] = value
	}
	client := connect()
	readers := map[string]func(context.Context, *liftbridge.Client) error{"subscribe": subscribe, "consume": consume, "work": work}
	var err error
	if read := readers[os.Args[1]]; read != nil {
		ctx, stop := context.WithCancel(context.Background())
		go func() { must(io.Copy(io.Discard, os.Stdin)); stop() }()
		err = read(ctx, client)
	} else {
		err = produce(client)
	}
	if err = errors.Join(err, client.Close()); err != nil {
		log.Print(err)
		fmt.Println("error", describe(err))
		os.Exit(1)
	}
	fmt.Println("closed")
}
