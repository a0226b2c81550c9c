package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/shard"
)

// Audit checks a group with a witness beside the workloads. It follows the descriptors of the shards in the range
// index, and keeps a ledger of the writes that nemeses make at critical moments. It is safe for concurrent use.
type Audit struct {
	cluster *Cluster
	// kv is not the client of the workloads. That client has short timeouts, after which it doubts the leader, and
	// probes the copies before it writes.
	kv      DatabaseClient
	timeout time.Duration // of a write; it outlasts the wait for a silent standby
	stop    func()

	mu          sync.Mutex
	descriptors map[shard.ID]*metapb.RangeDescriptor
	ledger      []string // keys of acknowledged writes
	roles       Roles
}

// Roles tells what has happened to the shards of a group with a witness. The counts are lower bounds, because the range
// index may skip a descriptor.
type Roles struct {
	Shrinks     int `json:"shrinks"` // a copy left the in-sync set
	Grows       int `json:"grows"`   // a copy entered it
	NewLeaders  int `json:"new_leaders"`
	Moves       int `json:"moves"` // a new replica became a voter
	Conversions int `json:"conversions"`
	// Outages has, for each kind of fault, the longest time without a write during each such fault. It includes the
	// timeout of a write that went to a silent leader.
	Outages map[string][]time.Duration `json:"outages_ns"`
}

const ledgerPrefix = "ledger/"

func (c *Cluster) startAudit() *Audit {
	a := &Audit{cluster: c, descriptors: map[shard.ID]*metapb.RangeDescriptor{}}
	a.kv, a.timeout = c.Group.NewShardkvClient(), RequestTimeout+c.FailoverAfter()
	stopWatch := c.watchDescriptors(c.Group.ID, a.observe)
	a.stop = func() {
		stopWatch()
		a.kv.Close()
	}
	return a
}

// watchDescriptors calls observe for the descriptors of a group that reach the range index, until stop is called.
func (c *Cluster) watchDescriptors(group base.KeyspaceID, observe func(*metapb.RangeDescriptor)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var watcher sync.WaitGroup
	watcher.Go(func() {
		for Sleep(ctx, PauseRefused) {
			c.watchIndex(ctx, group, observe)
		}
	})
	return func() {
		cancel()
		watcher.Wait()
	}
}

// watchIndex passes each new descriptor to observe, until the watch fails.
func (c *Cluster) watchIndex(ctx context.Context, group base.KeyspaceID, observe func(*metapb.RangeDescriptor)) {
	start, end := route.IndexSpan(group, nil)
	options := goclient.WatchOptions{Span: goclient.Span{Start: string(start), End: string(end)}}
	for update, err := range c.Group.cairn.Keyspace(base.KeyspaceMeta.String()).Watch(ctx, options) {
		if err != nil {
			return
		}
		for i := range update.Events {
			if d := (&metapb.RangeDescriptor{}); proto.Unmarshal(update.Events[i].Value, d) == nil {
				observe(d)
			}
		}
	}
}

func (a *Audit) observe(d *metapb.RangeDescriptor) {
	a.mu.Lock()
	defer a.mu.Unlock()
	id := shardOf(d)
	before := a.descriptors[id]
	if d.ShardLeader == nil || d.Generation <= before.GetGeneration() {
		return
	}
	a.descriptors[id] = d
	var replicas []string
	for _, r := range d.Replicas {
		replicas = append(replicas, fmt.Sprintf("%d on n%d %s (%s)", r.ReplicaId, r.NodeId, roleName(r), r.Role))
	}
	a.cluster.Logger.Info("descriptor published", "shard", id, "generation", d.Generation, "epoch", d.ShardLeader.Epoch,
		"leader", d.ShardLeader.ReplicaId, "closed", d.ShardLeader.Closed, "replicas", replicas)
	if before == nil {
		return
	}
	a.roles.count(before, d)
	if err := checkSuccessor(before, d); err != nil {
		a.cluster.RecordViolation("replicas keep to their roles", "shard %d: %v: from {%v} to {%v}", id, err, before, d)
	}
}

// checkSuccessor returns an error if a shard must never get from one descriptor to a later one.
func checkSuccessor(before, after *metapb.RangeDescriptor) error {
	was, is := before.ShardLeader, after.ShardLeader
	leader := base.ReplicaID(is.ReplicaId)
	switch {
	case is.Epoch < was.Epoch, is.Epoch == was.Epoch && is.ReplicaId != was.ReplicaId:
		return errors.New("an epoch was used twice")
	case desc.Replica(after, leader).GetKind() != desc.Copy:
		return errors.New("a witness or an observer leads")
	case desc.HasInSyncSet(after) && desc.Replica(after, leader).GetSync() != desc.InSync:
		return errors.New("the leader is not in sync")
	case desc.HasInSyncSet(before) && after.Generation == before.Generation+1 &&
		desc.Replica(before, leader).GetSync() != desc.InSync:
		return errors.New("a stale copy has taken over")
	}
	for _, r := range after.Replicas {
		old := desc.Replica(before, base.ReplicaID(r.ReplicaId))
		switch {
		case r.Kind != desc.Copy && r.Sync != desc.Out:
			return errors.New("writes wait for a witness or an observer")
		case old != nil && old.Kind != r.Kind && r.Kind != desc.Copy:
			return errors.New("a replica has become a witness or an observer without a new ID")
		case old != nil && old.NodeId != r.NodeId:
			return errors.New("a replica has changed its node")
		}
	}
	return nil
}

