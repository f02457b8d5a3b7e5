// The examples of docs/guides. docs/generate.py copies the lines between "example" and "end" into the pages.
//
// The named examples run at the same time. Members and workers run until the program is interrupted.
//
//	go run ./guides ADDRESS EXAMPLE...
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	liftbridge "liftbridge.invalid/sdk"
	"liftbridge.invalid/sdk/pb"
)

var examples = map[string]func(context.Context, *liftbridge.Client) error{
	"publish": publish, "message-id": messageID, "enrich": enrich,
	"subscribe": subscribe, "filter": filter, "cursor": cursor, "group": group, "commit": commit, "pause": pause,
	"sink": sink, "pattern": pattern,
	"append": appendEvents, "snapshot": snapshot, "total": total, "lock": lock,
	"work": work, "enqueue": enqueue, "ordered": ordered,
	"trace": traceOrders,
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: guides ADDRESS EXAMPLE...")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	client, err := liftbridge.NewClient(liftbridge.Config{Addresses: os.Args[1:2]})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	var running sync.WaitGroup
	for _, name := range os.Args[2:] {
		running.Go(func() {
			if example := examples[name]; example == nil {
				log.Fatalf("there is no example %q", name)
			} else if err := example(ctx, client); err != nil {
				log.Fatalf("%s: %v", name, err)
			}
		})
	}
	running.Wait()
}

func publish(ctx context.Context, client *liftbridge.Client) error {
	// example: publish
	err := client.CreateStream(ctx, liftbridge.StreamConfig{Name: "purchases", Partitions: 3, ExistOK: true})
	if err != nil {
		return err
	}
	producer, err := client.NewProducer(liftbridge.ProducerConfig{Stream: "purchases", Spread: true})
	if err != nil {
		return err
	}
	one := liftbridge.Message{Key: []byte("customer 7"), Value: []byte("one")}
	return errors.Join(
		producer.Produce(ctx, one, func(ack liftbridge.Ack, err error) { // only the callback learns of a failure
			if err != nil {
				log.Fatal(err)
			}
			fmt.Println("stored in partition", ack.Partition)
		}),
		producer.Produce(ctx, liftbridge.Message{Value: []byte("two")}, nil), // Close returns its failure
		producer.Close(ctx), // waits for all acks
	)
	// end
}

func messageID(ctx context.Context, client *liftbridge.Client) error {
	// example: message-id
	producer, err := client.NewProducer(liftbridge.ProducerConfig{Stream: "receipts"})
	if err != nil {
		return err
	}
	id := liftbridge.Headers{{Key: "Nats-Msg-Id", Value: []byte("receipt 7")}}
	receipt := liftbridge.Message{Value: []byte("paid"), Headers: id}
	for range 2 {
		err := producer.Produce(ctx, receipt, func(ack liftbridge.Ack, err error) {
			if err != nil {
				log.Fatal(err)
			}
			fmt.Println("receipt at offset", ack.Offset) // the same both times
		})
		if err != nil {
			return err
		}
	}
	return producer.Close(ctx)
	// end
}

func enrich(ctx context.Context, client *liftbridge.Client) error {
	// example: enrich
	err := client.CreateStream(ctx, liftbridge.StreamConfig{Name: "views", DedupWindow: time.Hour, ExistOK: true})
	if err != nil {
		return err
	}
	views, err := client.NewProducer(liftbridge.ProducerConfig{Stream: "views"})
	if err != nil {
		return err
	}
	member := liftbridge.Member{Group: "enrich", Streams: []string{"clicks"}}
	return client.Consume(ctx, member, func(batch liftbridge.Batch) error {
		for _, click := range batch.Records {
			origin := fmt.Appendf(nil, "enrich/%d/%d/%d", batch.Partition, click.Offset, click.Time().UnixNano())
			view := liftbridge.Message{Key: click.Key, Value: bytes.ToUpper(click.Value),
				Headers: liftbridge.Headers{{Key: "Nats-Msg-Id", Value: origin}}}
			if err := views.Produce(batch.Context(), view, nil); err != nil {
				return err
			}
		}
		return views.Flush(batch.Context()) // the batch is committed only if all are acked
	})
	// end
}

