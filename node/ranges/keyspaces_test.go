package ranges

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/sysrecords"
)

// fakeCluster implements the part of Cluster that creates and drops keyspaces: `sys` and `meta` as maps, and the calls
// to other nodes.
type fakeCluster struct {
	Cluster  // nil, because only merges use the other methods
	mu       sync.Mutex
	revision int64
	kvs      map[base.KeyspaceID]map[string]*mvccpb.KeyValue
	created  map[base.RangeID][]base.NodeID // replicas
	removed  map[base.RangeID][]base.NodeID
	steps    int // calls that will succeed; all later ones fail
}

var errInterrupted = errors.New("interrupted")

func newFakeCluster() *fakeCluster {
	return &fakeCluster{
		kvs:     map[base.KeyspaceID]map[string]*mvccpb.KeyValue{base.KeyspaceSys: {}, base.KeyspaceMeta: {}},
		created: map[base.RangeID][]base.NodeID{}, removed: map[base.RangeID][]base.NodeID{}, steps: 1 << 30,
	}
}

// keyspaces returns the Keyspaces of a node in a cluster of this size.
func (f *fakeCluster) keyspaces(nodes int) *Keyspaces { return f.keyspacesWithDown(nodes, 0) }

// keyspacesWithDown returns the Keyspaces of a node that knows the given numbers of nodes that are up and down.
func (f *fakeCluster) keyspacesWithDown(up, down int) *Keyspaces {
	var all []*metapb.NodeRecord
	for n := range up + down {
		all = append(all, &metapb.NodeRecord{NodeId: uint64(n + 1)})
	}
	return NewKeyspaces(KeyspacesConfig{
		Cluster:    f,
		UnixMicros: func() int64 { return 7 },
		Nodes:      func(context.Context) (_, _ []*metapb.NodeRecord) { return all[:up], all[up:] },
	})
}

// step locks the cluster and counts the call. After an error the cluster is not locked.
func (f *fakeCluster) step() error {
	f.mu.Lock()
	f.steps--
	if f.steps < 0 {
		f.mu.Unlock()
		return errInterrupted
	}
	return nil
}

func (f *fakeCluster) Range(_ context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if err := f.step(); err != nil {
		return nil, err
	}
	defer f.mu.Unlock()
	resp := &pb.RangeResponse{}
	for k, kv := range f.kvs[ks] {
		if k == string(req.Key) || len(req.RangeEnd) > 0 && k >= string(req.Key) && k < string(req.RangeEnd) {
			resp.Kvs = append(resp.Kvs, kv)
		}
	}
	slices.SortFunc(resp.Kvs, func(a, b *mvccpb.KeyValue) int { return strings.Compare(string(a.Key), string(b.Key)) })
	resp.Count = int64(len(resp.Kvs))
	return resp, nil
}

func (f *fakeCluster) Write(_ context.Context, ks base.KeyspaceID, _ []byte, cmd *kvpb.Command) (proto.Message, error) {
	if err := f.step(); err != nil {
		return nil, err
	}
	defer f.mu.Unlock()
	at := f.kvs[ks]
	if body := cmd.GetDeleteRange(); body != nil {
		req := &pb.DeleteRangeRequest{}
		err := proto.Unmarshal(body, req)
		delete(at, string(req.Key))
		return &pb.DeleteRangeResponse{}, err
	}
	txn := &pb.TxnRequest{}
	if err := proto.Unmarshal(cmd.GetTxn(), txn); err != nil {
		return nil, err
	}
	for _, cmp := range txn.Compare {
		if at[string(cmp.Key)].GetModRevision() != cmp.GetModRevision() {
			return &pb.TxnResponse{}, nil
		}
	}
	f.revision++
	for _, op := range txn.Success {
		if put := op.GetRequestPut(); put != nil {
			at[string(put.Key)] = &mvccpb.KeyValue{Key: put.Key, Value: put.Value, ModRevision: f.revision}
		} else {
			delete(at, string(op.GetRequestDeleteRange().Key))
		}
	}
	return &pb.TxnResponse{Succeeded: true}, nil
}

