package liftbridge

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/encoding"

	"liftbridge.invalid/sdk/pb"
)

// resolved describes a configuration, or its error, under variables of the form NAME=VALUE.
func resolved(t *testing.T, config Config, variables ...string) string {
	for _, name := range strings.Fields("SERVER CONTEXT TLS TLS_CA TLS_CERT TLS_KEY TOKEN TOKEN_FILE") {
		t.Setenv(variablePrefix+name, "")
	}
	for _, variable := range variables {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(variablePrefix+name, value)
	}
	if err := config.resolve(); err != nil {
		return err.Error()
	}
	token := "none"
	if config.Token != nil {
		token = must(bearer(config.Token).token(t.Context()))
	}
	return fmt.Sprint(config.Addresses, " ", config.TLS != nil, " ", token)
}

func TestSettingsComeFromOptionsAndThenFromVariables(t *testing.T) {
	private, public := filepath.Join(t.TempDir(), "private"), filepath.Join(t.TempDir(), "public")
	must(0, os.WriteFile(private, []byte("\ufeff\n filed\r\n# a comment\n"), 0o600))
	must(0, errors.Join(os.WriteFile(public, []byte("filed"), 0o600), os.Chmod(public, 0o644)))
	t.Setenv("HOME", filepath.Dir(private))
	at := func(addresses ...string) Config { return Config{Addresses: addresses} }
	given := Config{Token: func(context.Context) (string, error) { return "given\n", nil }}
	for _, c := range [][2]string{
		{resolved(t, at()), "[127.0.0.1:9292] false none"},
		{resolved(t, at(), "SERVER=a:1, [::1]:2,", "TLS=Yes"), "[a:1 [::1]:2] true none"},
		{resolved(t, at("a:1,b:2", "c:3"), "SERVER=d:4", "CONTEXT=prod"), "[a:1 b:2 c:3] false none"},
		{resolved(t, at(), "TLS=off", "TLS_CA=missing"), "[127.0.0.1:9292] false none"},
		{resolved(t, at(), "TOKEN_FILE=~/private"), "[127.0.0.1:9292] false filed"},
		{resolved(t, at("localhost:1,[::1]:1"), "TOKEN=set", "TOKEN_FILE="+private), "false set"},
		{resolved(t, given, "TOKEN=set"), "false given"},
		{resolved(t, Config{IgnoreEnvironment: true}, "SERVER=a:1", "TLS=1", "TOKEN=set"), "[127.0.0.1:9292] false none"},
		{resolved(t, at("")), "has no address"},
		{resolved(t, at("a")), "not of the form host:port"},
		{resolved(t, at("a:65536")), "not of the form host:port"},
		{resolved(t, at(), "SERVER=http://a:1"), "LIFTBRIDGE_CLIENT_SERVER: the address"},
		{resolved(t, at(), "CONTEXT=prod"), "does not read saved contexts"},
		{resolved(t, at(), "TLS=maybe"), "set it to true or false"},
		{resolved(t, at(), "TLS_CA="+private), "has no certificate"},
		{resolved(t, at(), "TLS_KEY="+private), "without a certificate"},
		{resolved(t, at("127.0.0.1:1,a:1"), "TOKEN=set"), "not sent to a:1 in plain text"},
		{resolved(t, at(), `TOKEN="set"`), "begins with a quote"},
		{resolved(t, at(), "TOKEN=s\u00e9t"), "printable ASCII"},
		{resolved(t, at(), "TOKEN_FILE="+public), "chmod 600"},
		{resolved(t, at(), "TOKEN_FILE="+private+"-missing"), "no such file"},
	} {
		if !strings.Contains(c[0], c[1]) {
			t.Errorf("got %q instead of %q", c[0], c[1])
		}
	}
}

func TestWhatCanNeverWorkIsRefusedWithoutRetries(t *testing.T) {
	new(script).run(t, func(t *testing.T, client *Client) {
		ctx, streams := t.Context(), []string{"s"}
		_, producer := client.NewProducer(ProducerConfig{})
		for i, err := range []error{
			producer,
			client.Consume(ctx, Member{Streams: streams}, ignore),
			client.Consume(ctx, Member{Group: "g"}, ignore),
			client.Consume(ctx, Member{Group: "g", Streams: streams, ID: "\xff"}, ignore),
			client.Consume(ctx, Member{Group: "g", Streams: streams, Timeout: 30}, ignore),
			client.Consume(ctx, Member{Group: "g", Streams: streams}, nil),
			client.Subscribe(ctx, Subscription{Stream: "\xff"}, ignore),
			client.Subscribe(ctx, Subscription{Stream: "s", Partition: -1}, ignore),
			client.Subscribe(ctx, Subscription{Stream: "s", Headers: map[string][]byte{"\xff": nil}}, ignore),
			client.Work(ctx, Worker{Stream: "s"}, func(Job) error { return nil }),
			client.Work(ctx, Worker{Stream: "s", Group: "g", Concurrency: -1}, func(Job) error { return nil }),
			client.Work(ctx, Worker{Stream: "s", Group: "g", RetryDelay: 5}, func(Job) error { return nil }),
			client.Consume(ctx, Member{Group: "g", Streams: streams, Concurrency: -1}, ignore),
			client.Subscribe(ctx, Subscription{Stream: "s", Start: AtOffset(2), Stop: StopAtOffset(1)}, ignore),
			client.Subscribe(ctx, Subscription{Stream: "s", Stop: StopAtTime(time.Now().Add(time.Hour))}, ignore),
			new(Pauses).Pause("", 0),
			Batch{}.Commit(Record{}),
			client.EnsureStream(ctx, &pb.CreateStreamRequest{Name: "\xff"}),
		} {
			if !errors.Is(err, ReasonInvalidArgument) {
				t.Errorf("case %d: got %v", i, err)
			}
		}
	})
}

func TestImportRegistersNoCompressor(t *testing.T) {
	equal(t, encoding.GetCompressor(zstdName), "<nil>")
}
