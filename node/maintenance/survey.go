package maintenance

import (
	"context"
	"fmt"
	"log/slog"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// TakeSurvey reports what a store holds. r must be a consistent snapshot of the store. nodes are the other nodes that
// the store's node knows.
func TakeSurvey(
	ctx context.Context, r engine.Reader, tails *store.Tails, id *metapb.StoreIdentity, nodes []*metapb.NodeRecord,
) (*clusterpb.Survey, error) {
	local, err := NewLocalReader(r, tails, id.ClusterCreatedUnixMicros)
	if err != nil {
		return nil, err
	}
	s := &clusterpb.Survey{ClusterId: id.ClusterId, NodeId: id.NodeId, StoreUuid: id.StoreUuid, Nodes: nodes}
	for _, replicas := range local.replicas {
		s.Replicas = append(s.Replicas, replicas...)
	}
	for _, index := range []base.KeyspaceID{base.KeyspaceRoot, base.KeyspaceMeta} {
		resp, err := local.Range(ctx, index, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		if err != nil {
			return nil, err
		}
		for _, kv := range resp.Kvs {
			d, err := desc.Decode(kv.Value)
			if err != nil {
				return nil, &base.Corruption{Where: fmt.Sprintf("index entry %x", kv.Key), Cause: err}
			}
			s.Indexed = append(s.Indexed, d)
		}
	}
	copies, err := store.ReadShardCopies(r)
	if err != nil {
		return nil, err
	}
	addCompleted(s.Replicas, copies)
	s.Copies = slices.DeleteFunc(copies, func(c *metapb.ShardCopy) bool { return c.KeyspaceId == 0 })
	s.Keyspaces, err = sysrecords.Keyspaces(ctx, local)
	if err != nil {
		return nil, err
	}
	if err := addUnapplied(s, r, tails); err != nil {
		return nil, err
	}
	dropped, err := sysrecords.Tombstones(ctx, local)
	// Report a keyspace with a tombstone as being dropped, because some of its ranges may have survived.
	for _, ks := range dropped {
		s.Keyspaces = append(s.Keyspaces, &metapb.KeyspaceRecord{
			KeyspaceId: uint64(ks),
			Name:       ks.String(),
			State:      metapb.KeyspaceState_KEYSPACE_STATE_DROPPING,
		})
	}
	return s, err
}

// addCompleted marks the replicas whose storage has all of the data of a restore or an upgrade.
func addCompleted(replicas []*clusterpb.Replica, copies []*metapb.ShardCopy) {
	completed := map[uint64]*metapb.CompletedReplacement{} // by range
	for _, c := range copies {
		if c.Completed != nil {
			completed[c.RangeId] = c.Completed
		}
	}
	for _, r := range replicas {
		r.Completed = completed[r.Descriptor_.RangeId]
	}
}

// addUnapplied adds the index entries and keyspace records that are in a Raft log but not applied yet, because a
// recovery will apply them.
func addUnapplied(s *clusterpb.Survey, r engine.Reader, tails *store.Tails) error {
	for _, replica := range s.Replicas {
		if base.KeyspaceID(replica.Descriptor_.KeyspaceId) > base.KeyspaceSys {
			continue
		}
		err := store.UnappliedCommands(r, tails, replica, func(cmd *kvpb.Command) {
			if d := cmd.GetPublishDescriptor().GetDescriptor_(); d != nil {
				s.Indexed = append(s.Indexed, d)
			}
			s.Indexed = append(s.Indexed, cmd.GetPublishDescriptors().GetDescriptors()...)
			s.Keyspaces = append(s.Keyspaces, sysrecords.KeyspacesWritten(cmd)...)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// SplitSurvey cuts a survey into messages of a bounded size.
func SplitSurvey(s *clusterpb.Survey) []*clusterpb.Survey {
	parts := []*clusterpb.Survey{
		{ClusterId: s.ClusterId, NodeId: s.NodeId, StoreUuid: s.StoreUuid, Nodes: s.Nodes, Keyspaces: s.Keyspaces},
	}
	for c := range slices.Chunk(s.Replicas, partLen) {
		parts = append(parts, &clusterpb.Survey{Replicas: c})
	}
	for c := range slices.Chunk(s.Indexed, partLen) {
		parts = append(parts, &clusterpb.Survey{Indexed: c})
	}
	for c := range slices.Chunk(s.Copies, partLen) {
		parts = append(parts, &clusterpb.Survey{Copies: c})
	}
	return parts
}

// OpenStopped opens the store of a stopped node. The caller closes it.
func OpenStopped(dir string, readOnly bool, log *slog.Logger) (engine.Engine, *metapb.StoreIdentity, error) {
	eng, err := engine.OpenPebble(engine.PebbleConfig{
		Dir:       dir,
		ReadOnly:  readOnly,
		MustExist: true,
		Logger:    log,
		OnFatal:   func(error) {},
	})
	if err != nil {
		return nil, nil, fmt.Errorf(
			"open the store in %s: %w: stop the node that uses it, or connect to the node with --host", dir, err)
	}
	id, err := store.ReadIdentity(eng)
	if err == nil && id.GetClusterId() == 0 {
		err = fmt.Errorf("%s is not the store of a cluster member", dir)
	}
	if err != nil {
		_ = eng.Close() // nothing was written
		return nil, nil, err
	}
	return eng, id, nil
}

// SurveyStopped reports what the store of a stopped node holds.
func SurveyStopped(ctx context.Context, dir string, log *slog.Logger) (*clusterpb.Survey, error) {
	eng, id, err := OpenStopped(dir, true /* readOnly */, log)
	if err != nil {
		return nil, err
	}
	defer eng.Close()
	book, err := store.ReadAddressBook(eng)
	if err != nil {
		return nil, err
	}
	tails, err := store.ReadTails(eng)
	if err != nil {
		return nil, err
	}
	defer tails.Close()
	return TakeSurvey(ctx, eng, tails, id, book.Nodes)
}
