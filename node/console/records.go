package console

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/sysrecords"
)

// records is what the cluster stores about itself. All reads are serializable: they use a local replica if there is
// one, and then need no quorum.
type records struct {
	keyspaces  []*metapb.KeyspaceRecord
	policies   []*metapb.PolicyRecord
	operations []*metapb.Operation
	documents  []*metapb.Document
	ranges     []*metapb.RangeDescriptor
}

// A recordReader returns these errors for reads that cost too much while no page is open.
var (
	errCostly  = errors.New("reading the records costs too much")
	errTooMany = fmt.Errorf("%w: too many ranges", errCostly)
)

// recordReader reads records. If idle is set, no page is open, and it reads only from this node's replicas.
type recordReader struct {
	Router
	idle bool
}

func (r recordReader) read(ctx context.Context) (*records, error) {
	out := &records{}
	if err := r.readSys(ctx, out); err != nil {
		return nil, err
	}
	if root := r.Where(base.KeyspaceRoot, nil).Range; root != nil {
		out.ranges = append(out.ranges, root)
	}
	// Each index range is read separately. A read over several ranges would have to agree on one revision, which needs
	// a quorum.
	for i := 0; i < len(out.ranges); i++ {
		if ks := base.KeyspaceID(out.ranges[i].KeyspaceId); ks != base.KeyspaceRoot && ks != base.KeyspaceMeta {
			break
		}
		if err := r.readIndex(ctx, out.ranges[i], out); err != nil {
			return nil, err
		}
	}
	return out, nil
}

func (r recordReader) readSys(ctx context.Context, out *records) (err error) {
	if r.idle && !r.Where(base.KeyspaceSys, nil).Local {
		return errCostly
	}
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	sys := sysrecords.Serializable(r.Router)
	out.keyspaces, err = sysrecords.Keyspaces(ctx, sys)
	if err != nil {
		return err
	}
	out.policies, err = sysrecords.Policies(ctx, sys)
	if err != nil {
		return err
	}
	out.operations, err = sysrecords.Operations(ctx, sys)
	if err != nil {
		return err
	}
	out.documents, err = sysrecords.Documents(ctx, sys)
	return err
}

// readIndex appends the descriptors in one range of the index.
func (r recordReader) readIndex(ctx context.Context, index *metapb.RangeDescriptor, out *records) error {
	ks := base.KeyspaceID(index.KeyspaceId)
	for key := etcdBound(index.Start); key != nil; {
		if r.idle && !r.Where(ks, key).Local {
			return errCostly
		}
		readCtx, cancel := context.WithTimeout(ctx, readTimeout)
		page, next, err := r.Page(readCtx, ks, &pb.RangeRequest{
			Key:          key,
			RangeEnd:     etcdBound(index.End),
			Limit:        indexPage,
			Serializable: true,
		})
		cancel()
		if err != nil {
			return err
		}
		for _, kv := range page.Kvs {
			if d, err := desc.Decode(kv.Value); err == nil { // cairn check reports entries that cannot be decoded
				out.ranges = append(out.ranges, d)
			}
		}
		key = next
		if r.idle && len(out.ranges) > maxIdleRanges {
			return errTooMany
		}
	}
	return nil
}

// etcdBound returns the bound of a span as etcd's requests write it: an open bound is a zero byte.
func etcdBound(bound []byte) []byte {
	if len(bound) == 0 {
		return []byte{0}
	}
	return bound
}
