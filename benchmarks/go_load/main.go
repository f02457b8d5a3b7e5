// The load of real_clients.py from the usual Go clients: go-liftbridge for Liftbridge, and nats.go for JetStream.
//
// It connects, creates the streams and prints "ready". For each line on standard input, it then runs the workload and
// prints the messages per second. python_load.py has the same interface.
//
// The mode "steady" is for latency.py. It publishes all the time, and answers each line with the median and the 99th
// percentile of the milliseconds to an ack since the previous line.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	lift "github.com/liftbridge-io/go-liftbridge/v2"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/serialx/hashring"
)

// How many messages of a pipelined publisher may wait for their acks.
const window = 1000

var (
	system   = flag.String("system", "liftbridge", "liftbridge or jetstream")
	address  = flag.String("address", "", "host:port")
	mode     = flag.String("mode", "wait", "wait for each ack, pipeline, replay, or steady")
	rate     = flag.Int("rate", 2000, "messages per second in the mode steady")
	prefix   = flag.String("prefix", "s", "of the names of the streams")
	clients  = flag.Int("clients", 1, "connections")
	streams  = flag.Int("streams", 1, "streams, which each publisher uses in rotation")
	messages = flag.Int("messages", 10000, "messages of all clients together")
	size     = flag.Int("size", 256, "bytes of a value")
	replicas = flag.Int("replicas", 1, "replicas of each stream")
	secrets  = flag.String("secrets", "", "directory with ca.pem, client.pem and client.key; switches on TLS")
)

type client interface {
	create(stream string)
	// publishesToLeader reports whether this client sends the stream's messages straight to its leader.
	publishesToLeader(stream string) bool
	publish(stream string, value []byte)
	// pipeline publishes without waiting, and calls acked when the ack has arrived.
	pipeline(stream string, value []byte, acked func())
	// replay calls received for each message, from the first one on.
	replay(stream string, received func())
}

var background = context.Background()

type liftbridgeClient struct{ lift.Client }

func (c liftbridgeClient) create(stream string) {
	check(c.CreateStream(background, stream, stream, lift.ReplicationFactor(int32(*replicas))))
}

// go-liftbridge chooses the server by a hash of the partition and the servers' addresses.
func (c liftbridgeClient) publishesToLeader(stream string) bool {
	metadata := must(c.FetchMetadata(background))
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
	must(c.Publish(background, stream, value, ackPolicy()))
}

func (c liftbridgeClient) pipeline(stream string, value []byte, acked func()) {
	handler := func(_ *lift.Ack, err error) { check(err); acked() }
	check(c.PublishAsync(background, stream, value, handler, ackPolicy()))
}

func (c liftbridgeClient) replay(stream string, received func()) {
	handler := func(_ *lift.Message, err error) { check(err); received() }
	check(c.Subscribe(background, stream, handler, lift.StartAtEarliestReceived()))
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
	must(c.CreateStream(background, jetstream.StreamConfig{Name: stream, Replicas: *replicas}))
}

func (c jetStreamClient) publishesToLeader(stream string) bool {
	return must(c.Stream(background, stream)).CachedInfo().Cluster.Leader == c.Conn().ConnectedServerName()
}

// In a cluster that has just started, a follower may answer "no responders" for longer than the default two retries.
func (c jetStreamClient) publish(stream string, value []byte) {
	must(c.Publish(background, stream, value, jetstream.WithRetryAttempts(20)))
}

func (c jetStreamClient) pipeline(stream string, value []byte, acked func()) {
	c.pending <- pendingAck{must(c.PublishAsync(stream, value)), acked}
}

func (c jetStreamClient) awaitAcks() {
	for each := range c.pending {
		select {
		case <-each.future.Ok():
			each.acked()
		case err := <-each.future.Err():
			check(err)
		}
	}
}

func (c jetStreamClient) replay(stream string, received func()) {
	consumer := must(c.OrderedConsumer(background, stream, jetstream.OrderedConsumerConfig{}))
	must(consumer.Consume(func(jetstream.Msg) { received() }))
}

func connect() client {
	var config *tls.Config
	if *secrets != "" {
		certificate := must(tls.LoadX509KeyPair(*secrets+"/client.pem", *secrets+"/client.key"))
		config = &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{certificate}}
		config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(*secrets + "/ca.pem")))
	}
	if *system == "liftbridge" {
		return liftbridgeClient{must(lift.Connect([]string{*address}, lift.TLSConfig(config), lift.AckWaitTime(time.Minute)))}
	}
	var options []nats.Option
	if config != nil {
		options = append(options, nats.Secure(config))
	}
	c := jetStreamClient{must(jetstream.New(must(nats.Connect(*address, options...)))), make(chan pendingAck, window)}
	go c.awaitAcks()
	return c
}

var streamNames []string

func streamName(number int) string { return streamNames[number%*streams] }

// In a cluster, two of three streams are reached through a follower, which is slower. Only these are used, so that
// runs are comparable.
func createStreams(c client) {
	for i := 0; len(streamNames) < *streams; i++ {
		name := fmt.Sprintf("%s%d", *prefix, i)
		c.create(name)
		if *replicas < 3 || !c.publishesToLeader(name) {
			streamNames = append(streamNames, name)
		}
	}
}

func run(c client, mode string, first, count int) {
	value := make([]byte, *size)
	var done sync.WaitGroup
	switch mode {
	case "wait":
		for i := range count {
			c.publish(streamName(first+i), value)
		}
	case "pipeline":
		slots := make(chan struct{}, window)
		done.Add(count)
		for i := range count {
			slots <- struct{}{}
			c.pipeline(streamName(first+i), value, func() { <-slots; done.Done() })
		}
	case "replay":
		done.Add(count)
		c.replay(streamName(0), done.Done)
	}
	done.Wait()
}

// publishSteadily counts a latency from the time at which the message was due, so a stall cannot hide itself.
func publishSteadily(c client) {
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
		publishSteadily(connected[0])
		return
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		var running sync.WaitGroup
		start := time.Now()
		for number, c := range connected {
			running.Go(func() { run(c, *mode, number, each) })
		}
		running.Wait()
		fmt.Println(float64(each**clients) / time.Since(start).Seconds())
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}
