package node

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// securedStorage remembers its credentials. It refuses to hold a copy.
type securedStorage struct {
	shard.Storage
	credentials atomic.Pointer[shard.Credentials]
}

func (s *securedStorage) Status(context.Context, ...shard.ID) ([]shard.Status, error) {
	return nil, nil
}

func (s *securedStorage) Fence(context.Context, shard.ID, shard.Epoch) (shard.Held, error) {
	return shard.Held{}, errors.ErrUnsupported
}

func (s *securedStorage) Drop(context.Context, shard.ID) error { return nil }

func (s *securedStorage) SetCredentials(_ context.Context, c shard.Credentials) error {
	s.credentials.Store(&c)
	return nil
}

func (s *securedStorage) group(name string) []shards.Group {
	return []shards.Group{{Name: name, Endpoint: "10.0.0.1:5432", Storage: s}}
}

// verify checks the certificate against some roots, and returns it.
func (s *securedStorage) verify(roots []byte) (*x509.Certificate, error) {
	c := s.credentials.Load()
	if c == nil {
		return nil, fmt.Errorf("no credentials")
	}
	pair, err := tls.X509KeyPair(c.Chain, c.Key)
	if err != nil {
		return nil, err
	}
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), DNSName: "10.0.0.1"}
	options.Roots.AppendCertsFromPEM(roots)
	options.Intermediates.AppendCertsFromPEM(c.Chain)
	_, err = pair.Leaf.Verify(options)
	return pair.Leaf, err
}

// await waits until the storage has a valid certificate and the secret "key".
func (s *securedStorage) await(c *testCluster, roots []byte, secret string) {
	c.t.Helper()
	c.eventually("credentials", func() error {
		if _, err := s.verify(roots); err != nil {
			return err
		} else if got := s.credentials.Load().Secrets["key"]; got != secret {
			return fmt.Errorf("got the secret %q, want %q", got, secret)
		}
		return nil
	})
}

// startWithVault starts three nodes, of which the first two have the group a, with a secret. The third has the group b.
func startWithVault(t *testing.T, lifetime time.Duration) (_ *testCluster, _ []*securedStorage, roots []byte) {
	c := newTestCluster(t, 3, Config{Security: authn.Options{Token: pki.NewToken().Text(), Lifetime: lifetime}})
	storages := []*securedStorage{{}, {}, {}}
	for i, name := range []string{"a", "a", "b"} {
		c.cfgs[i].Shards = storages[i].group(name)
	}
	c.startAll()
	c.awaitVoters()
	vault := clusterpb.NewVaultClient(c.admin(2)) // this node cannot read what it stores
	retry(c, vault.SetSecret, &clusterpb.SetSecretRequest{Group: "a", Name: "key", Value: "first"})
	resp := retry(c, vault.GetGroupAuthority, &clusterpb.GetGroupAuthorityRequest{Group: "a"})
	roots = pki.EncodeCertificates(resp.Authorities[0].Certificate)
	storages[0].await(c, roots, "first")
	storages[1].await(c, roots, "first")
	return c, storages, roots
}

