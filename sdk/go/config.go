// Addresses, tokens and environment variables mean the same here as they do to the command line.

package liftbridge

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// DefaultAddress is used if neither Config nor the environment has an address.
const DefaultAddress = "127.0.0.1:9292"

const (
	variablePrefix = "LIFTBRIDGE_CLIENT_"
	maxTokenLength = 1024
)

// Config describes how to reach a cluster. If Addresses, TLS or Token is not set, it comes from the environment
// variables of the command line.
type Config struct {
	// Addresses has the host:port of servers or load balancers. Each string may list several, separated by commas. Calls
	// are spread over them. The default is LIFTBRIDGE_CLIENT_SERVER, or else 127.0.0.1:9292.
	Addresses []string
	// TLS turns TLS on. It may have a client certificate. The default comes from LIFTBRIDGE_CLIENT_TLS,
	// LIFTBRIDGE_CLIENT_TLS_CA, LIFTBRIDGE_CLIENT_TLS_CERT and LIFTBRIDGE_CLIENT_TLS_KEY.
	TLS *tls.Config
	// Token is asked for a bearer token at the start of each call. It may return the whole content of a token file. A
	// token needs TLS unless all addresses are loopback addresses. The default is LIFTBRIDGE_CLIENT_TOKEN, or else the
	// current content of LIFTBRIDGE_CLIENT_TOKEN_FILE.
	Token func(context.Context) (string, error)
	// IgnoreEnvironment turns the variables off, for example because they describe another cluster.
	IgnoreEnvironment bool
	// Logger gets warnings about retries, hung handlers and removed messages. The default is slog.Default().
	Logger *slog.Logger
	// Hooks are for metrics and tracing.
	Hooks Hooks
	// DialOptions are applied after the client's own.
	DialOptions []grpc.DialOption
}

// resolve fills in what is not set, and leaves one valid address in each item of Addresses.
func (c *Config) resolve() (err error) {
	if c.Addresses, err = c.addresses(); err != nil {
		return err
	}
	if c.TLS == nil {
		if c.TLS, err = c.defaultTLS(); err != nil {
			return err
		}
	}
	if c.Token == nil {
		if c.Token, err = c.defaultToken(); err != nil {
			return err
		}
	}
	for _, address := range c.Addresses {
		if c.Token != nil && c.TLS == nil && !isLoopback(address) {
			return fmt.Errorf("the token is not sent to %s in plain text; set Config.TLS or %sTLS", address, variablePrefix)
		}
	}
	return nil
}

func (c *Config) variable(name string) string {
	if c.IgnoreEnvironment {
		return ""
	}
	return strings.TrimSpace(os.Getenv(variablePrefix + name))
}

// path returns a variable that names a file.
func (c *Config) path(name string) string {
	path := c.variable(name)
	if home, err := os.UserHomeDir(); err == nil && strings.HasPrefix(path, "~/") {
		return filepath.Join(home, path[2:])
	}
	return path
}

func (c *Config) addresses() (addresses []string, err error) {
	source, list := "Config.Addresses", strings.Join(c.Addresses, ",")
	if len(c.Addresses) == 0 {
		source, list = variablePrefix+"SERVER", c.variable("SERVER")
		if list == "" && c.variable("CONTEXT") != "" {
			return nil, fmt.Errorf("%sCONTEXT is set, but the library does not read saved contexts; set %s", variablePrefix, source)
		}
		list = cmp.Or(list, DefaultAddress)
	}
	for address := range strings.SplitSeq(list, ",") {
		if address = strings.TrimSpace(address); isAddress(address) {
			addresses = append(addresses, address)
		} else if address != "" {
			return nil, fmt.Errorf("%s: the address %q is not of the form host:port, such as %s", source, address, DefaultAddress)
		}
	}
	if len(addresses) == 0 {
		return nil, fmt.Errorf("%s has no address; give one such as %s", source, DefaultAddress)
	}
	return addresses, nil
}

