// Our Go library beside franz-go. The callers are goroutines. ../../languages.py describes the requests and responses.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"go_load/fatal"
	liftbridge "liftbridge.invalid/sdk"
)

const (
	callers = 64
	opening = 100 // messages that open a producer's connections before the clock starts
)

var background = context.Background()

// A turn has the messages of one request, and the clock that times them.
type turn struct {
	stream, group, response    string
	count, size, done, untimed int
	keys, values               [][]byte
	start                      time.Time
	startCPU                   time.Duration
	reading                    context.Context // ends with the last message
	stop                       func()
}

func (t *turn) prepare() {
	t.reading, t.stop = context.WithCancel(background)
	for number := range 10_007 {
		t.keys = append(t.keys, fmt.Appendf(nil, "key%d", number))
	}
	for range 1000 {
		value := make([]byte, t.size)
		rand.Read(value)
		t.values = append(t.values, value)
	}
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	fatal.Check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// add counts messages. The first ones only start the clock, and the last ones stop it.
func (t *turn) add(count int) {
	if t.done == 0 {
		t.untimed, t.start, t.startCPU = count, time.Now(), cpuTime()
	}
	if t.done += count; t.done >= t.count {
		t.response = fmt.Sprint(t.done, t.untimed, time.Since(t.start).Seconds(), (cpuTime() - t.startCPU).Seconds())
		t.stop()
	}
}

func (t *turn) whole(value []byte) int {
	if len(value) == t.size {
		return 1
	}
	return 0
}

func (t *turn) pipeline(send func(key, value []byte), flush func(context.Context) error) {
	for _, end := range []int{opening, t.count} {
		for number := t.done; number < end; number++ {
			send(t.keys[number%len(t.keys)], t.values[number%len(t.values)])
		}
		fatal.Check(flush(background))
		t.add(end - t.done)
	}
}

// call times callers that each send a message, and wait until its result is in the channel.
func (t *turn) call(send func(key, value []byte, result chan<- error)) {
	for _, end := range []int{opening, t.count} {
		var running sync.WaitGroup
		var taken atomic.Int64
		taken.Store(int64(t.done))
		for range callers {
			running.Go(func() {
				result := make(chan error, 1)
				for number := int(taken.Add(1)); number <= end; number = int(taken.Add(1)) {
					send(t.keys[number%len(t.keys)], t.values[number%len(t.values)], result)
					fatal.Check(<-result)
				}
			})
		}
		running.Wait()
		t.add(end - t.done)
	}
}

func runLiftbridge(address, action string, t *turn) {
	client := fatal.Must(liftbridge.NewClient(liftbridge.Config{Addresses: []string{address}}))
	defer client.Close()
	switch action {
	case "pipelined":
		producer := fatal.Must(client.NewProducer(liftbridge.ProducerConfig{Stream: t.stream}))
		t.pipeline(func(key, value []byte) {
			fatal.Check(producer.Produce(background, liftbridge.Message{Key: key, Value: value}, nil))
		}, producer.Flush)
	case "callers":
		producer := fatal.Must(client.NewProducer(liftbridge.ProducerConfig{Stream: t.stream}))
		t.call(func(key, value []byte, result chan<- error) {
			acked := func(_ liftbridge.Ack, err error) { result <- err }
			fatal.Check(producer.Produce(background, liftbridge.Message{Key: key, Value: value}, acked))
		})
	case "group":
		member := liftbridge.Member{Group: t.group, Streams: []string{t.stream}}
		fatal.Check(client.Consume(t.reading, member, func(batch liftbridge.Batch) error {
			whole := 0
			for i := range batch.Records {
				whole += t.whole(batch.Records[i].Value)
			}
			t.add(whole)
			return nil
		}))
	case "worker":
		fatal.Check(client.Work(t.reading, liftbridge.Worker{Group: t.group, Stream: t.stream}, func(job liftbridge.Job) error {
			t.add(t.whole(job.Value))
			return nil
		}))
	}
}

func runKafka(address, action string, t *turn) {
	options := map[string][]kgo.Opt{
		"callers": {kgo.ProducerLinger(0)},
		"group":   {kgo.ConsumeTopics(t.stream), kgo.ConsumerGroup(t.group)},
		"worker":  {kgo.ConsumeTopics(t.stream), kgo.ShareGroup(t.group)},
	}
	// By default, franz-go compresses, and waits five seconds before it asks again for a topic that was not ready.
	client := fatal.Must(kgo.NewClient(append(options[action], kgo.SeedBrokers(address), kgo.DefaultProduceTopic(t.stream),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.MetadataMinAge(100*time.Millisecond),
		kgo.UnknownTopicRetries(-1), kgo.FetchMaxWait(100*time.Millisecond))...))
	defer client.Close()
	switch action {
	case "pipelined":
		t.pipeline(func(key, value []byte) {
			client.Produce(background, &kgo.Record{Key: key, Value: value}, func(_ *kgo.Record, err error) { fatal.Check(err) })
		}, client.Flush)
	case "callers":
		t.call(func(key, value []byte, result chan<- error) {
			client.Produce(background, &kgo.Record{Key: key, Value: value}, func(_ *kgo.Record, err error) { result <- err })
		})
	default:
		for t.reading.Err() == nil {
			fetches, whole := client.PollFetches(background), 0
			fatal.Check(fetches.Err())
			fetches.EachRecord(func(record *kgo.Record) {
				whole += t.whole(record.Value)
				if action == "worker" {
					record.Ack(kgo.AckAccept)
				}
			})
			t.add(whole)
		}
	}
}

func main() {
	run := map[string]func(string, string, *turn){"liftbridge": runLiftbridge, "kafka": runKafka}[os.Args[1]]
	for {
		var action string
		var t turn
		if _, err := fmt.Scanln(&action, &t.stream, &t.count, &t.size, &t.group); err != nil {
			return
		}
		t.prepare()
		run(os.Args[2], action, &t)
		fmt.Println(t.response)
	}
}
