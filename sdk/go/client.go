// Package liftbridge is a client for liftbridge servers, with a producer, subscriptions, members of consumer groups,
// queue workers and keyed streams. Package pb has the generated stubs for everything else, and package liftbridgetest
// starts a server for tests.
//
// Any server accepts any call, so the client connects only to the addresses that it was given. A call that fails
// temporarily, or whose server falls silent, continues at the next address.
package liftbridge

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"liftbridge.invalid/sdk/pb"
)

const (
	connectTimeout     = 3 * time.Second // a frozen server accepts TCP connections, but completes no handshake
	lookupTimeout      = 2 * time.Second
	maxResponseBytes   = 72 << 20
	minDataBytes       = 256         // more than the pings that a proxy answers itself
	callsPerConnection = 90          // HAProxy allows 100, and lets further ones wait forever
	resolveInterval    = time.Second // how often a name is resolved again while no connection succeeds
)

// A Client holds the connections to a cluster. It is safe for concurrent use.
type Client struct {
	addresses []string
	transport credentials.TransportCredentials
	options   []grpc.DialOption
	log       *slog.Logger
	hooks     Hooks
	current   atomic.Uint32 // the turn of the address that the stubs use

	mu          sync.Mutex
	connections []*connection
	producers   []*Producer
	readers     []*reader
	appenders   []appender // those that are idle
	closing     bool       // no producer or reader may start
	// Whether Close has left the producers open for handlers that were still running.
	lastReaderCloses bool
	closed           bool // no call may start

	leadersMu sync.Mutex
	leaders   leaders
}

type connection struct {
	*grpc.ClientConn
	address  string
	compress bool // gRPC compresses either all requests of a connection or none
	created  time.Time
	arrived  atomic.Pointer[time.Time] // when data last came; only an exclusive connection records that
	// Client.mu guards these.
	calls   int
	retired bool
}

// NewClient returns a client, which connects when it is first used. It fails if a setting can never work.
func NewClient(config Config) (*Client, error) {
	if err := config.resolve(); err != nil {
		return nil, fmt.Errorf("liftbridge: %w", err)
	}
	transport := insecure.NewCredentials()
	if config.TLS != nil {
		transport = credentials.NewTLS(config.TLS)
	}
	options := []grpc.DialOption{
		// On a narrow link, a ping waits behind a batch, so its timeout is long. Calls notice silence by themselves.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: time.Minute}),
		grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: connectTimeout,
			Backoff: backoff.Config{BaseDelay: minDelay, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second}}),
		grpc.WithDisableServiceConfig(),
		// With gRPC's default buffers and windows, a batch would take many system calls and round trips.
		grpc.WithWriteBufferSize(512 << 10), grpc.WithReadBufferSize(512 << 10),
		grpc.WithStaticStreamWindowSize(4 << 20), grpc.WithStaticConnWindowSize(64 << 20),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)),
		grpc.WithDecompressor(zstdDecompressor{}),
	}
	if config.Token != nil {
		options = append(options, grpc.WithPerRPCCredentials(bearer(config.Token)))
	}
	c := &Client{addresses: config.Addresses, transport: transport, hooks: config.Hooks,
		options: append(options, config.DialOptions...), log: cmp.Or(config.Logger, slog.Default())}
	c.current.Store(otherTurns.next())
	conn, err := c.acquire(c.address(c.current.Load()), false, false) // reports invalid DialOptions now
	if err != nil {
		return nil, err
	}
	c.release(conn, false)
	return c, nil
}

// acquire returns a connection for a call. On an exclusive one, each part of a response shows that the server is alive.
// On a shared one, a proxy could have got the data from another server.
func (c *Client) acquire(address string, exclusive, compress bool) (*connection, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, ErrClosed
	}
	for _, conn := range c.connections {
		if !exclusive && conn.address == address && conn.compress == compress && !conn.retired && conn.calls < callsPerConnection {
			conn.calls++
			return conn, nil
		}
	}
	conn := &connection{address: address, compress: compress, created: time.Now(), calls: 1, retired: exclusive}
	transport := c.transport
	if exclusive {
		transport = watchedTransport{transport, conn}
	}
	options := []grpc.DialOption{grpc.WithTransportCredentials(transport)}
	if compress {
		options = append(options, grpc.WithCompressor(zstdCompressor{}))
	}
	target := url.URL{Scheme: "dns", Path: "/" + address} // or else gRPC would take a host named "unix" for a scheme
	opened, err := grpc.NewClient(target.String(), append(options, c.options...)...)
	if err != nil {
		return nil, fmt.Errorf("liftbridge: %w", err)
	}
	conn.ClientConn = opened
	c.connections = append(c.connections, conn)
	return conn, nil
}

// release ends a call. A retired connection gets no new calls and closes after its last one. It is retired if the call
// has fallen silent, because only a new connection lets a TCP balancer choose another server. It is also retired if it
// cannot connect, because gRPC would keep the old IP address of a name for 30 s.
func (c *Client) release(conn *connection, silent bool) {
	unreachable := conn.GetState() == connectivity.TransientFailure && time.Since(conn.created) >= resolveInterval
	c.mu.Lock()
	defer c.mu.Unlock()
	conn.calls--
	if conn.retired = conn.retired || silent || unreachable; conn.retired && conn.calls == 0 {
		c.connections = slices.DeleteFunc(c.connections, func(other *connection) bool { return other == conn })
		go conn.Close() // it can wait for a write to the silent server
	}
}