// CreateReplicas implements Cluster. It also publishes the ranges, as their leaders would.
func (f *fakeCluster) CreateReplicas(_ context.Context, node base.NodeID, req *nodepb.CreateReplicasRequest) error {
	if err := f.step(); err != nil {
		return err
	}
	defer f.mu.Unlock()
	for _, d := range initialRanges(req.Keyspace, int(req.FirstShard)) {
		if desc.ReplicaOn(d, node) == nil || req.AsFollowers { // only a leader publishes its range
			continue
		}
		f.created[base.RangeID(d.RangeId)] = append(f.created[base.RangeID(d.RangeId)], node)
		raw, err := desc.Encode(d)
		if err != nil {
			return err
		}
		k := string(route.DescriptorKey(d))
		f.kvs[base.KeyspaceMeta][k] = &mvccpb.KeyValue{Key: []byte(k), Value: raw}
	}
	return nil
}

// RemoveReplica implements Cluster.
func (f *fakeCluster) RemoveReplica(_ context.Context, node base.NodeID, d *metapb.RangeDescriptor) error {
	if err := f.step(); err != nil {
		return err
	}
	defer f.mu.Unlock()
	f.removed[base.RangeID(d.RangeId)] = append(f.removed[base.RangeID(d.RangeId)], node)
	return nil
}

func (f *fakeCluster) Descriptor(context.Context, base.KeyspaceID, []byte) (*metapb.RangeDescriptor, error) {
	return nil, errInterrupted
}

// overtakenCluster lets another request finish a creation before any node gets the request to create its replicas.
type overtakenCluster struct {
	*fakeCluster
	overtake func()
}

func (o overtakenCluster) CreateReplicas(ctx context.Context, _ base.NodeID, req *nodepb.CreateReplicasRequest) error {
	o.overtake()
	return o.keyspaces(3).CheckCreating(ctx, req.Keyspace)
}

func TestOvertakenCreationSucceeds(t *testing.T) {
	f, req := newFakeCluster(), &clusterpb.CreateKeyspaceRequest{Name: "orders"}
	slow := f.keyspaces(3)
	slow.cfg.Cluster = overtakenCluster{f, sync.OnceFunc(func() {
		if _, err := f.keyspaces(3).Create(t.Context(), req); err != nil {
			t.Error(err)
		}
	})}
	if rec, err := slow.Create(t.Context(), req); rec.GetState() != metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
		t.Errorf("got %v, error %v; want the active keyspace", rec, err)
	}
}

func TestCreateFindDrop(t *testing.T) {
	f, ctx := newFakeCluster(), t.Context()
	k := f.keyspaces(4)
	rec, err := k.Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "shards"})
	if err != nil || rec.State != metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE ||
		len(rec.First.Replicas) != defaultReplicas || rec.CreatedUnixMicros != 7 {
		t.Fatalf("Create: got %v, error %v; want an active keyspace with %d replicas", rec, err, defaultReplicas)
	}
	id, first := base.KeyspaceID(rec.KeyspaceId), base.RangeID(rec.First.RangeId)
	if !id.CanSplit() {
		t.Errorf("keyspace %s: got a single one, want a sharded one", id)
	}
	if n := len(f.created[first]); n != defaultReplicas {
		t.Errorf("created replicas: got %d, want %d", n, defaultReplicas)
	}
	one, err := f.keyspaces(2).Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "config", Single: true})
	if err != nil || base.KeyspaceID(one.KeyspaceId).CanSplit() || len(one.First.Replicas) != 2 ||
		one.KeyspaceId == rec.KeyspaceId {
		t.Errorf("Create on 2 nodes: got %v, error %v; want a single keyspace with its own id and 2 replicas",
			one, err)
	}
	if _, err := f.keyspaces(4).Create(ctx, &clusterpb.CreateKeyspaceRequest{
		Name: "shards",
	}); code(err) != codes.AlreadyExists {
		t.Errorf("Create for an existing name: got error %v, want %s", err, codes.AlreadyExists)
	}
	for name, want := range map[string]base.KeyspaceID{
		"shards":  id,
		"":        base.KeyspaceDefault,
		"default": base.KeyspaceDefault,
	} {
		if got, err := k.Find(ctx, name); err != nil || got != want {
			t.Errorf("Find(%q): got %s, error %v; want %s", name, got, err, want)
		}
	}
	f.expectDropped(t, id, false)
	if err := k.CheckCreating(ctx, rec); code(err) != codes.FailedPrecondition {
		t.Errorf("CheckCreating for an active keyspace: got error %v, want %s", err, codes.FailedPrecondition)
	}
	if n, err := k.Drop(ctx, "shards"); err != nil || n != 1 {
		t.Errorf("Drop: got %d ranges, error %v; want 1", n, err)
	}
	if n := len(f.removed[first]); n != defaultReplicas {
		t.Errorf("removed replicas: got %d, want %d", n, defaultReplicas)
	}
	if _, err := k.Find(ctx, "shards"); code(err) != codes.NotFound {
		t.Errorf("Find after Drop: got error %v, want %s", err, codes.NotFound)
	}
	if _, err := k.Drop(ctx, "shards"); code(err) != codes.NotFound {
		t.Errorf("second Drop: got error %v, want %s", err, codes.NotFound)
	}
	f.expectDropped(t, id, true)
	again, err := k.Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "shards"})
	if err != nil || again.KeyspaceId == rec.KeyspaceId || again.First.RangeId == rec.First.RangeId {
		t.Errorf("Create after Drop: got %v, error %v; want ids other than those of %v", again, err, rec)
	}
}