func subscribe(ctx context.Context, client *liftbridge.Client) error {
	// example: subscribe
	lastHour := liftbridge.Subscription{
		Stream: "readings",
		Start:  liftbridge.AtTime(time.Now().Add(-time.Hour)), // or Earliest, NewOnly, AtOffset
		Stop:   liftbridge.StopAtLatest(),                     // or StopAtOffset, StopAtTime
	}
	return client.Subscribe(ctx, lastHour, func(batch liftbridge.Batch) error {
		for _, reading := range batch.Records {
			fmt.Printf("reading %s\n", reading.Value)
		}
		return nil
	})
	// end
}

func filter(ctx context.Context, client *liftbridge.Client) error {
	// example: filter
	eu := liftbridge.Subscription{Stream: "shop", Headers: map[string][]byte{"region": []byte("eu")}}
	return client.Subscribe(ctx, eu, func(batch liftbridge.Batch) error {
		for _, sale := range batch.Records {
			fmt.Printf("sold %s\n", sale.Value)
		}
		return nil
	})
	// end
}

func cursor(ctx context.Context, client *liftbridge.Client) error {
	// example: cursor
	api := client.API()
	stored, err := liftbridge.Call(ctx, api.FetchCursor, &pb.FetchCursorRequest{Stream: "alarms", CursorId: "pager"})
	if err != nil {
		return err
	}
	unread := liftbridge.Subscription{Stream: "alarms", Partition: 0, Start: liftbridge.AtOffset(stored.Offset + 1)}
	return client.Subscribe(ctx, unread, func(batch liftbridge.Batch) error {
		handled := &pb.SetCursorRequest{Stream: "alarms", CursorId: "pager"}
		for _, alarm := range batch.Records {
			fmt.Printf("alarm %s\n", alarm.Value)
			handled.Offset = alarm.Offset
		}
		_, err := liftbridge.Call(batch.Context(), api.SetCursor, handled)
		return err
	})
	// end
}

func group(ctx context.Context, client *liftbridge.Client) error {
	// example: group
	member := liftbridge.Member{
		Group:       "workers",
		Streams:     []string{"tasks"},
		Concurrency: 4, // batches of different partitions
		OnAssigned:  func(stream string, partition int32) { fmt.Println("assigned", stream, partition) },
	}
	return client.Consume(ctx, member, func(batch liftbridge.Batch) error { // until ctx ends
		for _, task := range batch.Records {
			fmt.Printf("task %s\n", task.Value)
		}
		return nil // commits the batch
	})
	// end
}

func commit(ctx context.Context, client *liftbridge.Client) error {
	// example: commit
	member := liftbridge.Member{Group: "printer", Streams: []string{"letters"}}
	return client.Consume(ctx, member, func(batch liftbridge.Batch) error {
		for _, letter := range batch.Records {
			fmt.Printf("printed %s\n", letter.Value)
			if err := batch.Commit(letter); err != nil {
				return err
			}
		}
		return nil
	})
	// end
}

func pause(ctx context.Context, client *liftbridge.Client) error {
	// example: pause
	var pauses liftbridge.Pauses
	member := liftbridge.Member{Group: "crawler", Streams: []string{"links"}, Pauses: &pauses}
	return client.Consume(ctx, member, func(batch liftbridge.Batch) error {
		for _, link := range batch.Records {
			fmt.Printf("fetched %s\n", link.Value)
		}
		err := pauses.Pause(batch.Stream, batch.Partition)
		time.AfterFunc(time.Second, func() { pauses.Resume(batch.Stream, batch.Partition) })
		return err
	})
	// end
}

// A database stands for a real one that already has the first message of each partition. See also ../sink.
type database struct{}

func (database) NextOffset(int32) (int64, error) { return 1, nil }

func (database) Store(_ int32, records []liftbridge.Record) error {
	for _, record := range records {
		fmt.Printf("inserted %s\n", record.Value)
	}
	return nil
}

func sink(ctx context.Context, client *liftbridge.Client) error {
	var db database
	// example: sink
	member := liftbridge.Member{
		Group:   "sink",
		Streams: []string{"clicks"},
		StartAt: func(stream string, partition int32) (int64, error) { return db.NextOffset(partition) },
	}
	return client.Consume(ctx, member, func(batch liftbridge.Batch) error {
		return db.Store(batch.Partition, batch.Records) // one transaction, like `store` in Python
	})
	// end
}

