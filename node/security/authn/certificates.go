package authn

import (
	"context"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

// authorityOf returns the trusted authority that has signed a certificate, or nil.
func authorityOf(c *clusterpb.CertificateRecord, r *clusterpb.TrustRecord) *clusterpb.Authority {
	for _, a := range r.Authorities {
		if a.Number == c.Authority {
			return a
		}
	}
	return nil
}

func isValid(c *clusterpb.CertificateRecord, r *clusterpb.TrustRecord, now time.Time) bool {
	_, revoked := r.Revoked[c.Serial]
	return !revoked && now.UnixMicro() <= c.ExpiresUnixMicros && authorityOf(c, r) != nil
}

// IssueCertificate implements clusterpb.TrustServer. It returns only certificates that it has recorded, so that each
// can be revoked.
func (a *Authority) IssueCertificate(
	ctx context.Context, req *clusterpb.IssueCertificateRequest,
) (*clusterpb.IssueCertificateResponse, error) {
	if err := pki.CheckUser(req.User); err != nil {
		return nil, &base.Refused{For: base.RefusedMalformed, Reason: err.Error()}
	}
	ttl, err := lifetime(req.TtlMicros, UserLifetime, maxUserLifetime)
	if err != nil {
		return nil, err
	}
	var resp *clusterpb.IssueCertificateResponse
	err = a.update(ctx, func(r *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
		signed, err := a.sign(ctx, r, &clusterpb.SignRequest{
			PublicKey: req.PublicKey,
			User:      req.User,
			TtlMicros: ttl.Microseconds(),
		})
		if err != nil {
			return err
		}
		leaf, err := x509.ParseCertificate(signed.Chain[0])
		if err != nil {
			return err
		}
		resp = &clusterpb.IssueCertificateResponse{Chain: signed.Chain, Record: &clusterpb.CertificateRecord{
			Serial:            pki.Serial(leaf),
			User:              req.User,
			Authority:         signed.Authority,
			ExpiresUnixMicros: leaf.NotAfter.UnixMicro(),
		}}
		for _, ca := range r.Authorities {
			resp.Authorities = append(resp.Authorities, ca.Certificate)
		}
		trustUntil(signingCA(r), leaf.NotAfter) // after a concurrent rotation, the transaction fails and is retried
		txn.PutMessage(sysrecords.CertificateKey(resp.Record.Serial), resp.Record)
		return nil
	})
	if err != nil {
		return nil, err
	}
	if ca := a.creds.view.Load().files.serverCA(a.now()); ca != nil {
		// Clients see the certificate given with --cert, which the cluster's CAs do not verify, so they need its CA
		// too.
		resp.Authorities = append(resp.Authorities, ca.Raw)
	}
	for _, n := range a.creds.cfg.Registry.Nodes() {
		if !liveness.IsFinal(n.State) && n.Address != "" {
			resp.Addresses = append(resp.Addresses, n.Address)
		}
	}
	return resp, nil
}

func (a *Authority) validCertificates(
	ctx context.Context, r *clusterpb.TrustRecord,
) ([]*clusterpb.CertificateRecord, error) {
	all, err := sysrecords.Certificates(ctx, a.cluster)
	return slices.DeleteFunc(all, func(c *clusterpb.CertificateRecord) bool { return !isValid(c, r, a.now()) }), err
}

// ListCertificates implements clusterpb.TrustServer.
func (a *Authority) ListCertificates(
	ctx context.Context, _ *clusterpb.ListCertificatesRequest,
) (*clusterpb.ListCertificatesResponse, error) {
	r, _, err := a.readTrust(ctx)
	if err != nil {
		return nil, err
	}
	valid, err := a.validCertificates(ctx, r)
	return &clusterpb.ListCertificatesResponse{Certificates: valid}, err
}

// RevokeCertificates implements clusterpb.TrustServer.
func (a *Authority) RevokeCertificates(
	ctx context.Context, req *clusterpb.RevokeCertificatesRequest,
) (*clusterpb.RevokeCertificatesResponse, error) {
	resp := &clusterpb.RevokeCertificatesResponse{}
	err := a.update(ctx, func(r *clusterpb.TrustRecord, _ *sysrecords.Txn) error {
		valid, err := a.validCertificates(ctx, r)
		resp.Revoked = slices.DeleteFunc(valid, func(c *clusterpb.CertificateRecord) bool {
			return c.Serial != req.GetSerial() && c.User != req.GetUser()
		})
		switch {
		case err != nil:
			return err
		case len(resp.Revoked) == 0 && req.GetUser() == "":
			return &base.Refused{
				For:     base.RefusedUnknown,
				Reason:  fmt.Sprintf("no valid certificate has the serial number %q", req.GetSerial()),
				Instead: "list them with cairn cert ls",
			}
		case len(resp.Revoked) == 0:
			return errUnchanged
		case len(r.Revoked)+len(resp.Revoked) > maxRevoked:
			return &base.Refused{
				For:     base.RefusedState,
				Reason:  fmt.Sprintf("%d certificates are revoked already", len(r.Revoked)),
				Instead: "take the user's roles away, or distrust all certificates with cairn ca rotate --now",
			}
		case r.Revoked == nil:
			r.Revoked = make(map[string]int64)
		}
		for _, c := range resp.Revoked {
			r.Revoked[c.Serial] = c.ExpiresUnixMicros
		}
		return nil
	})
	if err == nil && len(resp.Revoked) > 0 {
		resp.Nodes, err = a.syncAll(ctx)
	}
	return resp, err
}
