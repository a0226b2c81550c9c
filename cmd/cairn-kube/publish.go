package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/security/pki"
)

// The keys of a client's Secret that have certificates.
const (
	rootsKey       = "ca.crt"
	certificateKey = "client.crt"
	privateKey     = "client.key"
)

// clientRootsFile is where an application finds the roots if it mounts its Secret as the documentation does.
const clientRootsFile = "/etc/cairn/" + rootsKey

// client is a user of Cairn, whose certificate the manager keeps in a Secret.
type client struct {
	Secret string `yaml:"secret"`
	User   string `yaml:"user"`
	Role   string `yaml:"role"`
}

// publish keeps the Secrets of the clients up to date.
func (m *manager) publish(ctx context.Context, s *snapshot, w *wanted) error {
	var errs []error
	if m.db.exists() && s.state.Provisioned {
		errs = append(errs, m.publishConnection(ctx, w, s.state.Applied == w.digest))
	}
	for _, c := range w.Clients {
		errs = append(errs, m.publishCertificate(ctx, c))
	}
	return errors.Join(errs...)
}

// publishConnection writes the Secret of the database's application. A password is published only when it is applied,
// but new roots are published in any case.
func (m *manager) publishConnection(ctx context.Context, w *wanted, isApplied bool) error {
	data := map[string]string{}
	if isApplied {
		host := func(suffix string) string { return fmt.Sprintf("%s%s.%s.svc", m.name, suffix, m.namespace) }
		variables, err := m.db.variables(w.App, w.secret(w.App), host, w.Seeds)
		if err != nil {
			return err
		}
		data = variables
	}
	if m.db.TLS {
		resp, err := m.node.vault.GetGroupAuthority(ctx, &clusterpb.GetGroupAuthorityRequest{Group: m.db.Group})
		if !isApplied && status.Code(err) == codes.NotFound {
			return nil
		} else if err != nil {
			return err
		}
		data[rootsKey] = string(encodeRoots(resp.Authorities))
	}
	secret, err := m.secrets.get(ctx, m.name+appSuffix)
	if err != nil {
		return err
	}
	for key, value := range data {
		if string(secret.Data[key]) != value {
			slog.Info("publishing the connection", "secret", secret.Name)
			return m.secrets.patchIfUnchanged(ctx, secret, "stringData", data)
		}
	}
	return nil
}

// publishCertificate issues a certificate for a client if it has none, if the CA has changed, or if half of its
// lifetime is over.
func (m *manager) publishCertificate(ctx context.Context, c client) error {
	secret, err := m.secrets.get(ctx, c.Secret)
	if err != nil {
		return err
	}
	resp, err := m.node.trust.GetAuthority(ctx, &clusterpb.GetAuthorityRequest{})
	if err != nil {
		return err
	}
	if bytes.Equal(secret.Data[rootsKey], encodeRoots(resp.Authorities)) && isFresh(secret.Data) {
		return nil
	}
	slog.Info("issuing a certificate", "secret", c.Secret, "user", c.User)
	grant := &clusterpb.GrantRoleRequest{User: c.User, Role: c.Role}
	if _, err := clusterpb.NewUsersClient(m.node.conn).GrantRole(ctx, grant); err != nil {
		return err
	}
	key, err := pki.NewKey()
	if err != nil {
		return err
	}
	public, publicErr := x509.MarshalPKIXPublicKey(key.Public())
	private, privateErr := pki.EncodeKey(key)
	if err := errors.Join(publicErr, privateErr); err != nil {
		return err
	}
	req := &clusterpb.IssueCertificateRequest{User: c.User, PublicKey: public, TtlMicros: clientLifetime.Microseconds()}
	issued, err := m.node.trust.IssueCertificate(ctx, req)
	if err != nil {
		return err
	}
	data := fields{
		rootsKey:       pki.EncodeCertificates(issued.Authorities...),
		certificateKey: pki.EncodeCertificates(issued.Chain...),
		privateKey:     private,
	}
	return m.secrets.patchIfUnchanged(ctx, secret, "data", data)
}

func encodeRoots(authorities []*clusterpb.Authority) (roots []byte) {
	for _, a := range authorities {
		roots = append(roots, pki.EncodeCertificates(a.Certificate)...)
	}
	return roots
}

// isFresh reports whether a Secret has a certificate with its key, which is in the first half of its lifetime.
func isFresh(data map[string][]byte) bool {
	pair, err := tls.X509KeyPair(data[certificateKey], data[privateKey])
	return err == nil && time.Since(pair.Leaf.NotBefore) < time.Until(pair.Leaf.NotAfter)
}
