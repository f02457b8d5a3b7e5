// The driver of tests/system/sdk, which uses only the public API of the library.
//
//	driver MODE key=value ...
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
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	liftbridge "liftbridge.invalid/sdk"
	"liftbridge.invalid/sdk/liftbridgetest"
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

func flag(name string) bool { return number(name) != 0 }

func integer(text string) int64 { return must(strconv.ParseInt(text, 10, 64)) }

// eachLine passes the words of each line to a function until the input ends.
func eachLine(handle func(words []string)) {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if words := strings.Fields(lines.Text()); len(words) > 0 {
			handle(words)
		}
	}
}

func keyOf(word string) []byte {
	if word == "-" {
		return nil
	}
	return []byte(word)
}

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

type traceKey struct{}

func hooks() liftbridge.Hooks {
	outcome := map[bool]string{true: "ok", false: "error"}
	return liftbridge.Hooks{
		Published: func(e liftbridge.PublishEvent) { fmt.Println("hook published", e.Messages, outcome[e.Err == nil]) },
		Handled:   func(e liftbridge.HandleEvent) { fmt.Println("hook handled", e.Messages, outcome[e.Err == nil]) },
		Retried:   func(string, error) { fmt.Println("hook retry") },
		Inject: func(ctx context.Context) map[string]string {
			return map[string]string{"traceparent": fmt.Sprint("00-", ctx.Value(traceKey{}))}
		},
		Wrap: func(ctx context.Context, _ string, headers liftbridge.Headers, handle func(context.Context) error) error {
			fmt.Println("trace", cmp.Or(string(headers.Get("traceparent")), "-"))
			return handle(ctx)
		},
	}
}

func connect() *liftbridge.Client {
	config := liftbridge.Config{Addresses: strings.Fields(arguments["servers"])}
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
			return string(token), err
		}
	}
	if flag("hooks") {
		config.Hooks = hooks()
	}
	return must(liftbridge.NewClient(config))
}