func (c *Client) address(turn uint32) string { return c.addresses[turn%uint32(len(c.addresses))] }

// watchedTransport records when data arrives, because gRPC reports only whole responses.
type watchedTransport struct {
	credentials.TransportCredentials
	owner *connection
}

func (t watchedTransport) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return t.TransportCredentials.ClientHandshake(ctx, authority, watchedSocket{raw, t.owner})
}

type watchedSocket struct {
	net.Conn
	owner *connection
}

func (s watchedSocket) Read(buffer []byte) (int, error) {
	n, err := s.Conn.Read(buffer)
	if now := time.Now(); n >= minDataBytes {
		s.owner.arrived.Store(&now)
	}
	return n, err
}

// API returns the generated stub. Its unary calls fail with an *Error and are not retried, but see Call.
func (c *Client) API() pb.APIClient { return pb.NewAPIClient(stubs{c}) }

// Queue is like API, for the service of work queues.
func (c *Client) Queue() pb.QueueClient { return pb.NewQueueClient(stubs{c}) }

// stubs sends calls to one address, and moves to the next when an error says that another server may do better.
type stubs struct{ *Client }

func (s stubs) use(call func(*connection) error) error {
	turn := s.current.Load()
	conn, err := s.acquire(s.address(turn), false, false)
	if err != nil {
		return err
	}
	began := time.Now()
	err = call(conn)
	s.release(conn, status.Code(err) == codes.DeadlineExceeded && time.Since(began) >= maxSilence)
	if failure := asError(err); failure != nil && failure.Class == ClassReconnect {
		s.current.CompareAndSwap(turn, turn+1)
	}
	return err
}

func (s stubs) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	return s.use(func(conn *connection) error {
		var trailer metadata.MD
		err := conn.Invoke(ctx, method, request, response, append(slices.Clip(options), grpc.Trailer(&trailer))...)
		if message, ok := request.(proto.Message); ok && status.Code(err) == codes.Internal {
			if _, err := proto.Marshal(message); err != nil { // gRPC's own error looks like a temporary one
				return invalid("the request cannot be encoded: %v", err)
			}
		}
		return callError(err, trailer)
	})
}

func (s stubs) NewStream(ctx context.Context, description *grpc.StreamDesc, method string,
	options ...grpc.CallOption) (stream grpc.ClientStream, err error) {
	err = s.use(func(conn *connection) error {
		s.mu.Lock()
		conn.calls++ // the stream outlives this function
		s.mu.Unlock()
		release := sync.OnceFunc(func() { s.release(conn, false) })
		finish := grpc.OnFinish(func(error) { release() })
		if stream, err = conn.NewStream(ctx, description, method, append(slices.Clip(options), finish)...); err != nil {
			release()
		}
		return callError(err, nil)
	})
	return stream, err
}

// Call makes a unary call of Client.API or Client.Queue, and retries it until it succeeds, fails permanently, or ctx
// ends. The request must be safe to repeat, so give a Publish or an Append a message id.
func Call[In, Out any](ctx context.Context, method func(context.Context, In, ...grpc.CallOption) (Out, error),
	request In) (Out, error) {
	return retry(ctx, &Hooks{}, "", method, request)
}

// retry is Call for the library's own calls, whose retries are reported to a hook.
func retry[In, Out any](ctx context.Context, hooks *Hooks, what string,
	method func(context.Context, In, ...grpc.CallOption) (Out, error), request In) (Out, error) {
	var retries retries
	for {
		attempt, cancel := context.WithTimeout(ctx, 10*time.Second)
		response, err := method(attempt, request)
		cancel()
		if err == nil || !retries.allow(err) {
			return response, err
		}
		if !retries.wait(ctx) {
			return response, fmt.Errorf("%w; the last attempt has failed with %w", context.Cause(ctx), err)
		}
		hooks.retried(what, err)
	}
}

// leaders is the result of the last lookup, which the calls to all partitions of a stream share.
type leaders struct {
	stream    string
	expires   time.Time
	addresses map[int32]string
}

// leadersOf asks a server for the addresses of a stream's leaders. They only save a hop, so a failure returns none.
func (c *Client) leadersOf(ctx context.Context, address, stream string) map[int32]string {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	c.leadersMu.Lock()
	defer c.leadersMu.Unlock()
	if c.leaders.stream == stream && time.Now().Before(c.leaders.expires) {
		return c.leaders.addresses
	}
	conn, err := c.acquire(address, false, false)
	if err != nil {
		return nil
	}
	defer c.release(conn, false)
	known, _ := pb.NewAPIClient(conn).FetchMetadata(ctx, &pb.FetchMetadataRequest{Streams: []string{stream}})
	brokers, addresses := map[string]string{}, map[int32]string{}
	for _, broker := range known.GetBrokers() {
		brokers[broker.Id] = net.JoinHostPort(broker.Host, strconv.Itoa(int(broker.Port)))
	}
	for _, found := range known.GetStreamMetadata() {
		for number, partition := range found.Partitions {
			addresses[number] = brokers[partition.Leader]
		}
	}
	c.leaders = leaders{stream, time.Now().Add(time.Second), addresses}
	return addresses
}