func isAddress(address string) bool {
	host, port, _ := net.SplitHostPort(address)
	number, err := strconv.ParseUint(port, 10, 16)
	return err == nil && number > 0 && host != "" && !strings.ContainsAny(host, "/ \t\r\n")
}

func isLoopback(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	return strings.EqualFold(host, "localhost") || net.ParseIP(host).IsLoopback()
}

func (c *Config) defaultTLS() (*tls.Config, error) {
	ca, certificate, key := c.path("TLS_CA"), c.path("TLS_CERT"), c.path("TLS_KEY")
	switch strings.ToLower(c.variable("TLS")) {
	case "1", "true", "yes", "on":
	case "0", "false", "no", "off":
		return nil, nil
	case "":
		if cmp.Or(ca, certificate, key) == "" {
			return nil, nil
		}
	default:
		return nil, fmt.Errorf("%sTLS is %q; set it to true or false", variablePrefix, c.variable("TLS"))
	}
	config := new(tls.Config)
	if ca != "" {
		config.RootCAs = x509.NewCertPool()
		if pem, err := os.ReadFile(ca); err != nil {
			return nil, fmt.Errorf("%sTLS_CA: %w", variablePrefix, err)
		} else if !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%sTLS_CA: %s has no certificate; give a PEM file", variablePrefix, ca)
		}
	}
	if certificate != "" {
		pair, err := tls.LoadX509KeyPair(certificate, cmp.Or(key, certificate))
		if err != nil {
			return nil, fmt.Errorf("%sTLS_CERT: %w; give PEM files, and the certificate's own key", variablePrefix, err)
		}
		config.Certificates = []tls.Certificate{pair}
	} else if key != "" {
		return nil, fmt.Errorf("%[1]sTLS_KEY is set without a certificate; set %[1]sTLS_CERT too", variablePrefix)
	}
	return config, nil
}

func (c *Config) defaultToken() (bearer, error) {
	name, source := "TOKEN", bearer(nil)
	if token := c.variable(name); token != "" {
		source = func(context.Context) (string, error) { return token, nil }
	} else if path := c.path("TOKEN_FILE"); path != "" {
		name, source = "TOKEN_FILE", func(context.Context) (string, error) {
			content, err := os.ReadFile(path)
			return string(content), err
		}
		if info, err := os.Stat(path); err == nil && info.Mode()&0o007 != 0 && runtime.GOOS != "windows" {
			return nil, fmt.Errorf("%s: every user of this machine can access the file; `chmod 600 %s` keeps it private",
				variablePrefix+name, path)
		}
	} else {
		return nil, nil
	}
	if _, err := source.token(context.Background()); err != nil {
		return nil, fmt.Errorf("%s: %w", variablePrefix+name, err)
	}
	return source, nil
}

type bearer func(context.Context) (string, error)

// token returns the first line that is not blank. Its errors never contain the token.
func (b bearer) token(ctx context.Context) (string, error) {
	token, err := b(ctx)
	if err != nil {
		return "", err
	}
	token = strings.TrimSpace(strings.TrimPrefix(token, "\ufeff"))
	if end := strings.IndexAny(token, "\r\n"); end >= 0 {
		token = strings.TrimSpace(token[:end])
	}
	if token == "" || len(token) > maxTokenLength || strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r > '~' }) {
		return "", fmt.Errorf("a token has 1 to %d printable ASCII characters; use what `liftbridge token create` wrote", maxTokenLength)
	} else if strings.ContainsAny(token[:1], "\"'`") {
		return "", errors.New("the token begins with a quote; remove it")
	}
	return token, nil
}

// RequireTransportSecurity leaves that check to Config.resolve, which allows loopback addresses.
func (bearer) RequireTransportSecurity() bool { return false }

func (b bearer) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	token, err := b.token(ctx)
	if err != nil {
		return nil, status.Errorf(codes.Unauthenticated, "no token: %v", err)
	}
	return map[string]string{"authorization": "Bearer " + token}, nil
}
