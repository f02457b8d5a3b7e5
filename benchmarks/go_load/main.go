// Load from the usual Go clients: go-liftbridge for Liftbridge, nats.go for JetStream, and those of batches.go.
//
// It connects, creates the streams and prints "ready". For each line on standard input, it then runs the workload and
// prints the messages per second and the number of messages. python_load.py has the same interface, apart from -seconds.
//
// The mode "steady" is for latency.py. It publishes all the time, and answers each line with the median and the 99th
// percentile of the milliseconds to an ack since the previous line.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	lift "github.com/liftbridge-io/go-liftbridge/v2"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/serialx/hashring"

	"go_load/fatal"
)

var (
	system   = flag.String("system", "liftbridge", "liftbridge, jetstream, sdk, batches or kafka")
	address  = flag.String("address", "", "host:port")
	mode     = flag.String("mode", "wait", "wait for each ack, pipeline, replay, steady or events")
	window   = flag.Int("window", 1000, "messages of a pipelined publisher that may wait for their acks")
	direct   = flag.Bool("direct", false, "whether a singleClient publishes to the leader instead of a follower")
	cleanUp  = flag.Bool("delete", false, "whether to delete the streams at the end")
	rate     = flag.Int("rate", 2000, "messages per second in the mode steady")
	prefix   = flag.String("prefix", "s", "of the names of the streams")
	clients  = flag.Int("clients", 1, "connections")
	streams  = flag.Int("streams", 1, "streams, which each publisher uses in rotation")
	messages = flag.Int("messages", 10000, "messages of all clients together")
	seconds  = flag.Float64("seconds", 0, "for which a turn goes on, even if that takes more than -messages")
	size     = flag.Int("size", 256, "bytes of a value")
	replicas = flag.Int("replicas", 1, "replicas of each stream")
	secrets  = flag.String("secrets", "", "directory with ca.pem, client.pem and client.key; switches on TLS")
)

type client interface {
	create(stream string)
	delete(stream string)
	// replay reads all messages of a stream, which has count of them.
	replay(stream string, count int)
}

// A batchClient is used only in the modes pipeline and replay.
type batchClient interface {
	// publishAll returns when all messages are acked, with their number (see goesOn).
	publishAll(stream string, value []byte, count int) int
}

// A singleClient sends each message separately.
type singleClient interface {
	// publishesToLeader reports whether this client sends the stream's messages straight to its leader.
	publishesToLeader(stream string) bool
	publish(stream string, value []byte)
	// pipeline publishes without waiting, and calls acked when the ack has arrived.
	pipeline(stream string, value []byte, acked func())
}

var background = context.Background()

type liftbridgeClient struct{ lift.Client }

func (c liftbridgeClient) create(stream string) {
	fatal.Check(c.CreateStream(background, stream, stream, lift.ReplicationFactor(int32(*replicas))))
}

func (c liftbridgeClient) delete(stream string) { fatal.Check(c.DeleteStream(background, stream)) }

// go-liftbridge chooses the server by a hash of the partition and the servers' addresses.
func (c liftbridgeClient) publishesToLeader(stream string) bool {
	metadata := fatal.Must(c.FetchMetadata(background))
	chosen, _ := hashring.New(metadata.Addrs()).GetNode(stream + ":0")
	return chosen == metadata.GetStream(stream).GetPartition(0).Leader().Addr()
}

// JetStream's ack means that the message is committed, which for one replica is the policy LEADER.
func ackPolicy() lift.MessageOption {
	if *replicas > 1 {
		return lift.AckPolicyAll()
	}
	return lift.AckPolicyLeader()
}

func (c liftbridgeClient) publish(stream string, value []byte) {
	fatal.Must(c.Publish(background, stream, value, ackPolicy()))
}

func (c liftbridgeClient) pipeline(stream string, value []byte, acked func()) {
	handler := func(_ *lift.Ack, err error) { fatal.Check(err); acked() }
	fatal.Check(c.PublishAsync(background, stream, value, handler, ackPolicy()))
}

