package nodes

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync/atomic"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// TLSConfig names files in PEM format. They are read for each new connection,
// so renewing them needs no restart.
type TLSConfig struct {
	// CAFile has the authorities that sign the nodes' certificates. The default is the public ones.
	CAFile string `json:"caFile"`
	// CertFile and KeyFile are the client certificate and its key, if the nodes require one.
	CertFile string `json:"certFile"`
	KeyFile  string `json:"keyFile"`
	// ServerName is the name in the nodes' certificates. The default is the host in [Config.Nodes].
	ServerName string `json:"serverName"`
}

// credentialOptions checks the files of the token and of TLS, and returns the options that use them.
func credentialOptions(config Config) ([]grpc.DialOption, error) {
	transport := insecure.NewCredentials()
	if config.TLS != nil {
		if _, err := config.TLS.load(); err != nil {
			return nil, err
		}
		transport = renewedTLS{TransportCredentials: credentials.NewTLS(nil), files: *config.TLS}
	}
	options := []grpc.DialOption{grpc.WithTransportCredentials(transport)}
	if config.TokenFile != "" {
		token := &renewedToken{path: config.TokenFile}
		if err := token.reload(); err != nil {
			return nil, err
		}
		options = append(options, grpc.WithPerRPCCredentials(token))
	}
	return options, nil
}

func (c TLSConfig) load() (*tls.Config, error) {
	config := new(tls.Config)
	if c.CAFile != "" {
		authorities, err := readText(c.CAFile)
		if err != nil {
			return nil, fmt.Errorf("tls.caFile: %w; mount the certificate of the nodes' authority there", err)
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(authorities) {
			return nil, fmt.Errorf("tls.caFile: %s has no certificate; it must be in PEM format", c.CAFile)
		}
	}
	if (c.CertFile == "") != (c.KeyFile == "") {
		return nil, errors.New("tls.certFile and tls.keyFile belong together; set both or neither")
	}
	if c.CertFile != "" {
		pair, err := c.keyPair()
		if err != nil {
			return nil, fmt.Errorf("tls.certFile and tls.keyFile: %w; they must be a certificate and its key in PEM format", err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

func (c TLSConfig) keyPair() (tls.Certificate, error) {
	certificate, err := readText(c.CertFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := readText(c.KeyFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(certificate, key)
}

// maxFileBytes is the size limit of a file with a token, a key or certificates.
const maxFileBytes = 4 << 20

// readText returns a file's text without a byte order mark, and converted from UTF-16 if the mark says so.
func readText(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(transform.NewReader(file, unicode.BOMOverride(transform.Nop)), maxFileBytes+1))
	if len(text) > maxFileBytes {
		return nil, fmt.Errorf("%s is larger than the limit of %d MiB", path, maxFileBytes>>20)
	}
	return text, err
}

// renewedTLS reads its files for each handshake.
type renewedTLS struct {
	credentials.TransportCredentials
	files TLSConfig
}

func (r renewedTLS) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	config, err := r.files.load()
	if err != nil {
		return nil, nil, err
	}
	if r.files.ServerName != "" {
		authority = r.files.ServerName
	}
	return credentials.NewTLS(config).ClientHandshake(ctx, authority, conn)
}

func (r renewedTLS) Clone() credentials.TransportCredentials {
	return r
}

// renewedToken reads its file for each call.
type renewedToken struct {
	path string
	last atomic.Pointer[string]
}

func (t *renewedToken) reload() error {
	content, err := readText(t.path)
	if err != nil {
		return fmt.Errorf("tokenFile: %w; mount the Secret with the token there", err)
	}
	token := strings.TrimSpace(string(content))
	isInvalid := func(r rune) bool { return r <= ' ' || r > '~' }
	if token == "" || strings.ContainsFunc(token, isInvalid) {
		return fmt.Errorf("tokenFile: %s must contain one token and nothing else", t.path)
	}
	t.last.Store(&token)
	return nil
}

func (t *renewedToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	// The file may be missing or empty while it is replaced. The last token then stays in use.
	_ = t.reload()
	return map[string]string{"authorization": "Bearer " + *t.last.Load()}, nil
}

// RequireTransportSecurity returns false, because nodes accept tokens without TLS too.
func (*renewedToken) RequireTransportSecurity() bool {
	return false
}