// Descriptor returns the latest descriptor that the index has published for a shard, or nil.
func (a *Audit) Descriptor(id shard.ID) *metapb.RangeDescriptor {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.cluster.Group.newest(id, slices.Collect(maps.Values(a.descriptors)))
}

// Write writes a new key, and enters it into the ledger if the shard acknowledges it.
func (a *Audit) Write(ctx context.Context, id shard.ID) error {
	ctx, cancel := a.cluster.WithTimeout(ctx, a.timeout)
	defer cancel()
	key := a.cluster.NewName(fmt.Sprint(ledgerPrefix, id, "/"))
	_, err := a.kv.Do(ctx, id, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(key)}}})
	if err == nil {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.ledger = append(a.ledger, key)
	}
	return err
}

// WriteEventually repeats write until it succeeds, or ctx ends.
func (a *Audit) WriteEventually(ctx context.Context, id shard.ID) error {
	return Eventually(ctx, func(ctx context.Context) error { return a.Write(ctx, id) })
}

// CheckLedger records a violation if an acknowledged key is missing. It returns an error if it cannot read the keys.
func (a *Audit) CheckLedger(ctx context.Context) error {
	a.mu.Lock()
	keys := slices.Clone(a.ledger)
	a.mu.Unlock()
	found, err := a.cluster.Group.Read(ctx, ledgerPrefix)
	if err != nil {
		return err
	}
	lost := slices.DeleteFunc(keys, func(key string) bool { _, ok := found.Keys[key]; return ok })
	if len(lost) > 0 {
		a.cluster.RecordViolation("acknowledged writes survive", "%d keys are lost, such as %s", len(lost), lost[0])
	}
	return nil
}

// RecordOutage records how long a fault has stopped the writes.
func (a *Audit) RecordOutage(fault string, outage time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.roles.Add(&Roles{Outages: map[string][]time.Duration{fault: {outage}}})
}

// Report returns a copy of the counts.
func (a *Audit) Report() *Roles {
	a.mu.Lock()
	defer a.mu.Unlock()
	out := &Roles{}
	out.Add(&a.roles)
	return out
}

func (r *Roles) count(before, after *metapb.RangeDescriptor) {
	if before.ShardLeader.ReplicaId != after.ShardLeader.ReplicaId {
		r.NewLeaders++
	}
	if desc.HasInSyncSet(before) != desc.HasInSyncSet(after) {
		r.Conversions++
		return
	}
	for _, x := range after.Replicas {
		old := desc.Replica(before, base.ReplicaID(x.ReplicaId))
		if old.GetSync() != desc.Out && x.Sync == desc.Out {
			r.Shrinks++
		}
		if old.GetSync() != desc.InSync && x.Sync == desc.InSync {
			r.Grows++
		}
		if voter := metapb.ReplicaRole_REPLICA_ROLE_VOTER; old.GetRole() != voter && x.Role == voter {
			r.Moves++
		}
	}
}

// Add adds other counts and outages to r.
func (r *Roles) Add(other *Roles) {
	r.Shrinks += other.Shrinks
	r.Grows += other.Grows
	r.NewLeaders += other.NewLeaders
	r.Moves += other.Moves
	r.Conversions += other.Conversions
	if r.Outages == nil {
		r.Outages = map[string][]time.Duration{}
	}
	for fault, outages := range other.Outages {
		r.Outages[fault] = append(r.Outages[fault], outages...)
	}
}

// String describes the counts in one line, followed by a line for each kind of fault.
func (r *Roles) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "with a witness: %d shrinks, %d grows, %d new leaders, %d moves, %d conversions",
		r.Shrinks, r.Grows, r.NewLeaders, r.Moves, r.Conversions)
	for _, fault := range slices.Sorted(maps.Keys(r.Outages)) {
		all := slices.Sorted(slices.Values(r.Outages[fault]))
		fmt.Fprintf(&b, "\n  %-22s %4d times; without writes for %.2f s (median), %.2f s (longest)",
			fault, len(all), all[len(all)/2].Seconds(), all[len(all)-1].Seconds())
	}
	return b.String()
}
