package maintenance

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/snapfile"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// SaveLocal writes a snapshot of the clients' data in a single store, without a quorum. r must be a consistent
// snapshot, and b.OnlyNode set. The file records the node, and how far each replica had applied. Each keyspace is saved
// at the highest revision of its replicas.
func SaveLocal(ctx context.Context, r engine.Reader, tails *store.Tails, b *kvpb.Beginning, w io.Writer) error {
	local, err := NewLocalReader(r, tails, b.ClusterCreatedUnixMicros)
	if err != nil {
		return err
	}
	spaces, err := localKeyspaces(ctx, local)
	if err != nil {
		return err
	}
	out, err := snapfile.NewWriter(w, b)
	if err != nil {
		return err
	}
	for _, k := range spaces {
		replicas := local.Replicas(base.KeyspaceID(k.KeyspaceId))
		// The file lacks the writes that are only in the Raft log, so record the time of the last applied write.
		for _, rep := range replicas {
			rep.LastWriteUnixMicros, err = store.LastAppliedWrite(r, tails, rep, b.ClusterCreatedUnixMicros)
			if err != nil {
				return err
			}
		}
		if err := saveLocalKeyspace(ctx, r, k, replicas, out); err != nil {
			return fmt.Errorf("keyspace %s: %w", k.Name, err)
		}
	}
	return out.Close()
}

// SaveStopped is SaveLocal for the store of a stopped node. writer is the version recorded in the file.
func SaveStopped(ctx context.Context, dir, writer string, w io.Writer) error {
	eng, id, err := OpenStopped(dir, true /* readOnly */, nil /* log */)
	if err != nil {
		return err
	}
	defer eng.Close()
	tails, err := store.ReadTails(eng)
	if err == nil { // a damaged log must not prevent saving the data: it only tells the time of the last write
		defer tails.Close()
	}
	return SaveLocal(ctx, eng, tails, &kvpb.Beginning{
		Writer: writer, ClusterId: id.ClusterId, ClusterCreatedUnixMicros: id.ClusterCreatedUnixMicros,
		TakenUnixMicros: time.Now().UnixMicro(), OnlyNode: id.NodeId,
	}, w)
}

// localKeyspaces returns `default`, and the clients' keyspaces. Those without a replica in the store are included, so
// that the file shows them as missing. Names are stored in `sys`. If the store has no replica of `sys`, only keyspaces
// with a replica are known, and get a name derived from their id.
func localKeyspaces(ctx context.Context, local *LocalReader) ([]*kvpb.Keyspace, error) {
	spaces := []*kvpb.Keyspace{
		{Name: base.KeyspaceDefault.String(), Single: true, KeyspaceId: uint64(base.KeyspaceDefault)},
	}
	records, err := sysrecords.Keyspaces(ctx, local)
	if err != nil {
		return nil, err
	}
	names := map[base.KeyspaceID]string{}
	for _, rec := range records {
		if id := base.KeyspaceID(rec.KeyspaceId); rec.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
			names[id] = rec.Name
		}
	}
	ids := slices.AppendSeq(local.Keyspaces(), maps.Keys(names))
	slices.Sort(ids)
	for _, ks := range slices.Compact(ids) {
		if ks.Number() < base.FirstFreeID || ks.Managed() { // the data of shards is in the database
			continue
		}
		name, known := names[ks]
		switch {
		case known:
		case len(local.Replicas(base.KeyspaceSys)) > 0:
			continue // dropped
		default:
			name = fmt.Sprintf("keyspace-%d", ks.Number())
		}
		spaces = append(spaces, &kvpb.Keyspace{Name: name, Single: ks.Single(), KeyspaceId: uint64(ks)})
	}
	return spaces, nil
}

// listedReplicas limits the list of a keyspace's replicas, which must fit into a block of the file.
const listedReplicas = 10_000

func saveLocalKeyspace(
	ctx context.Context, r engine.Reader, k *kvpb.Keyspace, replicas []*clusterpb.Replica, out *snapfile.Writer,
) error {
	views := make([]apply.View, len(replicas))
	first := eval.FirstCounters()
	revision, compacted := first.Revision, first.Compacted
	for i, rep := range replicas {
		d := rep.Descriptor_
		var err error
		views[i], err = apply.ReadView(r, base.RangeID(d.RangeId))
		if err != nil {
			return err
		}
		k.Conversion = max(k.Conversion, views[i].Descriptor.Conversion)
		revision, compacted = max(revision, views[i].Counters.Revision), max(compacted, views[i].Counters.Compacted)
		if i >= listedReplicas {
			k.MoreReplicas++
			continue
		}
		k.Replicas = append(k.Replicas, &kvpb.ReplicaCopy{
			RangeId:             d.RangeId,
			Start:               d.Start,
			End:                 d.End,
			AppliedIndex:        rep.AppliedIndex,
			LastWriteUnixMicros: rep.LastWriteUnixMicros,
		})
	}
	k.Revision = int64(revision)
	if err := out.Keyspace(k); err != nil {
		return err
	}
	for i := range views {
		if err := saveLocalLeases(r, base.RangeID(views[i].Descriptor.RangeId), out); err != nil {
			return err
		}
	}
	for i := range views {
		if err := saveLocalVersions(ctx, r, &views[i], out); err != nil {
			return err
		}
	}
	return out.EndKeyspace(compacted)
}

func saveLocalLeases(r engine.Reader, id base.RangeID, out *snapfile.Writer) error {
	for from := int64(0); ; {
		leases, next, err := store.ExportLeases(r, id, from)
		if err != nil {
			return err
		}
		if len(leases) > 0 {
			if err := out.Leases(leases); err != nil {
				return err
			}
		}
		if next == 0 {
			return nil
		}
		from = next
	}
}

func saveLocalVersions(ctx context.Context, r engine.Reader, v *apply.View, out *snapfile.Writer) error {
	page := apply.Page{
		Revision:  v.Counters.Revision,
		Compacted: v.Counters.Compacted,
		Bytes:     snapfile.ArchivePageBytes,
		Bulk:      v.Bulk,
	}
	for {
		got, err := apply.ExportVersions(r, v.Descriptor, page, func(int) error { return ctx.Err() })
		if err != nil {
			return err
		}
		if got.Count > 0 {
			if err := out.Versions(got.Payload, uint64(got.Count)); err != nil {
				return err
			}
		}
		if got.End {
			return nil
		}
		page.After = &got.Reached
	}
}
