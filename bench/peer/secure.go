package peer

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// user is the name in the Certificate.
const user = "bench"

// Certificate is a self-signed certificate for loopback, which servers and clients show and trust.
type Certificate struct {
	File, KeyFile string
	TLS           *tls.Config // of a client
}

// NewCertificate writes a certificate to a directory. Its key has the type that Cairn's CA uses.
func NewCertificate(dir string) (*Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{Subject: pkix.Name{CommonName: user}, NotAfter: time.Now().Add(24 * time.Hour), IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}
	der, errCert := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	public := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	c := &Certificate{filepath.Join(dir, "bench.crt"), filepath.Join(dir, "bench.key"),
		&tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}}}
	c.TLS.RootCAs.AppendCertsFromPEM(public)
	return c, errors.Join(errCert, err, os.WriteFile(c.File, public, 0o600),
		os.WriteFile(c.KeyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}), 0o600))
}

// SecureCairn is Cairn with TLS, and a user with the role readwrite. CAIRN_TOKEN must be set. Syncs and Leader do not work.
type SecureCairn struct {
	Cairn
	*Certificate
}

// Args implements System.
func (c SecureCairn) Args(l Layout, i int) []string {
	return append(c.Cairn.Args(l, i), "--cert", c.File, "--key", c.KeyFile, "--client-ca", c.File)
}

// Ready implements System.
func (c SecureCairn) Ready(ctx context.Context, l Layout) error {
	if err := c.replicated(ctx, l.Store[0]); err != nil {
		return err
	}
	if out, err := exec.CommandContext(ctx, c.Path, "user", "grant", user, "--role", "readwrite", "--host", l.Store[0]).CombinedOutput(); err != nil {
		return fmt.Errorf("cairn user add: %w: %s", err, out)
	}
	return readAll(ctx, l, c.TLS)
}

// SecureEtcd is etcd with mutual TLS for clients and peers. It checks no roles. Syncs and Leader do not work.
type SecureEtcd struct {
	Etcd
	*Certificate
}

// Args implements System.
func (e SecureEtcd) Args(l Layout, i int) []string {
	args := e.Etcd.Args(l, i)
	for i := range args {
		args[i] = strings.ReplaceAll(args[i], "http://", "https://")
	}
	for _, prefix := range []string{"--", "--peer-"} {
		args = append(args, prefix+"cert-file", e.File, prefix+"key-file", e.KeyFile, prefix+"trusted-ca-file", e.File, prefix+"client-cert-auth")
	}
	return args
}

// Ready implements System.
func (e SecureEtcd) Ready(ctx context.Context, l Layout) error { return readAll(ctx, l, e.TLS) }