// expectDropped checks whether a keyspace is certain not to exist any more.
func (f *fakeCluster) expectDropped(t *testing.T, ks base.KeyspaceID, want bool) {
	t.Helper()
	if got, err := sysrecords.KeyspaceDropped(t.Context(), f, ks); err != nil || got != want {
		t.Errorf("KeyspaceDropped(%s): got %t, error %v; want %t", ks, got, err, want)
	}
}

func TestKeyspaceNames(t *testing.T) {
	f := newFakeCluster()
	for name, want := range map[string]codes.Code{
		"":                      codes.InvalidArgument,
		"A":                     codes.InvalidArgument,
		"1a":                    codes.InvalidArgument,
		"a b":                   codes.InvalidArgument,
		"a/b":                   codes.InvalidArgument,
		strings.Repeat("a", 64): codes.InvalidArgument,
		"root":                  codes.FailedPrecondition,
		"meta":                  codes.FailedPrecondition,
		"sys":                   codes.FailedPrecondition,
		"default":               codes.FailedPrecondition,
		strings.Repeat("a", 63): codes.OK,
		"a-b_1":                 codes.OK,
	} {
		if _, err := f.keyspaces(1).Create(t.Context(),
			&clusterpb.CreateKeyspaceRequest{Name: name}); code(err) != want {
			t.Errorf("Create(%q): got error %v, want %s", name, err, want)
		}
		if _, err := f.keyspaces(1).Drop(t.Context(), name); code(err) != want {
			t.Errorf("Drop(%q): got error %v, want %s", name, err, want)
		}
	}
}

// Create and Drop are interrupted after each of their steps.
func TestAnotherNodeResumesInterruptedCreateOrDrop(t *testing.T) {
	const unlimited = 1 << 30
	for steps, done := 0, false; !done; steps++ {
		f, ctx := newFakeCluster(), t.Context()
		f.steps = steps
		_, err := f.keyspaces(3).Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "shards"})
		done = err == nil
		if !done && !errors.Is(err, errInterrupted) {
			t.Fatalf("Create, interrupted after step %d: got error %v, want %v", steps, err, errInterrupted)
		}
		f.steps = unlimited
		if !done {
			if _, err := f.keyspaces(3).Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "shards"}); err != nil &&
				code(err) != codes.AlreadyExists {
				t.Errorf("second Create, after step %d: got error %v, want none or %s", steps, err, codes.AlreadyExists)
			}
		}
		if all, err := f.keyspaces(3).List(ctx); err != nil || len(all) != 1 ||
			all[0].State != metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
			t.Errorf(
				"keyspaces after a Create that was interrupted after step %d: got %v, error %v; want one that is active",
				steps, all, err)
		}
	}
	for steps, done := 0, false; !done; steps++ {
		f, ctx := newFakeCluster(), t.Context()
		rec, err := f.keyspaces(3).Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "shards"})
		must(t, err)
		f.steps = steps
		_, err = f.keyspaces(3).Drop(ctx, "shards")
		done = err == nil
		f.steps = unlimited
		if _, err := f.keyspaces(3).Drop(ctx, "shards"); err != nil && code(err) != codes.NotFound {
			t.Errorf("second Drop, after step %d: got error %v, want none or %s", steps, err, codes.NotFound)
		}
		if all, err := f.keyspaces(3).List(ctx); err != nil || len(all) != 0 {
			t.Errorf("keyspaces after a Drop that was interrupted after step %d: got %v, error %v; want none",
				steps, all, err)
		}
		if n := len(f.kvs[base.KeyspaceMeta]); n != 0 {
			t.Errorf("index after a Drop that was interrupted after step %d: got %d entries, want none", steps, n)
		}
		f.expectDropped(t, base.KeyspaceID(rec.KeyspaceId), true)
	}
}

