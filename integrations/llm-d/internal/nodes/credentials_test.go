package nodes

import (
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"k8s.io/client-go/util/cert"
)

func TestARenewedTokenIsUsedAtOnce(t *testing.T) {
	path := filepath.Join(t.TempDir(), "token")
	require.NoError(t, os.WriteFile(path, []byte("first\n"), 0o600))
	node := startNode(t)
	pool := connect(t, Config{TokenFile: path}, node)

	for _, step := range []struct{ content, want string }{
		{"first\n", "Bearer first"},
		{"second", "Bearer second"},
		{"", "Bearer second"},
		{"\ufeffmarked\r\n", "Bearer marked"},
		{"\xff\xfew\x00i\x00d\x00e\x00\r\x00\n\x00", "Bearer wide"},
	} {
		require.NoError(t, os.WriteFile(path, []byte(step.content), 0o600))
		send(t, pool, 1)
		assert.Equal(t, []string{step.want}, node.authorization.Load())
	}
}

// issue writes a certificate of a new authority into the files, and returns the
// option of a server that shows that certificate and requires it from its clients.
func issue(t *testing.T, files TLSConfig) grpc.ServerOption {
	chain, key, err := cert.GenerateSelfSignedCertKey("kvindex.test", nil, nil)
	require.NoError(t, err)
	for path, content := range map[string][]byte{files.CAFile: chain, files.CertFile: chain, files.KeyFile: key} {
		require.NoError(t, os.WriteFile(path, content, 0o600))
	}
	pair, err := tls.X509KeyPair(chain, key)
	require.NoError(t, err)
	return grpc.Creds(credentials.NewTLS(&tls.Config{
		Certificates: []tls.Certificate{pair},
		ClientAuth:   tls.RequireAnyClientCert,
		VerifyConnection: func(state tls.ConnectionState) error {
			if !state.PeerCertificates[0].Equal(pair.Leaf) {
				return x509.UnknownAuthorityError{}
			}
			return nil
		},
	}))
}

func TestRenewedCertificatesAreUsedForTheNextConnection(t *testing.T) {
	folder := t.TempDir()
	files := TLSConfig{
		CAFile:     filepath.Join(folder, "ca.crt"),
		CertFile:   filepath.Join(folder, "tls.crt"),
		KeyFile:    filepath.Join(folder, "tls.key"),
		ServerName: "kvindex.test",
	}
	node := startNode(t, issue(t, files))
	pool := connect(t, Config{TLS: &files}, node)
	assert.Equal(t, map[codes.Code]int{codes.OK: 1}, send(t, pool, 1))

	node.server.Stop()
	startNodeAt(t, node.address, issue(t, files))
	eventually(t, "the restarted node answers", func() bool {
		probeAll(t, pool)
		return send(t, pool, 1)[codes.OK] == 1
	})

	files.ServerName = "other.test"
	assert.Equal(t, map[codes.Code]int{codes.Unavailable: 1}, send(t, connect(t, Config{TLS: &files}, node), 1))
}