func TestVaultFollowsTheNodesOfItsGroup(t *testing.T) {
	t.Parallel()
	c, storages, roots := startWithVault(t, 0 /* lifetime */)
	vault := clusterpb.NewVaultClient(c.admin(0))
	other := retry(c, vault.GetGroupAuthority, &clusterpb.GetGroupAuthorityRequest{Group: "b"})
	storages[2].await(c, pki.EncodeCertificates(other.Authorities[0].Certificate), "")
	if _, err := storages[2].verify(roots); err == nil {
		t.Error("the certificate of one group is valid for another")
	}

	joiner := &securedStorage{}
	token := retry(c, clusterpb.NewTrustClient(c.admin(0)).CreateToken, &clusterpb.CreateTokenRequest{}).Token
	c.add(func(cfg *Config) { cfg.Security.Token, cfg.Shards = token, joiner.group("a") })
	joiner.await(c, roots, "first")

	// The previous root stays trusted until the node that is down has a new certificate.
	c.stop(1)
	rotated := retry(c, vault.RotateGroupAuthority, &clusterpb.RotateGroupAuthorityRequest{Group: "a"})
	if len(rotated.Behind) == 0 || !bytes.Contains(storages[0].credentials.Load().Roots, roots) {
		t.Errorf("got %v, want a node that is behind, and that the previous root is still trusted", rotated)
	}
	c.start(1)
	awaitRotated := func() {
		c.eventually("the end of the rotation", func() error {
			r := retry(c, vault.GetGroupAuthority, &clusterpb.GetGroupAuthorityRequest{Group: "a"}).Authorities
			if len(r) != 1 || r[0].Number < 2 || bytes.Contains(joiner.credentials.Load().Roots, roots) {
				return fmt.Errorf("%d roots are trusted", len(r))
			}
			return nil
		})
	}
	awaitRotated()
	storages[1].await(c, roots, "first") // a client with the first root still accepts it

	// As after a recovery of `sys` from an outdated replica.
	var txn sysrecords.Txn
	txn.Delete(sysrecords.GroupAuthorityKey("a"))
	c.eventually("the deletion", func() error {
		_, err := txn.Commit(t.Context(), c.nodes[0].member.Load().router)
		return err
	})
	retry(c, vault.SetSecret, &clusterpb.SetSecretRequest{Group: "a", Name: "key", Value: "second"})
	awaitRotated()
	joiner.await(c, roots, "second")
}

func TestVaultNeedsNoQuorum(t *testing.T) {
	t.Parallel()
	c, storages, roots := startWithVault(t, 12*time.Second)
	for i := range c.nodes {
		c.stop(i)
	}
	before, _ := storages[0].verify(roots) // it may have expired meanwhile
	storages[0].credentials.Store(nil)
	c.start(0)
	storages[0].await(c, roots, "first")
	c.eventually("a renewal", func() error {
		if now, err := storages[0].verify(roots); err != nil || !now.NotAfter.After(before.NotAfter) {
			return fmt.Errorf("got the same certificate, or the error %v", err)
		}
		return nil
	})
}

func TestDroppedGroupLeavesNoCredentialsToItsSuccessor(t *testing.T) {
	t.Parallel()
	c, storages, roots := startWithVault(t, 0 /* lifetime */)
	admin, vault := clusterpb.NewClusterClient(c.admin(0)), clusterpb.NewVaultClient(c.admin(0))
	retry(c, admin.CreateKeyspace, &clusterpb.CreateKeyspaceRequest{Name: "a"})
	retry(c, admin.DropKeyspace, &clusterpb.DropKeyspaceRequest{Name: "a", Force: true})
	retry(c, admin.CreateKeyspace, &clusterpb.CreateKeyspaceRequest{
		Name:       "a",
		ShardGroup: &metapb.ShardGroup{Shards: 1},
		Placement:  &metapb.PlacementPolicy{Replicas: 1},
	})
	if got := retry(c, vault.ListSecrets, &clusterpb.ListSecretsRequest{Group: "a"}).Secrets; len(got) != 1 {
		t.Fatalf("got the secrets %v, want the one that was set before the group was created", got)
	}
	c.stop(1) // it keeps the former CA on its disk
	retry(c, admin.DropKeyspace, &clusterpb.DropKeyspaceRequest{Name: "a", Force: true})
	if got := retry(c, vault.ListSecrets, &clusterpb.ListSecretsRequest{Group: "a"}).Secrets; len(got) > 0 {
		t.Fatalf("got the secrets %v after the drop, want none", got)
	}
	c.start(1)
	next := retry(c, vault.GetGroupAuthority, &clusterpb.GetGroupAuthorityRequest{Group: "a"}).Authorities[0]
	for _, s := range storages[:2] {
		s.await(c, pki.EncodeCertificates(next.Certificate), "")
		if _, err := s.verify(roots); err == nil || bytes.Contains(s.credentials.Load().Roots, roots) {
			t.Error("the CA of the dropped group is still in use")
		}
	}
}