func TestConcurrentCreatesAndDrops(t *testing.T) {
	const nodes = 8
	f, ctx := newFakeCluster(), t.Context()
	onAllNodes := func(call func(*Keyspaces) error) map[codes.Code]int {
		errs := make([]error, nodes)
		var wg sync.WaitGroup
		for i := range errs {
			wg.Go(func() { errs[i] = call(f.keyspaces(3)) })
		}
		wg.Wait()
		results := map[codes.Code]int{}
		for _, err := range errs {
			results[code(err)]++
		}
		return results
	}
	created := onAllNodes(func(k *Keyspaces) error {
		_, err := k.Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "shards"})
		return err
	})
	if created[codes.OK] == 0 || created[codes.OK]+created[codes.AlreadyExists] != nodes {
		t.Errorf("Create: got results %v, want OK at least once, and otherwise AlreadyExists", created)
	}
	if all, err := f.keyspaces(3).List(ctx); err != nil || len(all) != 1 {
		t.Fatalf("keyspaces after Create: got %v, error %v; want one", all, err)
	}
	dropped := onAllNodes(func(k *Keyspaces) error { _, err := k.Drop(ctx, "shards"); return err })
	if dropped[codes.OK] == 0 || dropped[codes.OK]+dropped[codes.NotFound] != nodes {
		t.Errorf("Drop: got results %v, want OK at least once, and otherwise NotFound", dropped)
	}
	if all, err := f.keyspaces(3).List(ctx); err != nil || len(all) != 0 {
		t.Errorf("keyspaces after Drop: got %v, error %v; want none", all, err)
	}
}

// code returns the code that a client gets for an error.
func code(err error) codes.Code {
	if none := (*base.NoKeyspace)(nil); errors.As(err, &none) {
		return codes.NotFound
	}
	return status.Code(err)
}

// changingRange returns the next of its descriptors at each call.
type changingRange struct {
	Cluster
	next []*metapb.RangeDescriptor
}

func (c *changingRange) Descriptor(context.Context, base.KeyspaceID, []byte) (*metapb.RangeDescriptor, error) {
	d := c.next[0]
	c.next = c.next[1:]
	return d, nil
}

// A range is split and merged only after it has left its joint configuration.
func TestAwaitStableWaitsForReplicaChange(t *testing.T) {
	stable := &metapb.RangeDescriptor{
		RangeId:    5,
		Generation: 3,
		Replicas:   []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}},
	}
	joint := proto.CloneOf(stable)
	joint.Generation = 2
	joint.Replicas = append(joint.Replicas, &metapb.Replica{
		ReplicaId: 2,
		NodeId:    2,
		Role:      metapb.ReplicaRole_REPLICA_ROLE_OUTGOING,
	})
	c := &changingRange{next: []*metapb.RangeDescriptor{joint, joint, stable}}
	if d, err := NewKeyspaces(KeyspacesConfig{Cluster: c}).awaitStable(t.Context(),
		base.KeyspaceDefault, nil); err != nil ||
		d.GetGeneration() != 3 {
		t.Errorf("got %v, error %v; want generation 3", d, err)
	}
}

