package node

import (
	"fmt"
	"slices"
	"testing"

	"google.golang.org/grpc/credentials"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

// expirePreviousCAs ends the time for which the previous CAs stay trusted, and waits until the cluster drops them.
func (c *testCluster) expirePreviousCAs() {
	c.t.Helper()
	ctx, sys := c.t.Context(), c.nodes[0].member.Load().router
	c.eventually("a single CA", func() error {
		kv, err := sysrecords.Get(ctx, sys, sysrecords.TrustKey())
		if err != nil {
			return err
		}
		r := &clusterpb.TrustRecord{}
		if err := sysrecords.Decode(kv, r); err != nil || len(r.Authorities) == 1 {
			return err
		}
		for _, a := range r.Authorities {
			a.NeededUntilUnixMicros = 0
		}
		var txn sysrecords.Txn
		txn.IfModRevision(kv.Key, kv.ModRevision)
		txn.PutMessage(kv.Key, r)
		_, err = txn.Commit(ctx, sys)
		return fmt.Errorf("got %d CAs, and %v", len(r.Authorities), err)
	})
}

// One node misses the join of another, and rotations of the CA. No third node helps the two to connect.
func TestNodeAcceptsUnknownMemberAfterMissedRotations(t *testing.T) {
	t.Parallel()
	const stale, joined = 2, 3
	type rotation struct {
		node int
		now  bool
	}
	for name, rotations := range map[string][]rotation{
		"routine":                   {{0, false}, {0, false}, {0, false}},
		"urgent, with the CA's key": {{0, false}, {0, true}, {0, false}},
		"urgent, without that key":  {{joined, true}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newTestCluster(t, 3, Config{Security: authn.Options{Token: pki.NewToken().Text()}})
			c.startAll()
			c.awaitVoters()
			ca := clusterpb.NewTrustClient(c.admin(0))
			awaitSync := func(nodes int) {
				c.eventually("the current CA on all running nodes", func() error {
					got, err := ca.GetAuthority(t.Context(), &clusterpb.GetAuthorityRequest{})
					failed := func(n *clusterpb.NodeCertificate) bool { return n.Error != "" }
					if err == nil && (len(slices.DeleteFunc(got.Nodes, failed)) != nodes || len(got.KeyHolders) < 3) {
						err = fmt.Errorf("got %v", got)
					}
					return err
				})
			}
			awaitSync(3)
			oldClient, _ := c.certificate(c.admin(0), "app", 0)
			oldClient.Certificates = nil
			c.stop(stale)
			c.awaitReady(c.add(withToken(retry(c, ca.CreateToken, &clusterpb.CreateTokenRequest{}).Token)))
			for _, r := range rotations {
				retry(c, clusterpb.NewTrustClient(c.admin(r.node)).RotateAuthority,
					&clusterpb.RotateAuthorityRequest{Now: r.now})
				c.expirePreviousCAs()
				awaitSync(3)
			}
			c.awaitRefusal(c.dial(joined, credentials.NewTLS(oldClient))) // it must not trust the new CA

			c.stop(0)
			c.stop(1)
			c.start(stale)
			for from, to := range map[int]int{stale: joined, joined: stale} {
				conn := c.dial(to, c.nodes[from].Credentials())
				retry(c, clusterpb.NewClusterClient(conn).Identity, &clusterpb.IdentityRequest{})
			}
		})
	}
}
