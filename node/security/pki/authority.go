// Package pki creates and checks keys, certificates and join tokens. It holds no state and does no I/O; package authn
// decides when to use it.
//
// A node's certificate is valid for servers only, and a user's for clients only, so neither can pass for the other. All
// keys are ECDSA P-256, which every TLS library supports. Certificates and public keys are passed in DER.
package pki

import (
	"crypto"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"time"
)

// Authority is a certificate authority with its private key.
type Authority struct {
	Certificate *x509.Certificate
	key         *ecdsa.PrivateKey
}

// NewKey returns a new private key.
func NewKey() (*ecdsa.PrivateKey, error) { return ecdsa.GenerateKey(elliptic.P256(), rand.Reader) }

// NewAuthority returns a new CA of a cluster. The number is part of its name, so that successive CAs have different
// names. With equal names, OpenSSL would mistake the result of CrossSign for a self-signed certificate.
func NewAuthority(cluster uint64, number uint32, now time.Time) (*Authority, error) {
	return newAuthority(pkix.Name{CommonName: fmt.Sprintf("Cairn cluster %x CA %d", cluster, number)}, now)
}

func newAuthority(name pkix.Name, now time.Time) (*Authority, error) {
	key, err := NewKey()
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		Subject: name,
		// The CA is valid from 1970, in case this node's clock is ahead. Leaf certificates are renewed once the clock
		// is corrected, but a CA is not.
		NotBefore: time.Unix(0, 0), NotAfter: now.Add(AuthorityLifetime),
		KeyUsage: x509.KeyUsageCertSign, IsCA: true, BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, err
	}
	certificate, err := x509.ParseCertificate(der)
	return &Authority{certificate, key}, err
}

// CrossSign returns a certificate with the name and key of next, signed by this CA. With it, a peer that trusts only
// this CA accepts the certificates of next.
func (a *Authority) CrossSign(next *Authority) ([]byte, error) {
	template := *next.Certificate
	template.SerialNumber = nil
	return x509.CreateCertificate(rand.Reader, &template, a.Certificate, next.key.Public(), a.key)
}

// Sign signs a template returned by NodeTemplate, UserTemplate or GroupTemplate.
func (a *Authority) Sign(template *x509.Certificate, key crypto.PublicKey) ([]byte, error) {
	return x509.CreateCertificate(rand.Reader, template, a.Certificate, key, a.key)
}

// Seal encrypts the CA's private key for the owner of a public X25519 key.
func (a *Authority) Seal(sealKey []byte) ([]byte, error) {
	key, err := a.KeyBytes()
	if err != nil {
		return nil, err
	}
	return Encrypt(sealKey, a.Certificate.Raw, key)
}

// Unseal returns the CA with the given certificate, whose key was sealed for sealKey.
func Unseal(certificate, sealed []byte, sealKey *ecdh.PrivateKey) (*Authority, error) {
	key, err := Decrypt(sealKey, certificate, sealed)
	if err != nil {
		return nil, fmt.Errorf("cannot decrypt the CA's key: %w", err)
	}
	return OpenAuthority(certificate, key)
}