// TestShardGroupIsSpread checks that the first copies of a group's shards are spread evenly, that each pair of nodes
// shares some shards, and that the policy requires storage for the group.
func TestShardGroupIsSpread(t *testing.T) {
	f, ctx := newFakeCluster(), t.Context()
	rec, err := f.keyspaces(5).Create(ctx, &clusterpb.CreateKeyspaceRequest{
		Name:       "orders",
		ShardGroup: &metapb.ShardGroup{Shards: 100},
	})
	must(t, err)
	if ks := base.KeyspaceID(rec.KeyspaceId); !ks.Managed() || ks.CanSplit() ||
		rec.State != metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
		t.Errorf("got %v, want an active managed keyspace", rec)
	}
	copies, pairs := map[uint64]int{}, map[[2]uint64]int{}
	var end []byte
	for _, d := range initialRanges(rec, 0) {
		must(t, desc.Validate(d))
		if !slices.Equal(d.Start, end) {
			t.Errorf("%s: starts at %x, want %x", desc.Format(d), d.Start, end)
		}
		end = d.End
		for _, a := range d.Replicas {
			copies[a.NodeId]++
			for _, b := range d.Replicas {
				pairs[[2]uint64{a.NodeId, b.NodeId}]++
			}
		}
	}
	for a := uint64(1); a <= 5; a++ {
		if copies[a] != 60 {
			t.Errorf("copies on n%d: got %d, want 60", a, copies[a])
		}
		for b := a + 1; b <= 5; b++ {
			if pairs[[2]uint64{a, b}] == 0 {
				t.Errorf("n%d and n%d share no shard", a, b)
			}
		}
	}
	policies, err := sysrecords.Policies(ctx, f)
	if err != nil || len(policies) != 1 || policies[0].ShardGroup != "orders" ||
		policies[0].KeyspaceId != rec.KeyspaceId {
		t.Errorf("policies: got %v, error %v; want one for the group", policies, err)
	}
	if _, err := f.keyspaces(5).Find(ctx, "orders"); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("Find, for clients that write keys: got error %v, want %s", err, codes.FailedPrecondition)
	}
	for _, req := range []*clusterpb.CreateKeyspaceRequest{
		{Name: "a", ShardGroup: &metapb.ShardGroup{}},
		{Name: "a", ShardGroup: &metapb.ShardGroup{Shards: maxShards + 1}},
		{Name: "a", Single: true, ShardGroup: &metapb.ShardGroup{Shards: 1}},
	} {
		if _, err := f.keyspaces(5).Create(ctx, req); status.Code(err) != codes.InvalidArgument {
			t.Errorf("Create(%v): got error %v, want %s", req, err, codes.InvalidArgument)
		}
	}
}

func TestLargeShardGroupIsCreatedInPages(t *testing.T) {
	const shards = 2*createBatch + 1
	m := newFakeCluster().keyspaces(3)
	rec, err := m.Create(t.Context(), &clusterpb.CreateKeyspaceRequest{
		Name:       "orders",
		ShardGroup: &metapb.ShardGroup{Shards: shards},
	})
	must(t, err)
	all, err := m.Ranges(t.Context(), "orders")
	must(t, err)
	if page := len(initialRanges(rec, 0)); len(all) != shards || page != createBatch {
		t.Fatalf("got %d shards in pages of %d, want %d in pages of %d", len(all), page, shards, createBatch)
	}
	for i, r := range all {
		if d, next := r.Descriptor_, all[(i+1)%shards].Descriptor_; d.RangeId != rec.First.RangeId+uint64(i) ||
			!slices.Equal(d.End, next.Start) {
			t.Fatalf("shard %d: got %s before %s, want consecutive ids and spans", i, desc.Format(d), desc.Format(next))
		}
	}
}

func TestRangesStartWithTheVotersOfTheirPolicy(t *testing.T) {
	for _, c := range []struct {
		policy, asked   uint32 // replicas of the cluster's policy and of the request; 0: not set
		up, down        int
		group, keyspace int // voters; 0: refused
	}{
		{up: 4, group: 3, keyspace: 3},
		{up: 2, down: 1, group: 3, keyspace: 3},
		{up: 1, down: 2},
		{up: 2, keyspace: 2},
		{up: 1, keyspace: 1},
		{asked: 1, up: 1, group: 1, keyspace: 1},
		{asked: 5, up: 3, down: 2, group: 5, keyspace: 5},
		{asked: 5, up: 2, down: 3},
		{asked: 5, up: 4, keyspace: 3},
		{policy: 5, up: 6, group: 5, keyspace: 5},
		{policy: 1, up: 1, group: 1, keyspace: 1},
	} {
		for group, want := range map[*metapb.ShardGroup]int{{Shards: 4}: c.group, nil: c.keyspace} {
			synctest.Test(t, func(t *testing.T) {
				f, txn := newFakeCluster(), sysrecords.Txn{}
				txn.PutMessage(sysrecords.PolicyKey(0), &metapb.PolicyRecord{
					Placement: &metapb.PlacementPolicy{Replicas: c.policy},
				})
				_, err := txn.Commit(t.Context(), f)
				must(t, err)
				rec, err := f.keyspacesWithDown(c.up, c.down).Create(t.Context(), &clusterpb.CreateKeyspaceRequest{
					Name: "orders", ShardGroup: group, Placement: &metapb.PlacementPolicy{Replicas: c.asked},
				})
				got := len(rec.GetFirst().GetReplicas())
				if got != want || (code(err) == codes.FailedPrecondition) != (want == 0) {
					t.Errorf("%+v, shard group %v: got %d voters, error %v; want %d", c, group, got, err, want)
				}
			})
		}
	}
}

