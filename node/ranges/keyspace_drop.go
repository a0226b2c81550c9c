package ranges

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Drop deletes a keyspace with all data, and returns the number of its ranges. Active requests to it end with an
// ambiguous result. Nodes that are down delete their replicas when they return.
//
// A replica that was down can publish its range in the index again when it returns, and a majority of such replicas can
// elect a leader. The index may also lack a range that has just split off or moved. So Drop always writes a tombstone,
// which makes the nodes delete these ranges later (see Controller.watchTombstones).
//
// The absence of the keyspace's record cannot replace the tombstone, because a recovery of `sys` can lose the record of
// a keyspace that still works. A keyspace without a record has no name, so Drop also accepts its ID, such as ks117s.
func (m *Keyspaces) Drop(ctx context.Context, name string) (ranges int, err error) {
	if err := sysrecords.CheckKeyspaceName(name); err != nil {
		return 0, err
	}
	rec, err := m.markDropping(ctx, name)
	if _, missing := errors.AsType[*base.NoKeyspace](err); missing {
		return m.dropUnrecorded(ctx, name)
	}
	if err != nil {
		return 0, err
	}
	ks := base.KeyspaceID(rec.KeyspaceId)
	if err := m.writeTombstone(ctx, ks, name); err != nil {
		return 0, err
	}
	gone, slow := map[uint64]bool{}, &slowNodes{}
	if err := m.dropIndexed(ctx, ks, gone, slow); err != nil {
		return len(gone), err
	}
	for first := 0; first < rangeCount(rec.KeyspaceRecord); first += createBatch {
		for _, d := range initialRanges(rec.KeyspaceRecord, first) {
			if !gone[d.RangeId] { // never published, or deleted by an earlier attempt
				m.removeReplicas(ctx, d, slow)
			}
		}
	}
	if err := m.dropIndexed(ctx, ks, gone, slow); err != nil { // initial ranges may have been published meanwhile
		return len(gone), err
	}
	var t sysrecords.Txn
	t.IfModRevision(sysrecords.KeyspaceKey(name), rec.revision)
	t.Delete(sysrecords.KeyspaceKey(name))
	t.Delete(sysrecords.PolicyKey(ks))
	t.Delete(sysrecords.ShardCounterKey(ks))
	t.DeleteSpan(sysrecords.DrillSpan(ks))
	if rec.ShardGroup != nil { // they are stored by name, so the next group with this name would inherit them
		if err := sysrecords.RetireGroupCredentials(ctx, m.cfg.Cluster, name, &t); err != nil {
			return len(gone), err
		}
	}
	if _, err := t.Commit(ctx, m.cfg.Cluster); err != nil {
		return len(gone), err
	}
	m.cfg.Logger.Info("keyspace dropped", "name", name, "id", ks, "ranges", len(gone))
	return len(gone), nil
}

// dropUnrecorded deletes the keyspace with the given ID if the index lists it, but `sys` does not.
func (m *Keyspaces) dropUnrecorded(ctx context.Context, id string) (ranges int, err error) {
	ks, ok := base.ParseKeyspaceID(id)
	if !ok || ks.Number() < base.FirstFreeID {
		return 0, &base.NoKeyspace{Name: id}
	}
	// Read the index before the records. Create writes the record first, so a new keyspace is never mistaken for one
	// without a record.
	indexed, err := m.indexedRanges(ctx, ks)
	if err != nil {
		return 0, err
	}
	records, err := m.List(ctx)
	if err != nil {
		return 0, err
	}
	hasID := func(r *metapb.KeyspaceRecord) bool { return r.KeyspaceId == uint64(ks) }
	if len(indexed) == 0 || slices.ContainsFunc(records, hasID) {
		return 0, &base.NoKeyspace{Name: id}
	}
	if err := m.writeTombstone(ctx, ks, id); err != nil {
		return 0, err
	}
	gone := map[uint64]bool{}
	if err := m.dropIndexed(ctx, ks, gone, &slowNodes{}); err != nil {
		return len(gone), err
	}
	m.cfg.Logger.Info("keyspace dropped", "id", ks, "ranges", len(gone))
	return len(gone), nil
}

func (m *Keyspaces) writeTombstone(ctx context.Context, ks base.KeyspaceID, name string) error {
	var t sysrecords.Txn
	t.Put(sysrecords.TombstoneKey(ks), []byte(name))
	_, err := t.Commit(ctx, m.cfg.Cluster)
	return err
}

// slowNodes is the set of nodes that have not answered within majorityGrace during one Drop. Its keys are base.NodeIDs.
type slowNodes = sync.Map

// dropIndexed deletes the replicas and the index entries of a keyspace until the index lists none, and records the IDs
// of the deleted ranges in the map gone.
func (m *Keyspaces) dropIndexed(ctx context.Context, ks base.KeyspaceID, gone map[uint64]bool, slow *slowNodes) error {
	for {
		ds, err := m.indexedRanges(ctx, ks)
		if err != nil {
			return err
		}
		if len(ds) == 0 {
			return nil
		}
		var all errgroup.Group
		all.SetLimit(dropsAtOnce)
		for _, d := range ds {
			gone[d.RangeId] = true
			all.Go(func() error {
				if survives := m.removeReplicas(ctx, d, slow); survives && !ks.Managed() {
					if err := m.reserveName(ctx, ks); err != nil {
						return err
					}
				}
				return m.unpublish(ctx, d)
			})
		}
		if err := all.Wait(); err != nil {
			return err
		}
	}
}

