package sysrecords

import (
	"context"

	"github.com/cairndb/cairn/api/clusterpb"
)

// Prefixes of the records of package authn: ~token/<id> and ~certificate/<serial>. Clients cannot read them.
const (
	tokenPrefix       = SecretPrefix + "token/"
	certificatePrefix = SecretPrefix + "certificate/"
)

// TrustKey returns the key of the clusterpb.TrustRecord. It is absent in an insecure cluster.
func TrustKey() []byte { return []byte(SecretPrefix + "trust") }

// TokenKey returns the key of a join token.
func TokenKey(id string) []byte { return []byte(tokenPrefix + id) }

// Tokens returns all join tokens, with their secrets.
func Tokens(ctx context.Context, r Reader) ([]*clusterpb.TokenRecord, error) {
	return readAll[clusterpb.TokenRecord](ctx, r, tokenPrefix)
}

// CertificateKey returns the key of a client certificate's record.
func CertificateKey(serial string) []byte { return []byte(certificatePrefix + serial) }

// Certificates returns the records of all client certificates.
func Certificates(ctx context.Context, r Reader) ([]*clusterpb.CertificateRecord, error) {
	return readAll[clusterpb.CertificateRecord](ctx, r, certificatePrefix)
}
