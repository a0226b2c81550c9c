package vault

import (
	"context"
	"crypto/x509"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// A rotation needs no phases. The previous CA cross-signs the new one, so a new certificate is valid for everyone who
// has only an earlier root. The agents keep trusting the previous root until each of them has a new certificate.

// signer returns the authority that signs, or nil if the group has none.
func signer(r *clusterpb.GroupAuthorityRecord) *clusterpb.Authority {
	if len(r.GetAuthorities()) == 0 {
		return nil
	}
	return r.Authorities[len(r.Authorities)-1]
}

// lastNumber returns the number of the signer. After a drop of the group, it returns that of the next signer.
func lastNumber(r *clusterpb.GroupAuthorityRecord) uint32 {
	return max(signer(r).GetNumber(), r.GetOldestTrusted())
}

// trusted returns the authorities that agents trust.
func trusted(r *clusterpb.GroupAuthorityRecord) []*clusterpb.Authority {
	return slices.DeleteFunc(slices.Clone(r.Authorities), func(a *clusterpb.Authority) bool {
		return a.Number < r.OldestTrusted
	})
}

func isRotating(r *clusterpb.GroupAuthorityRecord) bool {
	return r.OldestTrusted < signer(r).GetNumber()
}

// updateAuthority changes the record of a group's CA by compare-and-swap, and returns the result. The record is empty
// if the group has no CA. After a conflict, change runs again.
func (v *Vault) updateAuthority(
	ctx context.Context, group string, change func(*clusterpb.GroupAuthorityRecord) error,
) (*clusterpb.GroupAuthorityRecord, error) {
	for range updateTries {
		kv, err := sysrecords.Get(ctx, v.cfg.Cluster, sysrecords.GroupAuthorityKey(group))
		if err != nil {
			return nil, err
		}
		r := &clusterpb.GroupAuthorityRecord{}
		if err := sysrecords.Decode(kv, r); err != nil {
			return nil, err
		}
		before := proto.CloneOf(r)
		if err := change(r); err != nil || proto.Equal(r, before) {
			return r, err
		}
		var txn sysrecords.Txn
		txn.IfModRevision(kv.Key, kv.ModRevision)
		txn.PutMessage(kv.Key, r)
		if done, err := txn.Commit(ctx, v.cfg.Cluster); done || err != nil {
			return r, err
		}
	}
	return nil, &base.Throttled{What: "changes of the CA of " + group, RetryAfter: syncRetry}
}

// maintainAuthority shares the CA's key, and carries out a requested rotation. It creates a CA if the group has none,
// or if no member is left that could sign with it.
func (v *Vault) maintainAuthority(ctx context.Context, group string, r *clusterpb.GroupAuthorityRecord) error {
	ca, openErr := v.openAuthority(group, r)
	if openErr == nil && r.Wanted <= signer(r).Number {
		return share(r.Key, sysrecords.GroupAuthorityKey(group), v.cfg.SealKey(), group, v.cfg.Nodes())
	}
	nodes, err := sysrecords.Nodes(ctx, v.cfg.Cluster) // outdated records could lack the only holder
	switch {
	case err != nil:
		return err
	case openErr == nil:
		return v.addAuthority(group, r, ca, nodes)
	case len(holdersOf(r.Key, nodes)) == 0:
		return v.addAuthority(group, r, nil /* previous */, nodes)
	}
	return nil
}

func (v *Vault) openAuthority(group string, r *clusterpb.GroupAuthorityRecord) (*pki.Authority, error) {
	key, err := open(r.GetKey(), sysrecords.GroupAuthorityKey(group), v.cfg.SealKey())
	if err != nil {
		return nil, err
	}
	return pki.OpenAuthority(signer(r).GetCertificate(), key)
}

// addAuthority adds a new CA, which previous cross-signs. If previous is nil, all earlier CAs are distrusted.
func (v *Vault) addAuthority(
	group string, r *clusterpb.GroupAuthorityRecord, previous *pki.Authority, nodes []*metapb.NodeRecord,
) error {
	readers := readersOf(nodes, group)
	if len(readers) == 0 {
		return noReaders(group)
	}
	next := &clusterpb.Authority{Number: max(signer(r).GetNumber()+1, r.OldestTrusted)}
	ca, err := pki.NewGroupAuthority(v.cfg.ClusterID, group, next.Number, v.cfg.Now())
	if err != nil {
		return err
	}
	next.Certificate = ca.Certificate.Raw
	if previous == nil {
		r.Authorities, r.OldestTrusted = nil, next.Number
	} else {
		next.CrossSigned, err = previous.CrossSign(ca)
		if err != nil {
			return err
		}
	}
	r.Authorities = append(r.Authorities[max(0, len(r.Authorities)+1-maxAuthorities):], next)
	r.InstalledOn = nil
	key, err := ca.KeyBytes()
	if err != nil {
		return err
	}
	r.Key, err = seal(key, sysrecords.GroupAuthorityKey(group), readers)
	return err
}

// recordInstalled records that this node's agent has a certificate of a CA. The last node ends the rotation.
func (v *Vault) recordInstalled(
	ctx context.Context, group string, r *clusterpb.GroupAuthorityRecord, number uint32,
) error {
	if !isRotating(r) || signer(r).Number != number {
		return nil
	}
	if self := uint64(v.cfg.Node); !slices.Contains(r.InstalledOn, self) {
		r.InstalledOn = append(r.InstalledOn, self)
	}
	nodes, err := sysrecords.Nodes(ctx, v.cfg.Cluster)
	isBehind := func(n *metapb.NodeRecord) bool { return !slices.Contains(r.InstalledOn, n.NodeId) }
	if err == nil && !slices.ContainsFunc(readersOf(nodes, group), isBehind) {
		r.OldestTrusted, r.InstalledOn = number, nil
	}
	return err
}

// renew replaces the certificate in state if an earlier CA has issued it, if its names have changed, or if a third of
// its lifetime has passed. After an error, the certificate is unchanged.
func (v *Vault) renew(g *localGroup, state *clusterpb.VaultState) error {
	if signer(state.Authority) == nil {
		return nil
	}
	if names, ok := g.Names(); ok {
		state.Names = names
	}
	hosts := slices.Compact(slices.Sorted(slices.Values(append([]string{g.Host}, state.Names...))))
	now := v.cfg.Now()
	if c, err := x509.ParseCertificate(state.Certificate); err == nil && slices.Equal(c.DNSNames, hosts) &&
		pki.IssuedBy(c, signer(state.Authority).Certificate) && c.NotAfter.Sub(now) > v.cfg.Lifetime*2/3 {
		return nil
	}
	ca, err := v.openAuthority(g.Name, state.Authority)
	if err != nil {
		return err
	}
	key, err := pki.NewKey()
	if err != nil {
		return err
	}
	encoded, err := pki.EncodeKey(key)
	if err != nil {
		return err
	}
	certificate, err := ca.Sign(pki.GroupTemplate(v.cfg.Node, hosts, now.Add(v.cfg.Lifetime)), key.Public())
	if err != nil {
		return err
	}
	state.Key, state.Certificate = encoded, certificate
	v.cfg.Logger.Info("issued a certificate for a group",
		"group", g.Name, "ca", signer(state.Authority).Number, "names", hosts)
	return nil
}

// credentialsOf returns the certificate of a state that has one, without the secrets.
func credentialsOf(state *clusterpb.VaultState) shard.Credentials {
	c := shard.Credentials{Chain: pki.EncodeCertificates(state.Certificate), Key: state.Key}
	for _, later := range slices.Backward(state.Authority.Authorities[1:]) {
		c.Chain = append(c.Chain, pki.EncodeCertificates(later.CrossSigned)...)
	}
	for _, a := range trusted(state.Authority) {
		c.Roots = append(c.Roots, pki.EncodeCertificates(a.Certificate)...)
	}
	return c
}