func produce(ctx context.Context, client *liftbridge.Client) error {
	producer := must(client.NewProducer(liftbridge.ProducerConfig{Stream: arguments["stream"], Compress: flag("compression"),
		Spread: flag("spread"), MaxBufferedBytes: number("buffer"), DeliveryTimeout: milliseconds("timeout_ms")}))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		message := liftbridge.Message{Key: keyOf(words[0]), Value: []byte(words[1]),
			Headers: liftbridge.Headers{{Key: "value", Value: []byte(words[1])}}}
		if flag("job_delay_ms") {
			message.Headers = append(message.Headers, liftbridge.Delay(milliseconds("job_delay_ms")))
		}
		if len(words) > 2 {
			message.Value = []byte(words[1] + " " + strings.Repeat("x", must(strconv.Atoi(words[2]))))
		}
		err := producer.Produce(context.WithValue(ctx, traceKey{}, words[1]), message, func(ack liftbridge.Ack, err error) {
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
	return nil // closing the client flushes the producer
}

func show(batch liftbridge.Batch) error {
	for _, record := range batch.Records {
		time.Sleep(milliseconds("delay_ms"))
		if is("fail", record.Value) {
			return errHandler
		}
		if flag("streams") {
			fmt.Println("from", batch.Stream, batch.Partition, record.Offset, word(record.Value))
		} else {
			fmt.Println("got", batch.Partition, record.Offset, cmp.Or(string(record.Key), "-"), word(record.Value),
				cmp.Or(string(record.Headers.Get("value")), "-"))
		}
		if !flag("commit_each") {
			continue
		} else if err := batch.Commit(record); err != nil {
			log.Print(err)
			fmt.Println("uncommitted", batch.Partition, record.Offset)
		} else {
			fmt.Println("committed", batch.Partition, record.Offset)
		}
	}
	return nil
}

func start() liftbridge.Position {
	text, isTime := strings.CutPrefix(arguments["start"], "time:")
	switch {
	case isTime:
		return liftbridge.AtTime(time.Unix(0, integer(text)))
	case text == "" || text == "earliest":
		return liftbridge.Position{}
	case text == "new":
		return liftbridge.NewOnly()
	}
	return liftbridge.AtOffset(integer(text))
}

func stop() liftbridge.Stop {
	text, isTime := strings.CutPrefix(arguments["stop"], "time:")
	switch {
	case isTime:
		return liftbridge.StopAtTime(time.Unix(0, integer(text)))
	case text == "":
		return liftbridge.Stop{}
	case text == "latest":
		return liftbridge.StopAtLatest()
	}
	return liftbridge.StopAtOffset(integer(text))
}

// duringInput returns a context that ends with the input, whose lines go to a function meanwhile.
func duringInput(ctx context.Context, handle func(words []string)) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	go func() { eachLine(handle); cancel() }()
	return ctx
}

func ignore([]string) {}

func subscribe(ctx context.Context, client *liftbridge.Client) error {
	subscription := liftbridge.Subscription{Stream: arguments["stream"], Start: start(), Stop: stop()}
	if arguments["partition"] != "all" {
		subscription.Partition = int32(number("partition"))
	}
	return client.Subscribe(duringInput(ctx, ignore), subscription, show)
}

func consume(ctx context.Context, client *liftbridge.Client) error {
	say := func(verb string) func(string, int32) {
		return func(stream string, partition int32) { fmt.Println(verb, stream, partition) }
	}
	member := liftbridge.Member{Group: arguments["group"], Streams: []string{arguments["stream"]}, ID: arguments["id"],
		Start: start(), Concurrency: number("concurrency"), Timeout: milliseconds("timeout_ms"), Pauses: new(liftbridge.Pauses),
		OnAssigned: say("assigned"), OnRevoked: say("revoked"), OnLost: say("lost")}
	if arguments["from"] != "" {
		member.StartAt = func(string, int32) (int64, error) { return int64(number("from")), nil }
	}
	unblocked, unblock := context.WithCancel(ctx)
	defer unblock()
	ctx = duringInput(ctx, func(words []string) {
		switch words[0] {
		case "unblock":
			unblock()
		case "pause":
			must(0, member.Pauses.Pause(arguments["stream"], int32(integer(words[1]))))
			fmt.Println("paused", words[1])
		case "resume":
			member.Pauses.Resume(arguments["stream"], int32(integer(words[1])))
			fmt.Println("resumed", words[1])
		}
	})
	block := sync.OnceFunc(func() { fmt.Println("blocked", arguments["block"]); <-unblocked.Done() })
	return client.Consume(ctx, member, func(batch liftbridge.Batch) error {
		if arguments["block"] == fmt.Sprint(batch.Partition) {
			block()
		}
		return show(batch)
	})
}

func work(ctx context.Context, client *liftbridge.Client) error {
	var failed atomic.Bool
	worker := liftbridge.Worker{Stream: arguments["stream"], Group: arguments["group"], Concurrency: number("concurrency"),
		MaxDeliveries: number("max_deliveries"), RetryDelay: milliseconds("retry_delay_ms"), Ordered: flag("ordered")}
	return client.Work(duringInput(ctx, ignore), worker, func(job liftbridge.Job) (err error) {
		time.Sleep(milliseconds("delay_ms"))
		if is("reject", job.Value) {
			err = liftbridge.ErrReject
		} else if is("fail_always", job.Value) || is("fail", job.Value) && !failed.Swap(true) {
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

func appendValues(ctx context.Context, client *liftbridge.Client, key []byte, condition string, values []string) error {
	after, isWord := map[string]int64{"any": liftbridge.AnyOffset, "none": liftbridge.NoOffset}[condition]
	if !isWord {
		after = integer(condition)
	}
	var events []liftbridge.Event
	for _, value := range values {
		events = append(events, liftbridge.Event{Value: []byte(value)})
	}
	ack, err := client.Append(ctx, arguments["stream"], key, after, events...)
	var conflict *liftbridge.ConflictError
	if errors.As(err, &conflict) {
		fmt.Println("conflict", conflict.NewestOffset)
		return nil
	} else if err == nil {
		fmt.Println("appended", ack.Offset)
	}
	return err
}

func answer(ctx context.Context, client *liftbridge.Client, words []string) error {
	key := keyOf(words[1])
	switch words[0] {
	case "latest":
		record, err := client.Latest(ctx, arguments["stream"], key)
		if record != nil {
			fmt.Println("latest", record.Offset, word(record.Value))
		} else if err == nil {
			fmt.Println("latest none")
		}
		return err
	case "history":
		history, err := client.History(ctx, arguments["stream"], key, liftbridge.HistoryOptions{})
		line := []any{"history"}
		for _, record := range history.Records {
			line = append(line, word(record.Value))
		}
		if err == nil {
			fmt.Println(line...)
		}
		return err
	}
	return appendValues(context.WithValue(ctx, traceKey{}, words[len(words)-1]), client, key, words[2], words[3:])
}

func keyed(ctx context.Context, client *liftbridge.Client) error {
	eachLine(func(words []string) {
		if err := answer(ctx, client, words); err != nil {
			log.Print(err)
			fmt.Println("failed -", describe(err))
		}
	})
	return nil
}

func create(ctx context.Context, client *liftbridge.Client) error {
	config := liftbridge.StreamConfig{Name: arguments["stream"], Partitions: number("partitions"),
		RetentionMaxAge: milliseconds("retention_ms"), RetentionMaxBytes: int64(number("retention_bytes"))}
	if flag("compact") {
		config.CompactEnabled = liftbridge.On
	}
	return client.CreateStream(ctx, config)
}

func defaults(context.Context, *liftbridge.Client) error {
	bit, start := map[bool]int{true: 1}, map[bool]string{true: "earliest", false: "other"}
	for name, value := range map[string]any{
		"address":             liftbridge.DefaultAddress,
		"delivery_timeout_ms": liftbridge.DefaultDeliveryTimeout.Milliseconds(),
		"append_timeout_ms":   liftbridge.AppendTimeout.Milliseconds(),
		"buffer_bytes":        liftbridge.DefaultMaxBufferedBytes,
		"compression":         bit[liftbridge.ProducerConfig{}.Compress],
		"spread":              bit[liftbridge.ProducerConfig{}.Spread],
		"subscription_start":  start[liftbridge.Subscription{}.Start == liftbridge.Earliest()],
		"group_start":         start[liftbridge.Member{}.Start == liftbridge.Earliest()],
		"member_timeout_ms":   liftbridge.DefaultMemberTimeout.Milliseconds(),
		"member_concurrency":  liftbridge.DefaultConcurrency,
		"worker_concurrency":  liftbridge.DefaultConcurrency,
	} {
		fmt.Println("default", name, value)
	}
	return nil
}

func helper(context.Context, *liftbridge.Client) error {
	server, err := liftbridgetest.NewServer(nil)
	if err != nil {
		return err
	}
	fmt.Println("server", server.Address)
	eachLine(ignore)
	return server.Close()
}

func main() {
	for _, argument := range os.Args[2:] {
		name, value, _ := strings.Cut(argument, "=")
		arguments[name] = value
	}
	client := connect()
	modes := map[string]func(context.Context, *liftbridge.Client) error{"produce": produce, "subscribe": subscribe,
		"consume": consume, "work": work, "keyed": keyed, "create": create, "defaults": defaults, "helper": helper}
	if err := errors.Join(modes[os.Args[1]](context.Background(), client), client.Close()); err != nil {
		log.Print(err)
		fmt.Println("error", describe(err))
		os.Exit(1)
	}
	fmt.Println("closed")
}
