// Package liftbridge is a client for liftbridge servers, with a producer, subscriptions, members of consumer groups and
// queue workers. Package pb has the generated stubs for everything else.
//
// Any server accepts any call, so the client connects only to the addresses that it was given. A call that fails
// temporarily, or whose server falls silent, continues at the next address.
package liftbridge

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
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
	minDataBytes       = 256 // more than the pings that a proxy answers itself
	callsPerConnection = 90  // HAProxy allows 100, and lets further ones wait forever
)

// Config describes how to reach a cluster. Only Addresses is required.
type Config struct {
	// Addresses has the host:port of servers or load balancers. Calls are spread over them.
	Addresses []string
	// TLS turns TLS on. It may have a client certificate.
	TLS *tls.Config
	// Token is asked for a bearer token at the start of each call, so it should cache one. It needs TLS.
	Token func(context.Context) (string, error)
	// Logger gets warnings about retries and removed messages. The default is slog.Default().
	Logger *slog.Logger
	// DialOptions are applied after the client's own.
	DialOptions []grpc.DialOption
}

// A Client holds the connections to a cluster. It is safe for concurrent use.
type Client struct {
	addresses []string
	transport credentials.TransportCredentials
	options   []grpc.DialOption
	log       *slog.Logger
	current   atomic.Uint32 // the turn of the address that the stubs use

	mu          sync.Mutex
	connections []*connection
	closed      bool

	leadersMu sync.Mutex
	leaders   leaders
}

type connection struct {
	*grpc.ClientConn
	address string
	arrived atomic.Pointer[time.Time] // when data last came; only an exclusive connection records that
	// Client.mu guards these.
	calls   int
	retired bool
}

// NewClient returns a client, which connects when it is first used.
func NewClient(config Config) (*Client, error) {
	if len(config.Addresses) == 0 {
		return nil, errors.New("liftbridge: no address was given")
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
	}
	if config.Token != nil {
		if config.TLS == nil {
			return nil, errors.New("liftbridge: a token needs TLS")
		}
		options = append(options, grpc.WithPerRPCCredentials(bearer(config.Token)))
	}
	c := &Client{addresses: slices.Clone(config.Addresses), transport: transport,
		options: append(options, config.DialOptions...), log: cmp.Or(config.Logger, slog.Default())}
	c.current.Store(otherTurns.next())
	for _, address := range c.addresses { // reports an invalid address now
		conn, err := c.acquire(address, false)
		if err != nil {
			return nil, errors.Join(err, c.Close())
		}
		c.release(conn, false)
	}
	return c, nil
}

// Close closes the connections. Close producers and stop consumers first, because they would fail with ErrClosed.
func (c *Client) Close() (err error) {
	c.mu.Lock()
	connections := c.connections
	c.connections, c.closed = nil, true
	c.mu.Unlock()
	for _, conn := range connections {
		err = errors.Join(err, conn.Close())
	}
	return err
}

// acquire returns a connection for a call. On an exclusive one, each part of a response shows that the server is alive.
// On a shared one, a proxy could have got the data from another server.
func (c *Client) acquire(address string, exclusive bool) (*connection, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, ErrClosed
	}
	for _, conn := range c.connections {
		if !exclusive && conn.address == address && !conn.retired && conn.calls < callsPerConnection {
			conn.calls++
			return conn, nil
		}
	}
	conn, transport := &connection{address: address, calls: 1, retired: exclusive}, c.transport
	if exclusive {
		transport = watchedTransport{transport, conn}
	}
	opened, err := grpc.NewClient(address, append([]grpc.DialOption{grpc.WithTransportCredentials(transport)}, c.options...)...)
	if err != nil {
		return nil, fmt.Errorf("liftbridge: %w", err)
	}
	conn.ClientConn = opened
	c.connections = append(c.connections, conn)
	return conn, nil
}

// release ends a call. If that has fallen silent, the connection gets no new calls and closes after its last one,
// because only a new connection lets a TCP balancer choose another server.
func (c *Client) release(conn *connection, silent bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	conn.calls--
	if conn.retired = conn.retired || silent; conn.retired && conn.calls == 0 {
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

type bearer func(context.Context) (string, error)

func (bearer) RequireTransportSecurity() bool { return true }

func (b bearer) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	token, err := b(ctx)
	if err != nil {
		return nil, status.Errorf(codes.Unauthenticated, "no token: %v", err)
	}
	return map[string]string{"authorization": "Bearer " + token}, nil
}

// API returns the generated stub. Its unary calls fail with an *Error and are not retried, but see Call.
func (c *Client) API() pb.APIClient { return pb.NewAPIClient(stubs{c}) }

// Queue is like API, for the service of work queues.
func (c *Client) Queue() pb.QueueClient { return pb.NewQueueClient(stubs{c}) }

// stubs sends calls to one address, and moves to the next when an error says that another server may do better.
type stubs struct{ *Client }

func (s stubs) use(call func(*connection) error) error {
	turn := s.current.Load()
	conn, err := s.acquire(s.address(turn), false)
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
	}
}

// EnsureStream creates a stream unless one of that name exists, whatever its settings. The subject defaults to the name.
func (c *Client) EnsureStream(ctx context.Context, request *pb.CreateStreamRequest) error {
	if request.Subject == "" && len(request.MoreSubjects) == 0 {
		request = proto.CloneOf(request)
		request.Subject = request.Name
	}
	var warnings warnings
	_, err := Call(ctx, func(ctx context.Context, request *pb.CreateStreamRequest, _ ...grpc.CallOption) (any, error) {
		response, err := c.API().CreateStream(ctx, request)
		if failure := asError(err); failure != nil && failure.temporary() && warnings.due(err.Error()) {
			c.log.Warn("liftbridge: cannot create the stream yet", "stream", request.Name, "error", err)
		}
		return response, err
	}, request)
	if errors.Is(err, ReasonAlreadyExists) {
		return nil
	}
	return err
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
	conn, err := c.acquire(address, false)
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
