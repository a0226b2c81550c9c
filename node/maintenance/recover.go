package maintenance

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"log/slog"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// RecoveryApplied is the outcome of ApplyRecovery.
type RecoveryApplied struct {
	Node    base.NodeID
	Done    int // steps carried out now
	Already int // steps that an earlier run carried out
}

// ApplyRecovery carries out the steps of a plan that concern the store in dir, whose node must be stopped. Afterwards
// the store rejects the lost nodes. Each step is atomic and durable, so ApplyRecovery can be repeated after a crash. A
// dry run checks the steps and writes nothing.
func ApplyRecovery(dir string, plan *clusterpb.Plan, dryRun bool, log *slog.Logger) (*RecoveryApplied, error) {
	eng, id, err := OpenStopped(dir, dryRun, log)
	if err != nil {
		return nil, err
	}
	defer eng.Close()
	if err := CheckStoreVersion(eng); err != nil {
		return nil, err
	}
	if id.ClusterId != plan.ClusterId {
		return nil, fmt.Errorf("%s belongs to cluster %x, but the plan is for cluster %x",
			dir, id.ClusterId, plan.ClusterId)
	}
	tails, err := store.ReadTails(eng)
	if err != nil {
		return nil, err
	}
	defer tails.Close()
	if slices.Contains(plan.LostNodes, id.NodeId) {
		return nil, fmt.Errorf(
			"%s is the store of %s, which the plan declares lost: start this node with an empty store",
			dir, base.NodeID(id.NodeId))
	}
	// Check all steps first: a plan is outdated if a lost node has returned, and then the store must not reject that
	// node.
	if out, err := applySteps(eng, tails, id, plan, true /* dryRun */); err != nil || dryRun {
		return out, err
	}
	if err := store.DeclareLost(eng, plan.LostNodes); err != nil {
		return nil, err
	}
	return applySteps(eng, tails, id, plan, false /* dryRun */)
}

func applySteps(
	eng engine.Engine, tails *store.Tails, id *metapb.StoreIdentity, plan *clusterpb.Plan, dryRun bool,
) (*RecoveryApplied, error) {
	out := &RecoveryApplied{Node: base.NodeID(id.NodeId)}
	for _, step := range plan.Steps {
		if step.NodeId != id.NodeId {
			if err := store.CheckStillLost(eng, tails, step); err != nil {
				return out, err
			}
		}
	}
	extraWrites := func(b engine.Batch, step *clusterpb.Step) error {
		if base.RangeID(step.Descriptor_.RangeId) == base.RangeSys {
			return raiseCounters(b)
		}
		return skipRevisions(b, step, time.Now().UnixMicro()-id.ClusterCreatedUnixMicros)
	}
	for _, steps := range groupBySource(plan, id.NodeId) {
		changed, err := store.Recover(eng, tails, steps, extraWrites, dryRun)
		switch {
		case err != nil:
			return out, fmt.Errorf("recover %s: %w", base.RangeID(steps[0].Descriptor_.RangeId), err)
		case changed:
			out.Done += len(steps)
		default:
			out.Already += len(steps)
		}
	}
	return out, nil
}

// groupBySource returns the steps of a node in their order, except that those with the same source come together. The
// steps of a range that is merged into another one follow the step of that range.
func groupBySource(plan *clusterpb.Plan, node uint64) (groups [][]*clusterpb.Step) {
	groupOf := map[uint64]int{} // by the range of the source
	for _, step := range plan.Steps {
		if step.NodeId != node {
			continue
		}
		source := step.Source.GetDescriptor_().GetRangeId()
		i, ok := groupOf[cmp.Or(step.MergedInto, source)]
		if !ok || step.Source == nil {
			i = len(groups)
			groups = append(groups, nil)
		}
		groupOf[source] = i
		groups[i] = append(groups[i], step)
	}
	return groups
}

// skipRevisions advances the revision of a range with client data above any revision that the lost replicas may have
// reached, and marks all history as compacted. So no revision that a client has seen is used again for another write,
// and a watch from before the recovery fails, which makes its client read everything again.
func skipRevisions(b engine.Batch, step *clusterpb.Step, nowMicros int64) error {
	d := step.Descriptor_
	ks := base.KeyspaceID(d.KeyspaceId)
	if ks != base.KeyspaceDefault && ks.Number() < base.FirstFreeID {
		return nil
	}
	view, err := apply.ReadView(b, base.RangeID(d.RangeId))
	if err != nil {
		return err
	}
	c := view.Counters
	c.Revision += desc.RecoveryStep
	// The lost replicas have also skipped revisions in each earlier recovery that the source has missed.
	if known := step.Source.GetDescriptor_().GetRecovery(); known < d.Recovery {
		c.Revision += base.Revision(d.Recovery-1-known) * desc.RecoveryStep
	}
	// In a sharded keyspace, revisions are times. If no replica has survived to show the last revision, assume that
	// there was at most one write per microsecond.
	if ks.CanSplit() || desc.Converted(d) || step.Source == nil {
		c.Revision = max(c.Revision, base.Revision(nowMicros))
	}
	c.Compacted = c.Revision
	return b.Set(keys.RangeCounters(base.RangeID(d.RangeId)), c.Marshal())
}

// skippedIDs is the number of keyspace and range IDs that are skipped after a recovery of `sys`, and skippedNodes that
// of node IDs. The lost replicas may have allocated IDs that the surviving replica does not know of. Other surviving
// nodes may know the nodes with these IDs, and would mistake a new node with the same ID for a copy of the old node's
// store.
const (
	skippedIDs   = 1000
	skippedNodes = 100
)

// raiseCounters advances the counters in a recovered replica of `sys`.
func raiseCounters(b engine.Batch) error {
	view, err := apply.ReadView(b, base.RangeSys)
	if err != nil {
		return err
	}
	env := view.Env()
	applier := eval.NewApplier(b)
	raise := func(key []byte, first, by uint64) error {
		resp, err := eval.Range(b, env, &pb.RangeRequest{Key: key})
		if err != nil {
			return err
		}
		last := first - 1
		if len(resp.Kvs) > 0 {
			if last, err = sysrecords.Counter(resp.Kvs[0], first); err != nil {
				return err
			}
		}
		_, err = applier.Put(env, key, binary.BigEndian.AppendUint64(nil, last+by))
		return err
	}
	start, end := sysrecords.ShardCounterSpan()
	groups, err := eval.Range(b, env, &pb.RangeRequest{Key: start, RangeEnd: end})
	if err != nil {
		return err
	}
	for _, kv := range groups.Kvs { // a split takes two shard IDs for each range ID
		if err := raise(kv.Key, 0 /* first */, 2*skippedIDs); err != nil {
			return err
		}
	}
	for _, key := range [][]byte{sysrecords.KeyspaceCounterKey(), sysrecords.RangeCounterKey()} {
		if err := raise(key, base.FirstFreeID, skippedIDs); err != nil {
			return err
		}
	}
	if err := raise(sysrecords.NodeCounterKey(), sysrecords.FounderID+1, skippedNodes); err != nil {
		return err
	}
	if err := applier.Close(); err != nil {
		return err
	}
	return b.Set(keys.RangeCounters(base.RangeSys), env.Counters.Marshal())
}