func (c liftbridgeClient) replay(stream string, count int) {
	var done sync.WaitGroup
	done.Add(count)
	handler := func(_ *lift.Message, err error) { fatal.Check(err); done.Done() }
	fatal.Check(c.Subscribe(background, stream, handler, lift.StartAtEarliestReceived()))
	done.Wait()
}

type pendingAck struct {
	future jetstream.PubAckFuture
	acked  func()
}

type jetStreamClient struct {
	jetstream.JetStream
	pending chan pendingAck
}

func (c jetStreamClient) create(stream string) {
	fatal.Must(c.CreateStream(background, jetstream.StreamConfig{Name: stream, Replicas: *replicas}))
}

func (c jetStreamClient) delete(stream string) { fatal.Check(c.DeleteStream(background, stream)) }

func (c jetStreamClient) publishesToLeader(stream string) bool {
	return fatal.Must(c.Stream(background, stream)).CachedInfo().Cluster.Leader == c.Conn().ConnectedServerName()
}

// In a cluster that has just started, a follower may answer "no responders" for longer than the default two retries.
func (c jetStreamClient) publish(stream string, value []byte) {
	fatal.Must(c.Publish(background, stream, value, jetstream.WithRetryAttempts(20)))
}

func (c jetStreamClient) pipeline(stream string, value []byte, acked func()) {
	c.pending <- pendingAck{fatal.Must(c.PublishAsync(stream, value)), acked}
}

func (c jetStreamClient) awaitAcks() {
	for each := range c.pending {
		select {
		case <-each.future.Ok():
			each.acked()
		case err := <-each.future.Err():
			fatal.Check(err)
		}
	}
}

func (c jetStreamClient) replay(stream string, count int) {
	var done sync.WaitGroup
	done.Add(count)
	consumer := fatal.Must(c.OrderedConsumer(background, stream, jetstream.OrderedConsumerConfig{}))
	defer fatal.Must(consumer.Consume(func(jetstream.Msg) { done.Done() })).Stop()
	done.Wait()
}

func connect() client {
	var config *tls.Config
	if *secrets != "" {
		certificate := fatal.Must(tls.LoadX509KeyPair(*secrets+"/client.pem", *secrets+"/client.key"))
		config = &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{certificate}}
		config.RootCAs.AppendCertsFromPEM(fatal.Must(os.ReadFile(*secrets + "/ca.pem")))
	}
	switch *system {
	case "sdk":
		return connectSDK()
	case "batches":
		return &stubsClient{dialStubs(*address)}
	case "kafka":
		return connectKafka()
	case "liftbridge":
		return liftbridgeClient{fatal.Must(lift.Connect([]string{*address}, lift.TLSConfig(config), lift.AckWaitTime(time.Minute)))}
	}
	var options []nats.Option
	if config != nil {
		options = append(options, nats.Secure(config))
	}
	connection := fatal.Must(nats.Connect(*address, options...))
	c := jetStreamClient{fatal.Must(jetstream.New(connection, jetstream.WithPublishAsyncMaxPending(2**window))), make(chan pendingAck, *window)}
	go c.awaitAcks()
	return c
}

var streamNames []string

func streamName(number int) string { return streamNames[number%*streams] }

// In a cluster, two of three streams are reached through a follower, which is slower. Only one kind is used, so that
// runs are comparable.
func createStreams(c client) {
	for i := 0; len(streamNames) < *streams; i++ {
		name := fmt.Sprintf("%s%d", *prefix, i)
		c.create(name)
		if single, ok := c.(singleClient); !ok || *replicas < 3 || single.publishesToLeader(name) == *direct {
			streamNames = append(streamNames, name)
		}
	}
}

// hasTimeLeft is true during the first -seconds of a turn. It is cheaper than reading the clock for each message.
var hasTimeLeft atomic.Bool