// reserveName keeps a new keyspace from taking the name of a dropped one until the tombstone is gone. A node that is
// cut off from `sys` together with a surviving range would otherwise serve that range in the name of the new keyspace.
func (m *Keyspaces) reserveName(ctx context.Context, ks base.KeyspaceID) error {
	var t sysrecords.Txn
	t.IfAbsent(sysrecords.ReservationKey(ks))
	t.Put(sysrecords.ReservationKey(ks), nil)
	_, err := t.Commit(ctx, m.cfg.Cluster)
	return err
}

// markDropping marks the record, so that the name no longer resolves.
func (m *Keyspaces) markDropping(ctx context.Context, name string) (*storedKeyspace, error) {
	m.names.forget(name)
	for {
		rec, err := m.read(ctx, name)
		if err != nil {
			return nil, err
		}
		if rec == nil {
			return nil, &base.NoKeyspace{Name: name}
		}
		if rec.State == metapb.KeyspaceState_KEYSPACE_STATE_DROPPING {
			return rec, nil
		}
		dropping := proto.CloneOf(rec.KeyspaceRecord)
		dropping.State = metapb.KeyspaceState_KEYSPACE_STATE_DROPPING
		if _, err := m.write(ctx, name, rec.revision, dropping); err != nil {
			return nil, err
		}
	}
}

// removeReplicas deletes the replicas of a range on all reachable nodes. Once the remaining replicas are too few to
// elect a leader, it waits at most majorityGrace for their nodes, and no longer waits for nodes that are known to be
// slow. It reports whether the replicas that are left can elect a leader.
func (m *Keyspaces) removeReplicas(ctx context.Context, d *metapb.RangeDescriptor, slow *slowNodes) bool {
	calls, cancel := context.WithCancel(ctx)
	defer cancel()
	results, answers := map[base.NodeID]error{}, make(chan nodeAnswer, len(d.Replicas))
	for _, r := range d.Replicas {
		n := base.NodeID(r.NodeId)
		results[n] = errPending
		go func() { answers <- nodeAnswer{n, m.cfg.Cluster.RemoveReplica(calls, n, d)} }()
	}
	survives := func() bool { return desc.HasQuorum(d, func(n base.NodeID) bool { return results[n] != nil }) }
	isAwaited := func(r *metapb.Replica) bool {
		_, wasSlow := slow.Load(base.NodeID(r.NodeId))
		return results[base.NodeID(r.NodeId)] == errPending && (!wasSlow || survives())
	}
	var grace <-chan time.Time
	for slices.ContainsFunc(d.Replicas, isAwaited) {
		if grace == nil && !survives() {
			grace = time.After(majorityGrace)
		}
		select {
		case a := <-answers:
			results[a.node] = a.err
		case <-grace:
			for n, err := range results {
				if err == errPending {
					slow.Store(n, true)
				}
			}
		}
	}
	maps.DeleteFunc(results, func(_ base.NodeID, err error) bool { return err == nil })
	for n, err := range results {
		m.cfg.Logger.Info("cannot remove a replica of a dropped range now; its node removes it later",
			"range", desc.Format(d), "node", n, "error", err)
	}
	return survives()
}

func (m *Keyspaces) unpublish(ctx context.Context, d *metapb.RangeDescriptor) error {
	key := route.DescriptorKey(d)
	raw, err := proto.Marshal(&pb.DeleteRangeRequest{Key: key})
	if err != nil {
		return err
	}
	_, err = m.cfg.Cluster.Write(ctx, base.KeyspaceMeta, key, &kvpb.Command{
		Body: &kvpb.Command_DeleteRange{DeleteRange: raw},
	})
	return err
}

// indexedRanges returns the keyspace's ranges from the range index, in key order.
func (m *Keyspaces) indexedRanges(ctx context.Context, ks base.KeyspaceID) ([]*metapb.RangeDescriptor, error) {
	index, ok := route.IndexKeyspace(ks)
	if !ok {
		return nil, status.Errorf(codes.FailedPrecondition, "ranges of %s are not indexed", ks)
	}
	start, end := route.IndexSpan(ks, nil)
	resp, err := m.cfg.Cluster.Range(ctx, index, &pb.RangeRequest{Key: start, RangeEnd: end})
	if err != nil {
		return nil, err
	}
	var out []*metapb.RangeDescriptor
	for _, kv := range resp.Kvs {
		d, err := desc.Decode(kv.Value)
		if err != nil {
			return nil, &base.Corruption{Where: "index entry", Cause: err}
		}
		out = append(out, d)
	}
	return out, nil
}

// Ranges returns the ranges of a keyspace, or all ranges if name is empty, from the range index.
func (m *Keyspaces) Ranges(ctx context.Context, name string) ([]*clusterpb.IndexedRange, error) {
	type space struct {
		id   base.KeyspaceID
		name string
	}
	var spaces []space
	for ks := base.KeyspaceMeta; ks <= base.KeyspaceDefault; ks++ {
		if name == "" || name == ks.String() {
			spaces = append(spaces, space{ks, ks.String()})
		}
	}
	records, err := m.List(ctx)
	if err != nil {
		return nil, err
	}
	for _, rec := range records {
		if name == "" || name == rec.Name {
			spaces = append(spaces, space{base.KeyspaceID(rec.KeyspaceId), rec.Name})
		}
	}
	if len(spaces) == 0 {
		return nil, &base.NoKeyspace{Name: name}
	}
	var out []*clusterpb.IndexedRange
	for _, s := range spaces {
		ds, err := m.indexedRanges(ctx, s.id)
		if err != nil {
			return nil, err
		}
		for _, d := range ds {
			out = append(out, &clusterpb.IndexedRange{Descriptor_: d, Keyspace: s.name})
		}
	}
	return out, nil
}
