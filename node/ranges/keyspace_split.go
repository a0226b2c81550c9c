package ranges

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/sysrecords"
)

// splitTries limits the proposals of a split when the range changes concurrently. Of several concurrent splits of a
// range, only one wins each round, so the limit must be far above the number that a script may run at once.
const splitTries = 100

// Split splits a range so that key becomes the first key of the right part. With dryRun it only returns the expected
// result.
func (m *Keyspaces) Split(
	ctx context.Context, name string, key []byte, dryRun bool,
) (left, right *metapb.RangeDescriptor, err error) {
	ks, err := m.findAny(ctx, name)
	if err != nil {
		return nil, nil, err
	}
	if splits, err := m.cfg.Cluster.CanSplit(ctx, ks); err != nil {
		return nil, nil, err
	} else if !splits {
		return nil, nil, status.Errorf(codes.FailedPrecondition,
			"keyspace %s always has a single range: only ranges of sharded keyspaces can be split", name)
	}
	if len(key) == 0 {
		return nil, nil, status.Error(codes.InvalidArgument,
			"missing split key: set it to the first key of the right part")
	}
	if ks >= base.KeyspaceDefault && len(key) > desc.MaxSplitKeyBytes { // keys of the index contain such keys
		return nil, nil, status.Errorf(codes.InvalidArgument,
			"the split key has %d bytes, but the limit is %d: split at a prefix of it", len(key), desc.MaxSplitKeyBytes)
	}
	var id uint64
	for try := 1; ; try++ {
		d, err := m.awaitStable(ctx, ks, key)
		if err != nil {
			return nil, nil, err
		}
		if string(d.Start) == string(key) {
			return nil, nil, status.Errorf(codes.FailedPrecondition, "%s already starts at %q",
				base.RangeID(d.RangeId), key)
		}
		if dryRun {
			return desc.Split(d, key, ^base.RangeID(0))
		}
		if id == 0 {
			if id, err = m.allocateIDs(ctx, sysrecords.RangeCounterKey(), 1); err != nil {
				return nil, nil, err
			}
		}
		left, right, err = m.splitAt(ctx, d, key, base.RangeID(id), true /* sticky */)
		var stale *base.StaleGeneration
		if errors.As(err, &stale) && try < splitTries {
			continue // meanwhile the range was split at another key, or its replicas changed
		}
		if err == nil {
			m.splits.Add(1)
		}
		return left, right, err
	}
}

// SplitNow splits range d at key. It fails if the range no longer has the generation of d.
func (m *Keyspaces) SplitNow(ctx context.Context, d *metapb.RangeDescriptor, key []byte) error {
	id, err := m.allocateIDs(ctx, sysrecords.RangeCounterKey(), 1)
	if err == nil {
		_, _, err = m.splitAt(ctx, d, key, base.RangeID(id), false /* sticky */)
	}
	return err
}

// splitAt splits d at key, unless its generation has changed. A sticky split is not merged back automatically even if
// its ranges are small.
func (m *Keyspaces) splitAt(
	ctx context.Context, d *metapb.RangeDescriptor, key []byte, right base.RangeID, sticky bool,
) (l, r *metapb.RangeDescriptor, err error) {
	cmd, err := apply.Split(d, key, right)
	if err != nil {
		return nil, nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	cmd.GetSplit().Sticky = sticky
	msg, err := m.cfg.Cluster.Write(ctx, base.KeyspaceID(d.KeyspaceId), d.Start, cmd)
	if err != nil {
		return nil, nil, err
	}
	resp, ok := msg.(*kvpb.SplitResponse)
	if !ok {
		return nil, nil, fmt.Errorf("split: unexpected response %T", msg)
	}
	return resp.Left, resp.Right, nil
}

// findAny is Find, but also resolves Cairn's own keyspaces.
func (m *Keyspaces) findAny(ctx context.Context, name string) (base.KeyspaceID, error) {
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		if ks.String() == name {
			return ks, nil
		}
	}
	return m.Find(ctx, name)
}