// goesOn reports whether a client that has handled done of its count messages continues.
func goesOn(done, count int) bool { return done < count || hasTimeLeft.Load() }

// answerWithTurns runs a turn for each line on standard input. A turn returns the number of its messages.
func answerWithTurns(turn func() int) {
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		start := time.Now()
		if *seconds > 0 {
			hasTimeLeft.Store(true)
			time.AfterFunc(time.Duration(*seconds*float64(time.Second)), func() { hasTimeLeft.Store(false) })
		}
		count := turn()
		fmt.Println(float64(count)/time.Since(start).Seconds(), count)
	}
}

// sumOfClients calls work for all clients at once, and adds up the results.
func sumOfClients(work func(number int) int) int {
	var running sync.WaitGroup
	var sum atomic.Int64
	for number := range *clients {
		running.Go(func() { sum.Add(int64(work(number))) })
	}
	running.Wait()
	return int(sum.Load())
}

// run returns the number of messages that it has published or read.
func run(c client, mode string, first, count int) (done int) {
	value := make([]byte, *size)
	rand.Read(value)
	if mode == "replay" {
		for ; goesOn(done, count); done += count {
			c.replay(streamName(0), count)
		}
		return done
	}
	if batches, ok := c.(batchClient); ok {
		return awaitCopies(batches.publishAll(streamName(first), value, count))
	}
	return publishSingly(c.(singleClient), mode, value, first, count)
}

func publishSingly(c singleClient, mode string, value []byte, first, count int) (sent int) {
	var unacked sync.WaitGroup
	switch mode {
	case "wait":
		for ; goesOn(sent, count); sent++ {
			c.publish(streamName(first+sent), value)
		}
	case "pipeline":
		slots := make(chan struct{}, *window)
		for ; goesOn(sent, count); sent++ {
			slots <- struct{}{}
			unacked.Add(1)
			c.pipeline(streamName(first+sent), value, func() { <-slots; unacked.Done() })
		}
	}
	unacked.Wait()
	return sent
}

// publishSteadily counts a latency from the time at which the message was due, so a stall cannot hide itself.
func publishSteadily(c singleClient) {
	var lock sync.Mutex
	var latencies []float64
	go func() {
		value := make([]byte, *size)
		for next := time.Now(); ; next = next.Add(time.Second / time.Duration(*rate)) {
			// Go's own timers are up to a millisecond late.
			for pause := time.Until(next); pause > 0; pause = time.Until(next) {
				timeout := syscall.NsecToTimeval(pause.Nanoseconds())
				syscall.Select(0, nil, nil, nil, &timeout)
			}
			due := next
			c.pipeline(streamName(0), value, func() {
				lock.Lock()
				defer lock.Unlock()
				latencies = append(latencies, time.Since(due).Seconds()*1000)
			})
		}
	}()
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		lock.Lock()
		taken := latencies
		latencies = nil
		lock.Unlock()
		slices.Sort(taken)
		fmt.Println(taken[len(taken)/2], taken[len(taken)*99/100])
	}
}

func main() {
	flag.Parse()
	if *mode == "events" {
		measureEvents()
	} else {
		measure()
	}
}

func measure() {
	each := *messages / *clients
	connected := []client{connect()}
	createStreams(connected[0])
	for len(connected) < *clients {
		connected = append(connected, connect())
	}
	if *mode == "replay" {
		run(connected[0], "pipeline", 0, each)
	} else {
		// Connections to leaders and between replicas are opened on demand.
		for number, c := range connected {
			run(c, "wait", number, max(3, *streams / *clients))
		}
	}
	fmt.Println("ready")
	if *mode == "steady" {
		publishSteadily(connected[0].(singleClient))
		return
	}
	answerWithTurns(func() int {
		return sumOfClients(func(number int) int { return run(connected[number], *mode, number, each) })
	})
	if *cleanUp {
		for _, name := range streamNames {
			connected[0].delete(name)
		}
	}
}
