package client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials"
)

// The files that cairn user add and cairn cert create write to a directory, all in PEM.
const (
	CAFile   = "ca.crt"
	CertFile = "client.crt"
	KeyFile  = "client.key"
)

// LoadTLS reads the files in a directory, for example for etcd's client. Without CertFile the client has no
// certificate.
//
// A renewal replaces CertFile and KeyFile one after the other. So if they are not a valid pair, LoadTLS reads them
// again for up to a second.
func LoadTLS(dir string) (*tls.Config, error) {
	const attempts, interval = 20, 50 * time.Millisecond
	for attempt := 1; ; attempt++ {
		cfg, err := readTLS(dir)
		if !errors.Is(err, errKeyPair) || attempt == attempts {
			return cfg, err
		}
		pause(context.Background(), interval)
	}
}

var errKeyPair = errors.New("invalid client certificate")

func readTLS(dir string) (*tls.Config, error) {
	roots, err := os.ReadFile(filepath.Join(dir, CAFile))
	if err != nil {
		return nil, err
	}
	cfg := &tls.Config{RootCAs: x509.NewCertPool()}
	if !cfg.RootCAs.AppendCertsFromPEM(roots) {
		return nil, fmt.Errorf("%s has no certificate in PEM", filepath.Join(dir, CAFile))
	}
	if _, err := os.Stat(filepath.Join(dir, CertFile)); errors.Is(err, fs.ErrNotExist) {
		return cfg, nil
	}
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, CertFile), filepath.Join(dir, KeyFile))
	if err != nil {
		return nil, fmt.Errorf("%w in %s: %w", errKeyPair, dir, err)
	}
	// With Config.Certificates, crypto/tls would withhold a certificate of the wrong CA. This callback always presents
	// the certificate, so that the node can log why it refuses the client.
	cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }
	return cfg, nil
}

// LoadCredentials is like LoadTLS, for Config.Credentials. Each new connection reads the files again, so they can be
// replaced while the client runs. While they are invalid, the previous ones are used.
func LoadCredentials(dir string) (credentials.TransportCredentials, error) {
	cfg, err := LoadTLS(dir)
	if err != nil {
		return nil, err
	}
	r := &reloadingCredentials{TransportCredentials: credentials.NewTLS(cfg), dir: dir}
	r.latest.Store(cfg)
	return r, nil
}

// reloadingCredentials reads the files in dir again for each handshake.
type reloadingCredentials struct {
	credentials.TransportCredentials
	dir    string
	latest atomic.Pointer[tls.Config]
}

// ClientHandshake implements credentials.TransportCredentials.
func (r *reloadingCredentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	if cfg, err := readTLS(r.dir); err == nil {
		r.latest.Store(cfg)
	}
	return credentials.NewTLS(r.latest.Load()).ClientHandshake(ctx, authority, raw)
}

// Clone implements credentials.TransportCredentials.
func (r *reloadingCredentials) Clone() credentials.TransportCredentials { return r }
