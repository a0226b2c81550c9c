package client

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"
)

// newPair returns a self-signed certificate and its key.
func newPair(t *testing.T) (cert, key *pem.Block) {
	t.Helper()
	public, private, errKey := ed25519.GenerateKey(nil)
	certDER, errCert := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, public, private)
	keyDER, errDER := x509.MarshalPKCS8PrivateKey(private)
	if err := errors.Join(errKey, errCert, errDER); err != nil {
		t.Fatal(err)
	}
	return &pem.Block{Type: "CERTIFICATE", Bytes: certDER}, &pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}
}

func TestLoadTLSWaitsForSecondFileOfRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		write := func(name string, block *pem.Block) {
			if err := os.WriteFile(filepath.Join(dir, name), pem.EncodeToMemory(block), 0o600); err != nil {
				t.Error(err)
			}
		}
		_, oldKey := newPair(t)
		cert, key := newPair(t)
		write(CAFile, cert)
		write(CertFile, cert)
		write(KeyFile, oldKey)
		if _, err := LoadTLS(dir); err == nil {
			t.Error("a certificate with the wrong key was accepted")
		}
		time.AfterFunc(120*time.Millisecond, func() { write(KeyFile, key) })
		if _, err := LoadTLS(dir); err != nil {
			t.Errorf("during a renewal: %v", err)
		}
	})
}
