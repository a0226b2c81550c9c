package pki

import (
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hpke"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// GroupCommonName is the common name in the certificates of a shard group's servers.
const GroupCommonName = "cairn"

// NewGroupAuthority is like NewAuthority, for the CA of a shard group. It is a root: as an intermediate CA, its
// certificates would also be valid for the cluster.
func NewGroupAuthority(cluster uint64, group string, number uint32, now time.Time) (*Authority, error) {
	name := pkix.Name{CommonName: fmt.Sprintf("Cairn group CA %d of %x", number, cluster)}
	name.OrganizationalUnit = []string{group}
	return newAuthority(name, now)
}

// GroupTemplate describes the certificate of a group's servers on one node. It is valid from 1970, so that no wrong
// clock makes it invalid too early.
func GroupTemplate(node base.NodeID, hosts []string, until time.Time) *x509.Certificate {
	c := leaf(GroupCommonName, x509.ExtKeyUsageServerAuth, until, 0 /* ttl */)
	c.Subject.OrganizationalUnit = []string{node.String()}
	c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageClientAuth)
	c.NotBefore = time.Unix(0, 0)
	c.DNSNames = hosts // libpq before version 15 looks for an IP address only here
	for _, h := range hosts {
		if ip := net.ParseIP(h); ip != nil {
			c.IPAddresses = append(c.IPAddresses, ip)
		}
	}
	return c
}

// KeyBytes returns the CA's private key, for OpenAuthority.
func (a *Authority) KeyBytes() ([]byte, error) { return a.key.Bytes() }

// OpenAuthority returns the CA with a certificate and the result of KeyBytes.
func OpenAuthority(certificate, key []byte) (*Authority, error) {
	private, keyErr := ecdsa.ParseRawPrivateKey(elliptic.P256(), key)
	parsed, err := x509.ParseCertificate(certificate)
	return &Authority{parsed, private}, errors.Join(keyErr, err)
}

// Encrypt encrypts a message for the owner of a public X25519 key, with HPKE (RFC 9180). Decrypt needs the same
// context, which says what the message is.
func Encrypt(sealKey, context, message []byte) ([]byte, error) {
	to, err := hpke.DHKEM(ecdh.X25519()).NewPublicKey(sealKey)
	if err != nil {
		return nil, err
	}
	return hpke.Seal(to, hpke.HKDFSHA256(), hpke.AES256GCM(), context, message)
}

// Decrypt reverses Encrypt.
func Decrypt(sealKey *ecdh.PrivateKey, context, ciphertext []byte) ([]byte, error) {
	own, err := hpke.NewDHKEMPrivateKey(sealKey)
	if err != nil {
		return nil, err
	}
	return hpke.Open(own, hpke.HKDFSHA256(), hpke.AES256GCM(), context, ciphertext)
}
