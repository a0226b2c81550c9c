package node

import (
	"context"
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

const year = 365 * 24 * time.Hour

// startWithClock starts a node whose wall clock is wrong by the offset.
func (c *testCluster) startWithClock(i int, offset time.Duration) {
	c.t.Helper()
	n, err := New(c.cfgs[i])
	check(c.t, err)
	n.faults.wall.set(offset, 0, false)
	check(c.t, n.Start(c.t.Context()))
	c.nodes[i], c.cfgs[i].Listener = n, nil
	c.t.Cleanup(func() { c.stop(i) })
}

// wantPresent fails unless a time is within a minute of the machine's.
func wantPresent(t *testing.T, what string, unixMicros int64) {
	t.Helper()
	if off := time.Until(time.UnixMicro(unixMicros)); off.Abs() > time.Minute {
		t.Errorf("%s: got an offset of %s from the present, want none", what, off.Round(time.Second))
	}
}

// TestWrongClockIsNotStored: a node whose clock jumps, or is wrong from the start, serves with the time of the others.
func TestWrongClockIsNotStored(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 3, Config{UnsafeTesting: true, Security: authn.Options{Token: pki.NewToken().Text()}})
	c.startAll()
	c.awaitVoters()
	c.awaitAgreedClocks()
	keyspaces := c.nodes[0].member.Load().ranges.Keyspaces()
	_, err := keyspaces.Create(t.Context(), &clusterpb.CreateKeyspaceRequest{Name: "sharded"})
	check(t, err)
	created := c.nodes[0].disk.Identity().ClusterCreatedUnixMicros
	first := retry(c, clusterpb.NewTrustClient(c.admin(1)).CreateToken, &clusterpb.CreateTokenRequest{})

	use := func(fault string) {
		admin := c.admin(0)
		ctx := metadata.AppendToOutgoingContext(t.Context(), "cairn-keyspace", "sharded")
		c.eventually("a put", func() error {
			resp, err := pb.NewKVClient(admin).Put(ctx, &pb.PutRequest{Key: []byte("k")})
			if err == nil {
				wantPresent(t, fault+": revision", created+resp.Header.Revision)
			}
			return err
		})
		_, certificate := c.certificate(admin, "app", time.Hour)
		wantPresent(t, fault+": issue of a certificate", certificate.ExpiresUnixMicros-time.Hour.Microseconds())
		token := retry(c, clusterpb.NewTrustClient(admin).CreateToken, &clusterpb.CreateTokenRequest{})
		wantPresent(t, fault+": issue of a token", token.Record.ExpiresUnixMicros-authn.TokenLifetime.Microseconds())
	}
	c.nodes[0].faults.wall.set(-year, 0, false)
	use("a year behind")
	c.nodes[0].faults.wall.set(2*year, 0, false)
	use("a year ahead")
	c.stop(0)
	c.stop(2) // the two remaining clocks have no majority
	c.startWithClock(0, year)
	c.awaitReady(0)
	use("a year ahead at the start")

	c.eventually("the first token", func() error {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		kv, err := sysrecords.Get(ctx, c.nodes[1].member.Load().router, sysrecords.TokenKey(first.Record.Id))
		if err == nil && kv.ModRevision == 0 {
			t.Error("a token was deleted before its expiry")
		}
		return err
	})
}

// awaitAgreedClocks waits until each node knows the time of a majority.
func (c *testCluster) awaitAgreedClocks() {
	c.t.Helper()
	c.eventually("the comparison of the clocks", func() error {
		for i, n := range c.nodes {
			if n.clock.Read().AgreedUnixMicros == 0 {
				return fmt.Errorf("node %d knows no majority", i)
			}
		}
		return nil
	})
}

// TestFounderWithWrongClock: the origin of revisions is not in the future, whichever node creates the cluster.
func TestFounderWithWrongClock(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 3, Config{UnsafeTesting: true})
	founder := 0
	for i := range c.cfgs {
		if c.cfgs[i].Listen < c.cfgs[founder].Listen {
			founder = i
		}
	}
	for i := range c.cfgs {
		c.startWithClock(i, map[int]time.Duration{founder: year}[i])
	}
	c.awaitReady(founder)
	wantPresent(t, "creation of the cluster", c.nodes[founder].disk.Identity().ClusterCreatedUnixMicros)
}

// TestKeyspaceAheadOfTheTime: a single node cannot know that its clock is wrong. After the clock is corrected, the
// status names the range that is ahead, and its revisions are valid in the other range.
func TestKeyspaceAheadOfTheTime(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 1, Config{UnsafeTesting: true})
	c.startAll()
	n := c.nodes[0]
	keyspaces := n.member.Load().ranges.Keyspaces()
	_, err := keyspaces.Create(t.Context(), &clusterpb.CreateKeyspaceRequest{Name: "sharded"})
	check(t, err)
	_, _, err = keyspaces.Split(t.Context(), "sharded", []byte("m"), false)
	check(t, err)
	conn := c.dial(0, n.Credentials())
	kv, ctx := pb.NewKVClient(conn), metadata.AppendToOutgoingContext(t.Context(), "cairn-keyspace", "sharded")
	ahead := func() []*clusterpb.KeyspaceAhead {
		return retry(c, clusterpb.NewClusterClient(conn).Status, &clusterpb.StatusRequest{}).Ahead
	}
	if got := ahead(); len(got) != 0 {
		t.Errorf("ahead before the fault: got %v, want none", got)
	}

	n.faults.wall.set(year, 0, false)
	written, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("a")})
	check(t, err)
	n.faults.wall.set(-year, 0, false)
	got := ahead()
	if len(got) != 1 || got[0].Keyspace != "sharded" || got[0].Ranges != 1 || got[0].LeadMicros < 3e13 {
		t.Errorf("ahead: got %v, want one range of sharded, by a year", got)
	}
	_, err = kv.Range(ctx, &pb.RangeRequest{Key: []byte("z"), Revision: written.Header.Revision + 1})
	wantError(t, err, "future revision")
	if _, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("z"), Revision: written.Header.Revision}); err != nil {
		t.Errorf("read at the revision of another range: got %v, want no error", err)
	}
}