func TestCreateResumesOnlyWithSameSettings(t *testing.T) {
	f, ctx := newFakeCluster(), t.Context()
	req := &clusterpb.CreateKeyspaceRequest{
		Name:       "orders",
		ShardGroup: &metapb.ShardGroup{Shards: 2},
		Placement:  &metapb.PlacementPolicy{Replicas: 3},
	}
	_, err := f.keyspaces(3).findOrCreate(ctx, req) // interrupted after this step
	must(t, err)
	for name, change := range map[string]func(*clusterpb.CreateKeyspaceRequest){
		"shards": func(r *clusterpb.CreateKeyspaceRequest) { r.ShardGroup.Shards++ },
		"acks":   func(r *clusterpb.CreateKeyspaceRequest) { r.ShardGroup.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC },
		"election": func(r *clusterpb.CreateKeyspaceRequest) {
			r.ShardGroup.Election = metapb.ShardElection_SHARD_ELECTION_DATABASE
		},
		"placement": func(r *clusterpb.CreateKeyspaceRequest) { r.Placement.Replicas = 1 },
	} {
		other := proto.CloneOf(req)
		change(other)
		other.DryRun = true // leaves the group in creation
		if _, err := f.keyspaces(3).Create(ctx, other); code(err) != codes.AlreadyExists ||
			!strings.Contains(err.Error(), "cairn shard-group drop orders") {
			t.Errorf("other %s: got error %v, want the advice to drop the group", name, err)
		}
	}
	req.ShardGroup.Acks = metapb.ShardAcks_SHARD_ACKS_MAJORITY // the default
	_, err = f.keyspaces(3).Create(ctx, req)
	must(t, err)
}

func TestDropDeletesPolicy(t *testing.T) {
	f, ctx := newFakeCluster(), t.Context()
	for _, name := range []string{"orders", "users"} {
		_, err := f.keyspaces(3).Create(ctx, &clusterpb.CreateKeyspaceRequest{
			Name:       name,
			ShardGroup: &metapb.ShardGroup{Shards: 2},
		})
		must(t, err)
	}
	_, err := f.keyspaces(3).Drop(ctx, "orders")
	must(t, err)
	if policies, err := sysrecords.Policies(ctx, f); err != nil ||
		len(policies) != 1 || policies[0].ShardGroup != "users" {
		t.Errorf("got policies %v, error %v; want only that of users", policies, err)
	}
}

// stalledNode is a cluster in which one node never finishes creating or removing replicas.
type stalledNode struct {
	*fakeCluster
	node base.NodeID
}

func (c stalledNode) CreateReplicas(ctx context.Context, node base.NodeID, req *nodepb.CreateReplicasRequest) error {
	if node == c.node {
		<-ctx.Done()
		return ctx.Err()
	}
	return c.fakeCluster.CreateReplicas(ctx, node, req)
}

func (c stalledNode) RemoveReplica(ctx context.Context, node base.NodeID, d *metapb.RangeDescriptor) error {
	if node == c.node {
		<-ctx.Done()
		return ctx.Err()
	}
	return c.fakeCluster.RemoveReplica(ctx, node, d)
}