func pattern(ctx context.Context, client *liftbridge.Client) error {
	// example: pattern
	member := liftbridge.Member{Group: "audit", Streams: []string{"orders.*"}}
	return client.Consume(ctx, member, func(batch liftbridge.Batch) error {
		for _, order := range batch.Records {
			fmt.Printf("%s has %s\n", batch.Stream, order.Value)
		}
		return nil
	})
	// end
}

func appendEvents(ctx context.Context, client *liftbridge.Client) error {
	// example: append
	config := liftbridge.StreamConfig{Name: "orders", Partitions: 8, Keyed: liftbridge.On, ExistOK: true}
	if err := client.CreateStream(ctx, config); err != nil {
		return err
	}
	order := []byte("order 7")
	placed, paid := liftbridge.Event{Value: []byte("placed")}, liftbridge.Event{Value: []byte("paid")}
	if _, err := client.Append(ctx, "orders", order, liftbridge.NoOffset, placed, paid); err != nil {
		return err
	}
	for {
		events, err := client.History(ctx, "orders", order, liftbridge.HistoryOptions{}) // oldest first
		if err != nil {
			return err
		}
		newest := events.Records[len(events.Records)-1]
		if string(newest.Value) != "paid" {
			return nil
		}
		_, err = client.Append(ctx, "orders", order, newest.Offset, liftbridge.Event{Value: []byte("shipped")})
		if !errors.Is(err, liftbridge.ReasonKeyConflict) { // after a conflict, decide again
			return err
		}
	}
	// end
}

func snapshot(ctx context.Context, client *liftbridge.Client) error {
	// example: snapshot
	account := []byte("ann")
	var balance, start int64
	snapshot, err := client.Latest(ctx, "balances", account)
	if snapshot != nil {
		_, err = fmt.Sscanf(string(snapshot.Value), "[%d, %d]", &balance, &start)
	}
	if err != nil {
		return err
	}
	events, err := client.History(ctx, "accounts", account, liftbridge.HistoryOptions{From: start})
	if err != nil {
		return err
	} else if events.Truncated {
		return errors.New("events since the snapshot were removed")
	}
	for _, event := range events.Records {
		amount, err := strconv.ParseInt(string(event.Value), 10, 64)
		if err != nil {
			return err
		}
		balance, start = balance+amount, event.Offset+1
	}
	next := liftbridge.Event{Value: fmt.Appendf(nil, "[%d, %d]", balance, start)}
	_, err = client.Append(ctx, "balances", account, liftbridge.AnyOffset, next)
	return err
	// end
}

