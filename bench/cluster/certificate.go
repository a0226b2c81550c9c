package cluster

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"net"
	"os"
	"path/filepath"
	"time"
)

const certificateUser = "bench"

// Certificate is a self-signed certificate for loopback. Servers and clients both present it and trust it.
type Certificate struct {
	file, keyFile string
	client        *tls.Config
}

// NewCertificate writes a certificate to a directory. Its key has the type that Cairn's CA uses.
func NewCertificate(dir string) (*Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), cryptorand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		Subject:     pkix.Name{CommonName: certificateUser},
		NotAfter:    time.Now().Add(24 * time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
	}
	certDER, certErr := x509.CreateCertificate(cryptorand.Reader, template, template, key.Public(), key)
	keyDER, keyErr := x509.MarshalPKCS8PrivateKey(key)
	if err := errors.Join(certErr, keyErr); err != nil {
		return nil, err
	}
	certPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certDER})
	keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER})
	c := &Certificate{
		file:    filepath.Join(dir, "bench.crt"),
		keyFile: filepath.Join(dir, "bench.key"),
		client: &tls.Config{
			RootCAs:      x509.NewCertPool(),
			Certificates: []tls.Certificate{{Certificate: [][]byte{certDER}, PrivateKey: key}},
		},
	}
	c.client.RootCAs.AppendCertsFromPEM(certPEM)
	return c, errors.Join(os.WriteFile(c.file, certPEM, 0o600), os.WriteFile(c.keyFile, keyPEM, 0o600))
}
