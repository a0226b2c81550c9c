package shardkv_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard"
)

// process is what one process of the database contains: a Cairn node, a DB, and its server.
type process struct {
	dir, cairn, endpoint string
	join                 []string
	cairnOnly            bool        // the node gets no copies
	diskFull             atomic.Bool // concerns only the database
	db                   *shardkv.DB
	node                 *cairn.Node
}

func (p *process) start(ctx context.Context) (err error) {
	inject := func(op errorfs.Op) error {
		if p.diskFull.Load() && (op.Kind == errorfs.OpCreate || op.Kind == errorfs.OpFileWrite) {
			return syscall.ENOSPC
		}
		return nil
	}
	p.db, err = shardkv.OpenOn(filepath.Join(p.dir, "data"), errorfs.Wrap(vfs.Default, errorfs.InjectorFunc(inject)))
	if err != nil {
		return err
	}
	l, err := net.Listen("tcp", p.endpoint)
	if err != nil {
		return err
	}
	go func() { _ = p.db.Serve(l) }()
	log := slog.New(slog.DiscardHandler)
	if testing.Verbose() {
		log = slog.New(slog.NewTextHandler(os.Stderr, nil)).With("node", p.endpoint)
	}
	cfg := cairn.Config{Store: filepath.Join(p.dir, "cairn"), Listen: p.cairn, Join: p.join, Logger: log}
	if !p.cairnOnly {
		cfg.Shards = []cairn.ShardGroup{{Name: "orders", Endpoint: p.endpoint, Storage: p.db}}
	}
	p.node, err = cairn.Start(ctx, cfg)
	return err
}

func (p *process) stop(t *testing.T) {
	if p.node == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	if err := p.node.Stop(ctx); err != nil {
		t.Error(err)
	}
	if err := p.db.Close(); err != nil {
		t.Error(err)
	}
	p.node = nil
}

// startDatabase starts a database of n processes, with a group of shards on the first three.
func startDatabase(t *testing.T, n int, shards uint32) ([]*process, *shardkv.Client, *client.ShardMap) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var join []string
	ps := make([]*process, n)
	for i := range ps {
		ps[i] = &process{dir: t.TempDir(), cairn: freeport.Address(t), endpoint: freeport.Address(t), cairnOnly: i >= 3}
		join = append(join, ps[i].cairn)
	}
	errs := make([]error, n)
	var all sync.WaitGroup
	for i, p := range ps {
		p.join = join
		all.Go(func() { errs[i] = p.start(ctx) })
	}
	all.Wait()
	t.Cleanup(func() {
		for _, p := range ps {
			p.stop(t)
		}
	})
	for _, err := range errs {
		if err != nil {
			t.Fatal(err)
		}
	}
	c, err := client.New(client.Config{Endpoints: join})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	if _, err := c.CreateShardGroup(ctx, "orders", client.ShardGroupOptions{Shards: shards}); err != nil {
		t.Fatal(err)
	}
	m, err := c.ShardMap(ctx, "orders", "")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(m.Close)
	await(t, ctx, "every range to have all replicas and a leader", func() bool {
		return replicated(ctx, join[0], min(n, 3))
	})
	kv := shardkv.NewClient(m)
	t.Cleanup(kv.Close)
	return ps, kv, m
}

