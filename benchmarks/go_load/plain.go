// The modes for plain_messages.py. The value of a message begins with its publisher and its number, counted from 0.
package main

import (
	"encoding/binary"
	"fmt"
	"io"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
)

// publishPlain publishes to the subject -prefix without acks until standard input ends, and prints how many messages it
// has sent. The publishers are spread over the NATS servers in -address, and take turns every millisecond.
func publishPlain() {
	servers := strings.Split(*address, ",")
	connections, numbers := make([]*nats.Conn, *clients), make([]uint32, *clients)
	for i := range connections {
		// A publisher that reconnects loses messages itself, so it must fail instead.
		connections[i] = must(nats.Connect(servers[i%len(servers)], nats.NoReconnect()))
	}
	var stopped atomic.Bool
	go func() { must(io.Copy(io.Discard, os.Stdin)); stopped.Store(true) }()
	fmt.Println("ready")
	value, start, sent := make([]byte, *size), time.Now(), 0
	for publisher := 0; !stopped.Load(); publisher = (publisher + 1) % *clients {
		time.Sleep(time.Millisecond)
		for due := int(time.Since(start).Seconds() * float64(*rate)); sent < due; sent++ {
			binary.BigEndian.PutUint32(value, uint32(publisher))
			binary.BigEndian.PutUint32(value[4:], numbers[publisher])
			check(connections[publisher].Publish(*prefix, value))
			numbers[publisher]++
		}
	}
	for _, connection := range connections {
		check(connection.Flush())
	}
	fmt.Println(sent)
}

// audit reads -messages of the stream -prefix. It prints how many are distinct, how many repeat an earlier one, and how
// many of the distinct ones follow a later message of their publisher. Empty messages do not count.
func audit(c client) {
	seen := make([][]bool, *clients)
	var distinct, doubled, reordered int
	c.replay(*prefix, *messages, func(value []byte) {
		if len(value) == 0 {
			return
		}
		publisher, number := binary.BigEndian.Uint32(value), int(binary.BigEndian.Uint32(value[4:]))
		if missing := number + 1 - len(seen[publisher]); missing > 0 {
			seen[publisher] = append(seen[publisher], make([]bool, missing)...)
		} else if seen[publisher][number] {
			doubled++
			return
		} else {
			reordered++
		}
		seen[publisher][number] = true
		distinct++
	})
	fmt.Println(distinct, doubled, reordered)
}
