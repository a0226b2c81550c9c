package maintenance

import (
	"context"
	"errors"
	"io"
	"math"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/snapfile"
	"github.com/cairndb/cairn/node/store"
)

// BackupCluster provides the data for a snapshot.
type BackupCluster interface {
	// StableRevision returns the newest revision of a keyspace. All writes up to it are visible, and no more can follow
	// at or below it.
	StableRevision(ctx context.Context, ks base.KeyspaceID) (int64, error)
	// Descriptor returns the current descriptor of the range that holds key.
	Descriptor(ctx context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error)
	// ExportPage reads a page after a position, and returns the start of the next page, or nil after the last.
	ExportPage(
		ctx context.Context, ks base.KeyspaceID, pin *store.Pin, req *kvpb.ExportRequest,
	) (*kvpb.ExportResponse, error)
}

// Source is the cluster to save.
type Source struct {
	Cluster   BackupCluster
	Keyspaces func(context.Context) ([]*metapb.KeyspaceRecord, error) // created by users
	Pin       func() *store.Pin
	Beginning *kvpb.Beginning
	Records   []*kvpb.Record // of `sys`; only for a complete snapshot
}

// keyspaceAt is a keyspace with the revision at which it is saved.
type keyspaceAt struct {
	id         base.KeyspaceID
	name       string
	revision   int64
	conversion metapb.Conversion
}

// Save writes a snapshot of the clients' data in a whole cluster to a stream, in the format of kv/snapfile. It uses
// memory for a few pages, whatever the size of the data. restore.go creates the store of a new cluster from a snapshot.
//
// A snapshot contains `default` and every keyspace created by users, each at one revision: all versions from the last
// compaction up to that revision, and the leases. Only a complete snapshot also has Cairn's own records (see
// Maintenance.SaveCluster). A restored cluster has one node, and a single range per keyspace. Other nodes join it, and
// large ranges split, as in any new cluster.
//
// Revisions, versions and lease ids are preserved, so that clients can continue with those they remember. Revisions of
// sharded keyspaces are based on the time since the original cluster was created, also in the restored cluster. A lease
// gets its full TTL again once the new cluster has a leader.
func Save(ctx context.Context, src *Source, w io.Writer) error {
	spaces, err := chooseRevisions(ctx, src)
	if err != nil {
		return err
	}
	pin := src.Pin()
	defer pin.Close()
	out, err := snapfile.NewWriter(w, src.Beginning)
	if err != nil {
		return err
	}
	if err := out.Records(src.Records); err != nil {
		return err
	}
	for i := range spaces {
		if err := save(ctx, src.Cluster, &spaces[i], pin, out); err != nil {
			return err
		}
	}
	return out.Close()
}