func TestCreateAndDropDoNotWaitForStalledNode(t *testing.T) {
	for _, group := range []*metapb.ShardGroup{nil, {Shards: 20 * dropsAtOnce}} {
		synctest.Test(t, func(t *testing.T) {
			f := newFakeCluster()
			m := f.keyspaces(5)
			m.cfg.Cluster = stalledNode{f, 2}
			ctx, cancel := context.WithTimeout(t.Context(), base.RequestTimeout)
			defer cancel()
			_, err := m.Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "orders", ShardGroup: group})
			if err := errors.Join(err, ctx.Err()); err != nil {
				t.Fatalf("Create with shard group %v: got error %v, want none", group, err)
			}
			_, err = m.Drop(ctx, "orders")
			if err := errors.Join(err, ctx.Err()); err != nil {
				t.Fatalf("Drop with shard group %v: got error %v, want none", group, err)
			}
			if tombstones, err := sysrecords.Tombstones(ctx, f); err != nil || len(tombstones) != 1 {
				t.Errorf("got tombstones %v, error %v; want one for the replicas that are left", tombstones, err)
			}
		})
	}
}

// lateNode is a cluster in which node 2 needs half of majorityGrace to create a batch of replicas.
type lateNode struct {
	*fakeCluster
	t          *testing.T
	hasCreated sync.Map // its keys are the first shards of the batches
}

func (c *lateNode) CreateReplicas(ctx context.Context, node base.NodeID, req *nodepb.CreateReplicasRequest) error {
	_, hasCreated := c.hasCreated.Load(req.FirstShard)
	switch {
	case hasCreated:
	case node == 2:
		<-time.After(majorityGrace / 2)
		c.hasCreated.Store(req.FirstShard, true)
	case !req.AsFollowers:
		c.t.Errorf("%s campaigns for shard %d and the following ones before n2 has them", node, req.FirstShard)
	}
	return c.fakeCluster.CreateReplicas(ctx, node, req)
}

func TestLargeGroupCampaignsAfterLateNodeHasItsReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakeCluster()
		m := f.keyspaces(3)
		m.cfg.Cluster = &lateNode{fakeCluster: f, t: t}
		group := &metapb.ShardGroup{Shards: createBatch + 1}
		_, err := m.Create(t.Context(), &clusterpb.CreateKeyspaceRequest{Name: "orders", ShardGroup: group})
		must(t, err)
	})
}

// nodesDown is a cluster in which the nodes from first on do not remove their replicas.
type nodesDown struct {
	*fakeCluster
	first base.NodeID
}

func (c nodesDown) RemoveReplica(ctx context.Context, node base.NodeID, d *metapb.RangeDescriptor) error {
	if node >= c.first {
		return errInterrupted
	}
	return c.fakeCluster.RemoveReplica(ctx, node, d)
}

// Even if all replicas that the index lists are deleted, a range may be left that has just split off.
func TestDropAlwaysLeavesTombstone(t *testing.T) {
	for _, firstDown := range []base.NodeID{2, 3, 4} {
		f, ctx := newFakeCluster(), t.Context()
		_, err := f.keyspaces(3).Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "orders"})
		must(t, err)
		_, err = NewKeyspaces(KeyspacesConfig{Cluster: nodesDown{f, firstDown}}).Drop(ctx, "orders")
		must(t, err)
		if tombstones, err := sysrecords.Tombstones(ctx, f); err != nil || len(tombstones) != 1 {
			t.Errorf("%s to n3 are down: got tombstones %v, error %v; want one", firstDown, tombstones, err)
		}
	}
}

// publishesLate is a cluster in which a leader publishes its range just before its replica is removed.
type publishesLate struct {
	*fakeCluster
	rec  *metapb.KeyspaceRecord
	once sync.Once
}

func (c *publishesLate) RemoveReplica(ctx context.Context, node base.NodeID, d *metapb.RangeDescriptor) (err error) {
	c.once.Do(func() { err = c.CreateReplicas(ctx, node, &nodepb.CreateReplicasRequest{Keyspace: c.rec}) })
	return errors.Join(err, c.fakeCluster.RemoveReplica(ctx, node, d))
}

func TestDropDeletesEntryThatIsPublishedMeanwhile(t *testing.T) {
	f, ctx := newFakeCluster(), t.Context()
	rec, err := f.keyspaces(3).findOrCreate(ctx, &clusterpb.CreateKeyspaceRequest{Name: "shards"})
	must(t, err)
	_, err = NewKeyspaces(KeyspacesConfig{
		Cluster: &publishesLate{fakeCluster: f, rec: rec.KeyspaceRecord},
	}).Drop(ctx, "shards")
	must(t, err)
	if n := len(f.kvs[base.KeyspaceMeta]); n != 0 {
		t.Errorf("got %d index entries, want none", n)
	}
}

const defaultReplicas = 3
