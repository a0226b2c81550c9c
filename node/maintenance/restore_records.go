package maintenance

import (
	"bytes"
	"crypto/ecdh"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// recordRestorer turns the records of a complete snapshot into those of the new cluster.
type recordRestorer struct {
	contents *Contents
	// createKeys is RestoreConfig.CreateKeys for the new store.
	createKeys func() (sealKey []byte, _ error)

	sealKey []byte // of the first node; nil until a record needs it
}

// restoreAll returns the contents of `sys`.
func (r *recordRestorer) restoreAll() (all []*mvccpb.KeyValue, _ error) {
	var obsolete [][]byte // the keys of what belongs to keyspaces that the snapshot lacks
	for _, rec := range r.contents.keyspaceRecords {
		if ks := base.KeyspaceID(rec.KeyspaceId); !isRestored(rec) {
			obsolete = append(obsolete, sysrecords.KeyspaceKey(rec.Name), sysrecords.PolicyKey(ks),
				sysrecords.RealmKey(ks), sysrecords.ShardCounterKey(ks))
		}
	}
	for _, kv := range r.contents.records {
		if slices.ContainsFunc(obsolete, func(key []byte) bool { return bytes.Equal(key, kv.Key) }) {
			continue
		}
		value, err := r.valueOf(kv)
		if err != nil {
			return nil, err
		}
		all = append(all, &mvccpb.KeyValue{Key: kv.Key, Value: value})
	}
	return all, nil
}

// isRestored reports whether a restore brings a keyspace back. A shard group that was being created may have data by
// now.
func isRestored(rec *metapb.KeyspaceRecord) bool {
	return rec.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE ||
		rec.ShardGroup != nil && rec.State != metapb.KeyspaceState_KEYSPACE_STATE_DROPPING
}

func (r *recordRestorer) valueOf(kv *mvccpb.KeyValue) ([]byte, error) {
	switch kind, known := sysrecords.KindOf(kv.Key); {
	case !known:
		return nil, fmt.Errorf("the snapshot has the record %q, which this version does not know: "+
			"restore it with version %s or later", kv.Key, r.contents.Beginning.Writer)
	case kind.Fate == sysrecords.Counted:
		if len(kv.Value) != 8 {
			return nil, fmt.Errorf("the counter %q has %d bytes, want 8", kv.Key, len(kv.Value))
		}
		return binary.BigEndian.AppendUint64(nil, binary.BigEndian.Uint64(kv.Value)+skippedIDs), nil
	case kind.Fate == sysrecords.Sealed:
		return r.sealForFounder(kv)
	case sysrecords.IsKeyspaceKey(kv.Key):
		return restoreKeyspaceRecord(kv)
	}
	return kv.Value, nil
}

func (r *recordRestorer) sealForFounder(kv *mvccpb.KeyValue) ([]byte, error) {
	snapshotKey, err := ecdh.X25519().NewPrivateKey(r.contents.Beginning.SealKey)
	if err == nil && r.sealKey == nil {
		r.sealKey, err = r.createKeys()
	}
	if err != nil {
		return nil, err
	}
	value, err := reseal(kv, sysrecords.FounderID, snapshotKey, r.sealKey)
	if errors.Is(err, errNotSealedForNode) { // the key was lost before the snapshot
		return kv.Value, nil
	}
	return value, err
}

// restoreKeyspaceRecord replaces the lost nodes in the record of a keyspace. A shard group gets no ranges yet.
func restoreKeyspaceRecord(kv *mvccpb.KeyValue) ([]byte, error) {
	rec := &metapb.KeyspaceRecord{}
	if err := sysrecords.Decode(kv, rec); err != nil {
		return nil, err
	}
	settings := rec.First.GetShard()
	id := base.RangeID(rec.First.GetRangeId())
	rec.First = store.FirstDescriptor(id, base.KeyspaceID(rec.KeyspaceId), sysrecords.FounderID)
	if g := rec.ShardGroup; g != nil {
		rec.State, rec.First.Shard = metapb.KeyspaceState_KEYSPACE_STATE_RESTORED, settings
		g.FirstSets = []*metapb.ReplicaSet{{Nodes: []uint64{sysrecords.FounderID}}}
	}
	return proto.Marshal(rec)
}