// chooseRevisions chooses the revision at which each keyspace is saved, for all keyspaces at about the same time.
func chooseRevisions(ctx context.Context, src *Source) ([]keyspaceAt, error) {
	spaces := []keyspaceAt{{id: base.KeyspaceDefault, name: base.KeyspaceDefault.String()}}
	var records []*metapb.KeyspaceRecord
	err := runStep(ctx, func(ctx context.Context) (err error) {
		records, err = src.Keyspaces(ctx)
		return err
	})
	if err != nil {
		return nil, err
	}
	for _, r := range records {
		// Skip shard groups, whose data is in the user's database.
		if r.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE && r.ShardGroup == nil {
			spaces = append(spaces, keyspaceAt{id: base.KeyspaceID(r.KeyspaceId), name: r.Name})
		}
	}
	for i := range spaces {
		k := &spaces[i]
		err := runStep(ctx, func(ctx context.Context) (err error) {
			k.revision, err = src.Cluster.StableRevision(ctx, k.id)
			if err != nil || !k.id.Single() {
				return err
			}
			d, err := src.Cluster.Descriptor(ctx, k.id, nil)
			k.conversion = d.GetConversion()
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return spaces, nil
}

// runStep runs a step with the time-out of a request. Only the client limits the duration of the whole snapshot. A step
// changes nothing that a client can see, so it is repeated if the leader of a range fails meanwhile, or if the step
// times out, which leader changes can cause on slow links.
func runStep(ctx context.Context, step func(context.Context) error) error {
	for attempts := 1; ; attempts++ {
		attempt, cancel := context.WithTimeout(ctx, base.RequestTimeout)
		err := step(attempt)
		cancel()
		_, unanswered := errors.AsType[*base.Ambiguous](err)
		_, leaderless := errors.AsType[*base.NotLeader](err)
		slow := errors.Is(err, context.DeadlineExceeded) || status.Code(err) == codes.DeadlineExceeded
		if !unanswered && !leaderless && !slow || attempts == saveAttempts || ctx.Err() != nil {
			return err
		}
	}
}

// save writes a keyspace.
func save(ctx context.Context, c BackupCluster, k *keyspaceAt, pin *store.Pin, out *snapfile.Writer) error {
	err := out.Keyspace(&kvpb.Keyspace{
		Name:       k.name,
		Single:     k.id.Single(),
		Conversion: k.conversion,
		Revision:   k.revision,
		KeyspaceId: uint64(k.id),
	})
	if err != nil {
		return err
	}
	x := &keyspaceSaver{cluster: c, keyspace: k, pin: pin, out: out, compacted: -1}
	if err := x.saveLeases(ctx); err != nil {
		return err
	}
	if err := x.saveVersions(ctx); err != nil {
		return err
	}
	assert.Debug(x.compacted <= k.revision, "a snapshot contains a page that was compacted above its revision")
	return out.EndKeyspace(base.Revision(x.compacted))
}

// keyspaceSaver is the state while a keyspace is written.
type keyspaceSaver struct {
	cluster   BackupCluster
	keyspace  *keyspaceAt
	pin       *store.Pin
	out       *snapfile.Writer
	compacted int64 // highest compacted revision seen
}

// readPage reads the page after req.After, or the first page if req.After is nil.
func (x *keyspaceSaver) readPage(
	ctx context.Context, req *kvpb.ExportRequest,
) (page *kvpb.ExportResponse, err error) {
	req.Revision = x.keyspace.revision
	if req.After == nil {
		req.After = &kvpb.VersionPosition{Revision: math.MaxInt64} // sorts before the first version of the first key
	}
	err = runStep(ctx, func(ctx context.Context) (err error) {
		page, err = x.cluster.ExportPage(ctx, x.keyspace.id, x.pin, req)
		return err
	})
	x.compacted = max(x.compacted, page.GetCompacted())
	return page, err
}

// saveLeases writes the leases of all ranges. It pages through them in the order of their ids, so no lease is written
// twice. A lease granted or revoked after the revision may or may not be included. Both are safe: a newer lease has no
// keys in the snapshot, and restorer.attachKey handles the keys of a missing lease.
func (x *keyspaceSaver) saveLeases(ctx context.Context) error {
	req := &kvpb.ExportRequest{Leases: true}
	for {
		page, err := x.readPage(ctx, req)
		if err != nil {
			return err
		}
		if n := len(page.Leases); n > 0 {
			if err := x.out.Leases(page.Leases); err != nil {
				return err
			}
			req.FromLease = uint64(page.Leases[n-1].Id) + 1
			if req.FromLease == 0 {
				return nil
			}
		}
		if page.Reached == nil {
			return nil
		}
		req.After = page.Reached
	}
}

// saveVersions writes the versions of all keys.
func (x *keyspaceSaver) saveVersions(ctx context.Context) error {
	req := &kvpb.ExportRequest{}
	for {
		page, err := x.readPage(ctx, req)
		if err != nil {
			return err
		}
		if page.Count > 0 {
			if err := x.out.Versions(page.Versions, page.Count); err != nil {
				return err
			}
		}
		if page.Reached == nil {
			return nil
		}
		req.After = page.Reached
	}
}