func total(ctx context.Context, client *liftbridge.Client) error {
	// example: total
	add := func(ctx context.Context, partition int32, payment liftbridge.Record) error {
		state := struct {
			Total   int             `json:"total"`
			Counted map[int32]int64 `json:"counted"`
		}{Counted: map[int32]int64{}}
		after := int64(liftbridge.NoOffset)
		newest, err := client.Latest(ctx, "totals", payment.Key)
		if newest != nil {
			after, err = newest.Offset, json.Unmarshal(newest.Value, &state)
		}
		if err != nil {
			return err
		} else if counted, ok := state.Counted[partition]; ok && payment.Offset <= counted {
			return nil // the total includes this payment already
		}
		amount, err := strconv.Atoi(string(payment.Value))
		if err != nil {
			return err
		}
		state.Total, state.Counted[partition] = state.Total+amount, payment.Offset
		value, _ := json.Marshal(state)
		_, err = client.Append(ctx, "totals", payment.Key, after, liftbridge.Event{Value: value})
		return err
	}
	member := liftbridge.Member{Group: "totals", Streams: []string{"payments"}}
	return client.Consume(ctx, member, func(batch liftbridge.Batch) error {
		for _, payment := range batch.Records {
			err := add(batch.Context(), batch.Partition, payment)
			for errors.Is(err, liftbridge.ReasonKeyConflict) { // another copy was faster, so read again
				err = add(batch.Context(), batch.Partition, payment)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	// end
}

func lock(ctx context.Context, client *liftbridge.Client) error {
	// example: lock
	err := client.CreateStream(ctx, liftbridge.StreamConfig{Name: "locks", ExistOK: true,
		Keyed: liftbridge.On, CompactEnabled: liftbridge.On, CompactTombstones: liftbridge.On})
	if err != nil {
		return err
	}
	report, ttl := []byte("report"), liftbridge.Headers{{Key: "Nats-TTL", Value: []byte("30s")}}
	lease := liftbridge.Event{Value: []byte("worker 1"), Headers: ttl}
	held, err := client.Append(ctx, "locks", report, liftbridge.NoOffset, lease) // or a *ConflictError
	if err != nil {
		return err
	}
	if held, err = client.Append(ctx, "locks", report, held.Offset, lease); err != nil { // renew
		return err
	}
	_, err = client.Append(ctx, "locks", report, held.Offset, liftbridge.Event{}) // release
	return err
	// end
}

func work(ctx context.Context, client *liftbridge.Client) error {
	// example: work
	worker := liftbridge.Worker{Stream: "emails", Group: "senders", Concurrency: 10, MaxDeliveries: 2}
	return client.Work(ctx, worker, func(job liftbridge.Job) error { // until ctx ends
		address := string(job.Value)
		if !strings.Contains(address, "@") {
			return fmt.Errorf("%s is no address", address)
		}
		fmt.Println("sent to", address)
		return nil
	})
	// end
}

func enqueue(ctx context.Context, client *liftbridge.Client) error {
	// example: enqueue
	emails, err := client.NewProducer(liftbridge.ProducerConfig{Stream: "emails"})
	if err != nil {
		return err
	}
	later := liftbridge.Headers{liftbridge.Delay(2 * time.Second)}
	return errors.Join(
		emails.Produce(ctx, liftbridge.Message{Value: []byte("ann@example.org")}, nil),
		emails.Produce(ctx, liftbridge.Message{Value: []byte("bob@example.org"), Headers: later}, nil),
		emails.Produce(ctx, liftbridge.Message{Value: []byte("nobody")}, nil),
		emails.Close(ctx),
	)
	// end
}

func ordered(ctx context.Context, client *liftbridge.Client) error {
	// example: ordered
	worker := liftbridge.Worker{Stream: "bills", Group: "billing", Concurrency: 50, Ordered: true}
	return client.Work(ctx, worker, func(job liftbridge.Job) error {
		if string(job.Key) == "ann" && string(job.Value) == "charge" && job.Delivery == 1 {
			return errors.New("the bank is down")
		}
		fmt.Printf("%s %s\n", job.Key, job.Value)
		return nil
	})
	// end
}

// traceOrders continues the trace of each job of "checkouts" in a message of "invoices".
func traceOrders(ctx context.Context, _ *liftbridge.Client) error {
	address := os.Args[1]
	// example: trace
	var propagator propagation.TraceContext
	hooks := liftbridge.Hooks{
		Inject: func(ctx context.Context) map[string]string {
			carrier := propagation.MapCarrier{}
			propagator.Inject(ctx, carrier)
			return carrier
		},
		Wrap: func(ctx context.Context, stream string, headers liftbridge.Headers, handle func(context.Context) error) error {
			carrier := propagation.MapCarrier{}
			for _, name := range propagator.Fields() {
				carrier[name] = string(headers.Get(name))
			}
			ctx, span := otel.Tracer("shop").Start(propagator.Extract(ctx, carrier), "process "+stream,
				trace.WithSpanKind(trace.SpanKindConsumer))
			defer span.End()
			return handle(ctx) // the handler gets it from Batch.Context or Job.Context
		},
	}
	client, err := liftbridge.NewClient(liftbridge.Config{Addresses: []string{address}, Hooks: hooks})
	// end
	if err != nil {
		return err
	}
	defer client.Close()
	invoices, err := client.NewProducer(liftbridge.ProducerConfig{Stream: "invoices"})
	if err != nil {
		return err
	}
	return client.Work(ctx, liftbridge.Worker{Stream: "checkouts", Group: "invoicing"}, func(job liftbridge.Job) error {
		invoice := liftbridge.Message{Value: job.Value}
		return errors.Join(invoices.Produce(job.Context(), invoice, nil), invoices.Flush(job.Context()))
	})
}
