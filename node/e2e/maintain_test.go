package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A node whose store exceeds its quota raises an alarm. All nodes then refuse puts, but still accept the requests that
// free space. Once there is space, an operator disarms the alarm.
func TestQuota(t *testing.T) {
	const quota = 64 << 20
	c := startCluster(t, 3, "--quota-backend-bytes", fmt.Sprint(quota))
	cl := c.client()
	ctx := keyspaceCtx(t, "default")
	value := make([]byte, 256<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(value) // never fails; random data cannot be compressed
	var full error
	for i := 0; full == nil && i < 600; i++ {
		_, full = cl.Put(ctx, fmt.Sprint("full/", i%10), string(value))
	}
	if !errors.Is(full, rpctypes.ErrNoSpace) {
		t.Fatalf("writing without end ends with %v", full)
	}
	for _, p := range c.procs {
		one := c.client(p.addr)
		c.eventually(10*time.Second, func() error {
			if _, err := one.Put(ctx, "k", "v"); !errors.Is(err, rpctypes.ErrNoSpace) {
				return fmt.Errorf("%s takes a put: %v", p.name, err)
			}
			return nil
		})
		if _, err := one.Txn(ctx).Then(clientv3.OpPut("k", "v")).Commit(); !errors.Is(err, rpctypes.ErrNoSpace) {
			t.Errorf("%s: a txn that puts: %v", p.name, err)
		}
		if _, err := one.Txn(ctx).Then(clientv3.OpDelete("k")).Commit(); err != nil {
			t.Errorf("%s: a txn that deletes: %v", p.name, err)
		}
		if _, err := one.Get(ctx, "full/1"); err != nil {
			t.Errorf("%s: a get: %v", p.name, err)
		}
	}
	alarms, err := cl.AlarmList(ctx)
	if err != nil || len(alarms.Alarms) == 0 || alarms.Alarms[0].Alarm != etcdserverpb.AlarmType_NOSPACE {
		t.Fatalf("%v, %v", alarms, err)
	}
	c.eventually(10*time.Second, func() error { // alarms come with the next heartbeat
		if code, response, err := getPage(c.procs[0], "/health"); err != nil || code != 503 ||
			!strings.Contains(response, "ALARM NOSPACE") {
			return fmt.Errorf("/health: %d %q %v", code, response, err)
		}
		return nil
	})
	makeRoom(t, c, cl, ctx, quota)
	c.eventually(20*time.Second, func() error {
		if _, err := cl.AlarmDisarm(ctx, &clientv3.AlarmMember{}); err != nil {
			return err
		}
		for _, p := range c.procs {
			if _, err := c.client(p.addr).Put(ctx, "k", "v"); err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
		}
		return nil
	})
}

// makeRoom deletes, compacts and defragments until every node's store is below its quota again.
func makeRoom(t *testing.T, c *cluster, cl *clientv3.Client, ctx context.Context, quota int64) {
	t.Helper()
	gone, err := cl.Delete(ctx, "full/", clientv3.WithPrefix())
	if err != nil || gone.Deleted != 10 {
		t.Fatalf("%v, %v", gone, err)
	}
	if _, err := cl.Compact(ctx, gone.Header.Revision); err != nil {
		t.Fatal(err)
	}
	c.eventually(60*time.Second, func() error {
		for _, p := range c.procs {
			if _, err := cl.Defragment(ctx, p.addr); err != nil {
				return err
			}
			st, err := cl.Status(ctx, p.addr)
			if err != nil {
				return err
			}
			if st.DbSizeQuota != quota || len(st.Errors) == 0 {
				return fmt.Errorf("%s: quota %d, errors %v", p.name, st.DbSizeQuota, st.Errors)
			}
			if st.DbSize > quota {
				return fmt.Errorf("%s still has %d bytes", p.name, st.DbSize)
			}
		}
		return nil
	})
}

// An alarm that an operator raises applies to every node, and survives restarts until it is disarmed. CORRUPT forbids
// every write.
func TestAlarmByHand(t *testing.T) {
	c := startCluster(t, 3)
	cl := c.client()
	ctx := keyspaceCtx(t, "default")
	raise := func(action etcdserverpb.AlarmRequest_AlarmAction) {
		t.Helper()
		req := &etcdserverpb.AlarmRequest{Action: action, MemberID: 2, Alarm: etcdserverpb.AlarmType_CORRUPT}
		if _, err := etcdserverpb.NewMaintenanceClient(cl.ActiveConnection()).Alarm(ctx, req); err != nil {
			t.Fatal(err)
		}
	}
	raise(etcdserverpb.AlarmRequest_ACTIVATE)
	raise(etcdserverpb.AlarmRequest_ACTIVATE) // raising an alarm is idempotent
	c.procs[2].kill()
	c.procs[2].start()
	for _, p := range c.procs {
		one := c.client(p.addr)
		c.eventually(20*time.Second, func() error {
			_, errPut := one.Put(ctx, "k", "v")
			_, errDel := one.Delete(ctx, "k")
			_, errCompact := one.Compact(ctx, 1)
			for _, err := range []error{errPut, errDel, errCompact} {
				if !errors.Is(err, rpctypes.ErrCorrupt) {
					return fmt.Errorf("%s: %w", p.name, err)
				}
			}
			return nil
		})
		if _, err := one.Get(ctx, "k"); err != nil {
			t.Errorf("%s: a get: %v", p.name, err)
		}
	}
	if code, response, err := getPage(c.procs[0], "/readyz"); err != nil || code != 503 ||
		!strings.Contains(response, "data_corruption failed") {
		t.Errorf("/readyz: %d %q %v", code, response, err)
	}
	raise(etcdserverpb.AlarmRequest_DEACTIVATE)
	c.eventually(10*time.Second, func() error {
		for _, p := range c.procs {
			if _, err := c.client(p.addr).Put(ctx, "k", "v"); err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
		}
		return nil
	})
}

// Automatic compaction keeps history for about the configured time, in single and in sharded keyspaces. It keeps the
// current values.
func TestAutoCompaction(t *testing.T) {
	c := startCluster(t, 3, "--auto-compaction-retention", "2s")
	c.cairn("keyspace", "create", "shards", "--sharded")
	c.cairn("range", "split", "--keyspace", "shards", "--key", "m")
	cl := c.client()
	for _, ks := range []string{"default", "shards"} {
		ctx := keyspaceCtx(t, ks)
		first, err := cl.Put(ctx, "a", "one")
		mustDo(t, err)
		_, err = cl.Put(ctx, "z", "one")
		mustDo(t, err)
		began := time.Now()
		_, err = cl.Put(ctx, "a", "two")
		mustDo(t, err)
		atFirst := clientv3.WithRev(first.Header.Revision)
		if resp, err := cl.Get(ctx, "a", atFirst); err == nil && string(resp.Kvs[0].Value) != "one" ||
			err != nil && time.Since(began) < time.Second {
			t.Errorf("%s: %v, %v", ks, resp, err)
		}
		c.eventually(30*time.Second, func() error {
			if _, err := cl.Get(ctx, "a", atFirst); !errors.Is(err, rpctypes.ErrCompacted) {
				return fmt.Errorf("%s: history is still there: %v", ks, err)
			}
			return nil
		})
		if took := time.Since(began); took < 2*time.Second-200*time.Millisecond {
			t.Errorf("%s: history was kept for %s", ks, took)
		}
		resp, err := cl.Get(ctx, "", clientv3.WithPrefix())
		if err != nil || len(resp.Kvs) != 2 || string(resp.Kvs[0].Value) != "two" ||
			string(resp.Kvs[1].Value) != "one" {
			t.Errorf("%s: %v, %v", ks, resp, err)
		}
	}
}

// All members return the same hash at every retained revision: after a lease is revoked, while a compaction still
// removes old versions, after a restart, and after a defragmentation.
func TestHashKVAgrees(t *testing.T) {
	c := startCluster(t, 3)
	cl := c.client()
	ctx := keyspaceCtx(t, "default")
	var revisions []int64
	for i := range 300 {
		resp, err := cl.Put(ctx, fmt.Sprint("k", i%17), fmt.Sprint(i))
		mustDo(t, err)
		if i%50 == 7 {
			del, err := cl.Delete(ctx, fmt.Sprint("k", i%17))
			mustDo(t, err)
			revisions = append(revisions, resp.Header.Revision, del.Header.Revision)
		}
	}
	agree := func(when string, revisions []int64) {
		t.Helper()
		for _, rev := range append(revisions, 0) {
			seen := map[string][]string{}
			for _, p := range c.procs {
				h, err := cl.HashKV(ctx, p.addr, rev)
				if err != nil {
					t.Fatalf("%s: %s at %d: %v", when, p.name, rev, err)
				}
				what := fmt.Sprint(h.Hash, h.CompactRevision, h.HashRevision)
				seen[what] = append(seen[what], p.name)
			}
			if len(seen) != 1 {
				t.Errorf("%s: at %d: %v", when, rev, seen)
			}
		}
	}
	lease, err := cl.Grant(ctx, 600)
	mustDo(t, err)
	for i := range 5 {
		resp, err := cl.Put(ctx, fmt.Sprint("leased", i), "v", clientv3.WithLease(lease.ID))
		mustDo(t, err)
		revisions = append(revisions, resp.Header.Revision)
	}
	revoked, err := cl.Revoke(ctx, lease.ID)
	mustDo(t, err)
	revisions = append(revisions, revoked.Header.Revision)
	agree("at first, with a lease revoked", revisions)
	mark := revisions[5]
	_, err = cl.Compact(ctx, mark)
	mustDo(t, err)
	kept := revisions[5:]
	agree("right after a compaction", kept)
	c.procs[1].kill()
	c.procs[1].start()
	c.eventually(30*time.Second, func() error {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, err := cl.HashKV(ctx, c.procs[1].addr, 0)
		return err
	})
	agree("after a restart", kept)
	for _, p := range c.procs {
		_, err := cl.Defragment(ctx, p.addr)
		mustDo(t, err)
	}
	agree("after a defragmentation", kept)
}