// The group is created as soon as the first process serves, while the others may still be joining.
func TestGroupOfNewClusterHasAllCopies(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	join := []string{freeport.Address(t), freeport.Address(t), freeport.Address(t)}
	var all sync.WaitGroup
	for _, address := range join {
		p := &process{dir: t.TempDir(), cairn: address, endpoint: freeport.Address(t), join: join}
		t.Cleanup(func() { p.stop(t) })
		all.Go(func() {
			if err := errors.Join(p.start(ctx), createWithThreeCopies(ctx, address)); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
}

func createWithThreeCopies(ctx context.Context, address string) error {
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	req := &clusterpb.CreateKeyspaceRequest{Name: "orders", ShardGroup: &metapb.ShardGroup{Shards: 8}}
	resp, err := clusterpb.NewClusterClient(conn).CreateKeyspace(ctx, req)
	if status.Code(err) == codes.AlreadyExists { // another process was faster
		return nil
	}
	if copies := resp.GetKeyspace().GetFirst().GetReplicas(); err == nil && len(copies) != 3 {
		return fmt.Errorf("got copies %v, want 3", copies)
	}
	return err
}

// await checks a condition until it holds. No event covers the state of several nodes.
func await(t *testing.T, ctx context.Context, condition string, f func() bool) {
	t.Helper()
	for !f() {
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
			t.Fatalf("timed out waiting for %s", condition)
		}
	}
}

// replicated reports whether all ranges have a leader and this number of voters.
func replicated(ctx context.Context, address string, voters int) bool {
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return false
	}
	defer conn.Close()
	st, err := clusterpb.NewClusterClient(conn).Status(ctx, &clusterpb.StatusRequest{Ranges: true})
	if err != nil {
		return false
	}
	for _, r := range st.Ranges {
		n := 0
		if slices.ContainsFunc(r.Replicas, func(rep *clusterpb.ReplicaEntry) bool {
			return !rep.Reachable || rep.Copying
		}) {
			return false
		}
		for _, rep := range r.Descriptor_.Replicas {
			if rep.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
				n++
			}
		}
		if n < voters || r.LeaderNode == 0 || r.Keyspace == "orders" && r.Descriptor_.ShardLeader == nil {
			return false
		}
	}
	return true
}

const testKeys = 100

// write writes all keys, and read checks them.
func write(t *testing.T, ctx context.Context, kv *shardkv.Client, round int) {
	t.Helper()
	for i := range testKeys {
		err := shardkv.ErrUnknown
		for errors.Is(err, shardkv.ErrUnknown) { // a leader may lose its lease on a busy machine
			err = kv.Put(ctx, fmt.Sprint("key", i), fmt.Appendf(nil, "%d/%d", round, i))
		}
		if err != nil {
			t.Fatalf("round %d, key%d: %v", round, i, err)
		}
	}
}

func read(t *testing.T, ctx context.Context, kv *shardkv.Client, round int) {
	t.Helper()
	for i := range testKeys {
		value, found, err := kv.Get(ctx, fmt.Sprint("key", i))
		if want := fmt.Sprintf("%d/%d", round, i); err != nil || !found || string(value) != want {
			t.Fatalf("key%d: got %q, found %t, error %v; want %s", i, value, found, err, want)
		}
	}
}

func TestDatabaseSurvivesStop(t *testing.T) {
	ps, kv, _ := startDatabase(t, 3, 8)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	write(t, ctx, kv, 0)
	for round, p := range ps {
		p.stop(t)
		read(t, ctx, kv, round)
		write(t, ctx, kv, round+1)
		if err := p.start(ctx); err != nil {
			t.Fatal(err)
		}
	}
	read(t, ctx, kv, len(ps))
}

func TestDatabaseSurvivesFullDisk(t *testing.T) {
	ps, kv, m := startDatabase(t, 3, 1)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	write(t, ctx, kv, 0)
	i := slices.IndexFunc(ps, func(p *process) bool { return p.endpoint == m.Route(0).Leader.Endpoint })
	full := ps[i]
	full.diskFull.Store(true)
	defer full.diskFull.Store(false)
	short, cancelShort := context.WithTimeout(ctx, time.Second)
	defer cancelShort()
	_ = kv.Put(short, "first", nil) // this write finds the disk full, so its outcome may be unknown
	write(t, ctx, kv, 1)
	full.diskFull.Store(false)
	ps[(i+1)%len(ps)].stop(t) // the copy on the disk that was full is needed now
	read(t, ctx, kv, 1)
	write(t, ctx, kv, 2)
	read(t, ctx, kv, 2)
}

