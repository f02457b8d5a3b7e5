// Package liftbridgetest starts a real Liftbridge server for the tests of an application, on Linux and macOS.
//
// The server is the program that the variable LIFTBRIDGE_TEST_PROGRAM names, or else `liftbridge` on the PATH. It listens only
// on loopback, on ports that the system chooses, and ends with the process that has started it, even if that is killed.
package liftbridgetest

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	liftbridge "liftbridge.invalid/sdk"
)

const (
	programVariable           = "LIFTBRIDGE_TEST_PROGRAM"
	startTimeout, stopTimeout = time.Minute, 10 * time.Second
	// guard forks a process that reads from our pipe, and then becomes the server. If the pipe ends without a line, we have
	// died, so that process kills the server and removes its directory.
	guard = `exec 3<&0; ( read -r word <&3 || { kill -KILL $$; rm -rf "$0"; } ) >/dev/null 2>&1 & exec "$@" 3<&- </dev/null`
)

// A Server is a running server with embedded NATS.
type Server struct {
	Address string // the host:port for clients
	NATSURL string
	// Client is connected to the server, and is closed with it.
	Client *liftbridge.Client

	directory string
	lifeline  *os.File
	process   *os.Process
	exited    chan struct{}
}

// Start starts a server without streams, which stops at the end of the test.
func Start(t testing.TB) *Server {
	t.Helper()
	s, err := NewServer(nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s
}

// NewServer starts a server that runs until Close, for example to share it from TestMain. The keys of the server's
// configuration in config, which may be nil, override the defaults for tests.
func NewServer(config map[string]any) (*Server, error) {
	program, err := exec.LookPath(cmp.Or(os.Getenv(programVariable), "liftbridge"))
	if err != nil {
		return nil, fmt.Errorf("liftbridgetest: the server's program is not found (%w); install it, as `pipx install .` in its "+
			"repository does, or set %s to its path", err, programVariable)
	}
	s := &Server{exited: make(chan struct{})}
	if s.directory, err = os.MkdirTemp("", "liftbridge-"); err == nil {
		err = s.start(program, config)
	}
	if err != nil {
		output, _ := os.ReadFile(s.path("server.log")) // it is missing if the program has not started
		return nil, errors.Join(fmt.Errorf("liftbridgetest: the server does not start: %w\n%s", err, output), s.Close())
	}
	return s, nil
}

func (s *Server) path(name string) string { return filepath.Join(s.directory, name) }

func (s *Server) configure(overrides map[string]any) error {
	config := map[string]any{
		"listen":                         "127.0.0.1:0",
		"nats.embedded.config":           s.path("nats.conf"),
		"clustering.raft.bootstrap.seed": true,
		"cursors.stream.partitions":      1,       // for consumer groups
		"streams.replication.factor.cap": 1,       // whatever the application asks for
		"streams.sync.policy":            "never", // tests do not need to survive a power loss
	}
	maps.Copy(config, overrides)
	encoded, err := json.Marshal(config) // JSON is YAML
	return errors.Join(err, os.WriteFile(s.path("liftbridge.yaml"), encoded, 0o600),
		os.WriteFile(s.path("nats.conf"), []byte("host: 127.0.0.1\nport: -1\n"), 0o600))
}

func (s *Server) start(program string, config map[string]any) error {
	if err := s.configure(config); err != nil {
		return err
	}
	// The path of a socket has at most about 100 bytes, which the usual temporary directory may exceed.
	short, err := os.MkdirTemp("/tmp", "liftbridge-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(short)
	notices, err := net.ListenPacket("unixgram", filepath.Join(short, "notify"))
	if err != nil {
		return err
	}
	defer notices.Close()
	log, err := os.Create(s.path("server.log"))
	if err != nil {
		return err
	}
	defer log.Close()
	input, lifeline, err := os.Pipe()
	if err != nil {
		return err
	}
	defer input.Close()
	command := exec.Command("/bin/sh", "-c", guard, s.directory, program, "--config", s.path("liftbridge.yaml"), "--data-dir", s.path("data"))
	command.Stdin, command.Stdout, command.Stderr = input, log, log
	isForAnother := func(variable string) bool { return strings.HasPrefix(variable, "LIFTBRIDGE_") }
	command.Env = append(slices.DeleteFunc(os.Environ(), isForAnother), "NOTIFY_SOCKET="+notices.LocalAddr().String())
	if err = command.Start(); err != nil {
		return errors.Join(err, lifeline.Close())
	}
	s.process, s.lifeline = command.Process, lifeline
	go func() {
		_ = command.Wait() // the log explains an early exit
		notices.Close()
		close(s.exited)
	}()
	if err = s.awaitReady(notices); err != nil {
		return err
	}
	s.Client, err = liftbridge.NewClient(liftbridge.Config{Addresses: []string{s.Address}, IgnoreEnvironment: true})
	return err
}

// awaitReady reads the addresses that the server reports with systemd's notification protocol.
func (s *Server) awaitReady(notices net.PacketConn) error {
	defer time.AfterFunc(startTimeout, func() { notices.Close() }).Stop()
	for buffer := make([]byte, 1<<16); ; {
		n, _, err := notices.ReadFrom(buffer)
		if err != nil {
			return fmt.Errorf("it has exited, or was not ready within %v", startTimeout)
		}
		if text, ok := strings.CutPrefix(string(buffer[:n]), "X_LIFTBRIDGE_ADDRESSES="); ok {
			var ready struct {
				Host string
				Port int
				NATS [1]string
			}
			err = json.Unmarshal([]byte(text), &ready)
			s.Address, s.NATSURL = net.JoinHostPort(ready.Host, strconv.Itoa(ready.Port)), ready.NATS[0]
			return err
		}
	}
}

// Close closes Client, stops the server, and removes its files.
func (s *Server) Close() (err error) {
	if s.Client != nil {
		err = s.Client.Close()
	}
	if s.process != nil { // these calls fail only if the process has already ended
		_ = s.process.Signal(syscall.SIGTERM)
		defer time.AfterFunc(stopTimeout, func() { _ = s.process.Kill() }).Stop()
		<-s.exited
		_, _ = s.lifeline.WriteString("\n")
		_ = s.lifeline.Close()
	}
	return errors.Join(err, os.RemoveAll(s.directory))
}
