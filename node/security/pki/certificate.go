package pki

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/cairndb/cairn/internal/base"
)

// NodeTemplate describes the certificate of a node, which clients reach at the given host names and IP addresses.
func NodeTemplate(
	cluster uint64, node base.NodeID, hosts []string, now time.Time, ttl time.Duration,
) *x509.Certificate {
	c := leaf(node.String(), x509.ExtKeyUsageServerAuth, now, ttl)
	c.URIs = []*url.URL{{Scheme: "cairn", Host: strconv.FormatUint(cluster, 16), Path: fmt.Sprintf("/node/%d", node)}}
	for _, h := range hosts {
		if ip := net.ParseIP(h); ip != nil {
			c.IPAddresses = append(c.IPAddresses, ip)
		} else {
			c.DNSNames = append(c.DNSNames, h)
		}
	}
	return c
}

// UserTemplate describes the client certificate of a user.
func UserTemplate(user string, now time.Time, ttl time.Duration) *x509.Certificate {
	return leaf(user, x509.ExtKeyUsageClientAuth, now, ttl)
}

func leaf(name string, usage x509.ExtKeyUsage, now time.Time, ttl time.Duration) *x509.Certificate {
	return &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, NotBefore: now.Add(-backdate), NotAfter: now.Add(ttl),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{usage}, BasicConstraintsValid: true,
	}
}

// CheckUser returns an error if name cannot be the common name of a user's certificate.
func CheckUser(name string) error {
	if name == "" || len(name) > maxUserBytes || !utf8.ValidString(name) ||
		strings.ContainsFunc(name, unicode.IsControl) {
		return fmt.Errorf("invalid user name %.80q: want 1 to %d bytes of text", name, maxUserBytes)
	}
	return nil
}

// SelfSigned returns a certificate that only presents a public key. A node uses it until its cluster has signed one.
func SelfSigned(key *ecdsa.PrivateKey, now time.Time) ([]byte, error) {
	template := leaf("Cairn node without a cluster", x509.ExtKeyUsageServerAuth, now, AuthorityLifetime)
	return x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
}

// VerifyNode verifies a certificate chain against roots, and returns the node that it names. The chain must not be
// empty.
func VerifyNode(chain []*x509.Certificate, roots *x509.CertPool, cluster uint64, now time.Time) (base.NodeID, error) {
	intermediates := x509.NewCertPool()
	for _, c := range chain[1:] {
		intermediates.AddCert(c)
	}
	if roots == nil {
		roots = x509.NewCertPool() // nil stands for the roots of the operating system
	}
	options := x509.VerifyOptions{Roots: roots, Intermediates: intermediates, CurrentTime: now}
	if _, err := chain[0].Verify(options); err != nil {
		return 0, err
	}
	for _, u := range chain[0].URIs {
		if text, ok := strings.CutPrefix(u.String(), fmt.Sprintf("cairn://%x/node/", cluster)); ok {
			if id, err := strconv.ParseUint(text, 10, 64); err == nil && id != 0 {
				return base.NodeID(id), nil
			}
		}
	}
	return 0, errors.New("the certificate names no node of this cluster")
}

// ClusterOf returns the cluster that a node's certificate names, or 0. It does not verify the certificate.
func ClusterOf(c *x509.Certificate) uint64 {
	for _, u := range c.URIs {
		if cluster, err := strconv.ParseUint(u.Host, 16, 64); err == nil && u.Scheme == "cairn" {
			return cluster
		}
	}
	return 0
}

// HasExactHosts reports whether a node's certificate names exactly the given hosts, in that order.
func HasExactHosts(c *x509.Certificate, hosts []string) bool {
	want := NodeTemplate(0, 0, hosts, time.Time{}, 0)
	return slices.Equal(c.DNSNames, want.DNSNames) && slices.EqualFunc(c.IPAddresses, want.IPAddresses, net.IP.Equal)
}

// IssuedBy reports whether a certificate names the given CA as its issuer, by key ID. It does not verify the signature.
func IssuedBy(c *x509.Certificate, authority []byte) bool {
	ca, err := x509.ParseCertificate(authority)
	return err == nil && bytes.Equal(c.AuthorityKeyId, ca.SubjectKeyId)
}

// Serial returns the serial number of a certificate, as commands show it.
func Serial(c *x509.Certificate) string { return c.SerialNumber.Text(16) }

// EncodeCertificates returns certificates in PEM.
func EncodeCertificates(certificates ...[]byte) (out []byte) {
	for _, der := range certificates {
		out = append(out, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return out
}

// EncodeKey returns a private key in PEM.
func EncodeKey(key *ecdsa.PrivateKey) ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), err
}