// TestDatabaseReplacesLostCopies deletes the data of one process while it is down, but not its Cairn store. Without the
// rule that a lost copy does not count, it could then outvote the only copy with the last writes.
func TestDatabaseReplacesLostCopies(t *testing.T) {
	ps, kv, _ := startDatabase(t, 3, 4)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	write(t, ctx, kv, 0)
	ps[0].stop(t)
	write(t, ctx, kv, 1)
	if err := os.RemoveAll(filepath.Join(ps[0].dir, "data")); err != nil {
		t.Fatal(err)
	}
	if err := ps[0].start(ctx); err != nil {
		t.Fatal(err)
	}
	await(t, ctx, "the lost copies to be complete again", func() bool {
		all, err := ps[0].db.Status(ctx)
		return err == nil && len(all) == 4 &&
			!slices.ContainsFunc(all, func(s shard.Status) bool { return !s.Held.Whole || s.Held.Position.Offset == 0 })
	})
	ps[1].stop(t) // the new copies are needed now
	read(t, ctx, kv, 1)
	write(t, ctx, kv, 2)
	read(t, ctx, kv, 2)
}

// TestShardsFollowNodes adds a node, which gets its share of the copies, then decommissions another, which ends without
// any.
func TestShardsFollowNodes(t *testing.T) {
	ps, kv, m := startDatabase(t, 3, 12)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	write(t, ctx, kv, 0)
	added := &process{dir: t.TempDir(), cairn: freeport.Address(t), endpoint: freeport.Address(t), join: ps[0].join}
	if err := added.start(ctx); err != nil {
		t.Fatal(err)
	}
	defer added.stop(t)
	copies := func(p *process) (n int) {
		for id := range m.Len() {
			if slices.ContainsFunc(m.Route(shard.ID(id)).Copies, func(c shard.Member) bool {
				return c.Endpoint == p.endpoint
			}) {
				n++
			}
		}
		return n
	}
	await(t, ctx, "the new node to get its share of the 36 copies", func() bool { return copies(added) >= 7 })
	read(t, ctx, kv, 0)
	conn, err := grpc.NewClient(ps[0].cairn, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	cluster := clusterpb.NewClusterClient(conn)
	id, err := cluster.Identity(ctx, &clusterpb.IdentityRequest{})
	if err != nil {
		t.Fatal(err)
	}
	_, err = cluster.StartOperation(ctx, &clusterpb.StartOperationRequest{
		Operation: &metapb.Operation{
			Kind:  metapb.OperationKind_OPERATION_KIND_DECOMMISSION,
			Nodes: []uint64{id.NodeId},
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	write(t, ctx, kv, 1)
	await(t, ctx, "the decommissioned node to lose all copies", func() bool { return copies(ps[0]) == 0 })
	read(t, ctx, kv, 1)
	await(t, ctx, "its storage to be empty", func() bool {
		all, err := ps[0].db.Status(ctx)
		return err == nil && len(all) == 0
	})
}

// TestShardsOutliveIndex stops three of five nodes: the two without a copy of the shard, and its leader. Cairn's own
// ranges lose their majority, but the shard serves. The nemesis lose-index of the process harness does this with kills,
// and for a minute.
func TestShardsOutliveIndex(t *testing.T) {
	ps, kv, m := startDatabase(t, 5, 1)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	write(t, ctx, kv, 0)
	conn, err := grpc.NewClient(ps[0].cairn, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	cluster := clusterpb.NewClusterClient(conn)
	await(t, ctx, "the index to have five voters", func() bool {
		all, err := cluster.ListRanges(ctx, &clusterpb.ListRangesRequest{})
		return err == nil && slices.ContainsFunc(all.Ranges, func(r *clusterpb.IndexedRange) bool {
			return r.Keyspace == "meta" && hasVoters(r.Descriptor_, 5)
		})
	})
	await(t, ctx, "the map to show all copies", func() bool {
		copies := m.Route(0).Copies
		return len(copies) == 3 && !slices.ContainsFunc(copies, func(c shard.Member) bool { return c.Endpoint == "" })
	})
	ps[3].stop(t)
	ps[4].stop(t)
	leader := m.Route(0).Leader.Endpoint
	ps[slices.IndexFunc(ps, func(p *process) bool { return p.endpoint == leader })].stop(t)
	read(t, ctx, kv, 0)
	write(t, ctx, kv, 1)
}

// hasVoters reports whether a range has n voters, and no other replicas.
func hasVoters(d *metapb.RangeDescriptor, n int) bool {
	return len(d.GetReplicas()) == n &&
		!slices.ContainsFunc(d.Replicas, func(r *metapb.Replica) bool {
			return r.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER
		})
}
