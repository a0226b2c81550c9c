package inspect

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ReadLocalRecords returns these errors for reads that cost too much.
var (
	ErrCostly        = errors.New("reading the records costs too much")
	ErrTooManyRanges = fmt.Errorf("%w: too many ranges", ErrCostly)
)

// recordReader reads records. If local is set, it reads only from this node's replicas.
type recordReader struct {
	Router
	timeout time.Duration // for `sys`, and for each page of the index
	local   bool
}

// ReadRecords reads what the cluster stores about itself. All reads are serializable: they use a local replica if there
// is one, and then need no quorum.
func (in *Inspector) ReadRecords(ctx context.Context) (*diagnosis.Records, error) {
	return in.reader().read(ctx)
}

// ReadLocalRecords is like ReadRecords, but sends nothing to other nodes, and gives up above MaxLocalRanges ranges.
func (in *Inspector) ReadLocalRecords(ctx context.Context) (*diagnosis.Records, error) {
	return recordReader{Router: in.cfg.Router, timeout: readTimeout, local: true}.read(ctx)
}

func (in *Inspector) reader() recordReader {
	return recordReader{Router: in.cfg.Router, timeout: in.readTimeout()}
}

func (in *Inspector) readTimeout() time.Duration {
	return readTimeout + readRoundTrips*in.cfg.RoundTrip()
}

func (r recordReader) read(ctx context.Context) (*diagnosis.Records, error) {
	out := &diagnosis.Records{}
	if err := r.readSys(ctx, out); err != nil {
		return nil, err
	}
	if err := r.readRanges(ctx, out); err != nil {
		return nil, err
	}
	return out, nil
}

// readRanges adds the descriptors in the index to the records of `sys`.
func (r recordReader) readRanges(ctx context.Context, out *diagnosis.Records) error {
	root := r.Where(base.KeyspaceRoot, nil).Range
	if root == nil {
		return errors.New("the node does not know where the range index starts")
	}
	out.Ranges = append(out.Ranges, root)
	// Each index range is read separately. A read over several ranges would have to agree on one revision, which needs
	// a quorum.
	for i := 0; i < len(out.Ranges); i++ {
		if ks := base.KeyspaceID(out.Ranges[i].KeyspaceId); ks != base.KeyspaceRoot && ks != base.KeyspaceMeta {
			break
		}
		if err := r.readIndex(ctx, out.Ranges[i], out); err != nil {
			return err
		}
	}
	exists := map[uint64]bool{}
	for _, k := range out.Keyspaces {
		exists[k.KeyspaceId] = true
	}
	out.Ranges = slices.DeleteFunc(out.Ranges, func(d *metapb.RangeDescriptor) bool {
		return base.KeyspaceID(d.KeyspaceId) > base.KeyspaceDefault && !exists[d.KeyspaceId] // its keyspace was dropped
	})
	return nil
}

func (r recordReader) readSys(ctx context.Context, out *diagnosis.Records) (err error) {
	if r.local && !r.Where(base.KeyspaceSys, nil).Local {
		return ErrCostly
	}
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	sys := sysrecords.Serializable(r.Router)
	out.Keyspaces, err = sysrecords.Keyspaces(ctx, sys)
	if err != nil {
		return err
	}
	out.Policies, err = sysrecords.Policies(ctx, sys)
	if err != nil {
		return err
	}
	out.Operations, err = sysrecords.Operations(ctx, sys)
	if err != nil {
		return err
	}
	out.Drills, err = sysrecords.Drills(ctx, sys)
	if err != nil {
		return err
	}
	out.Documents, err = sysrecords.Documents(ctx, sys)
	out.Read = err == nil
	return err
}

// readIndex appends the descriptors in one range of the index.
func (r recordReader) readIndex(ctx context.Context, index *metapb.RangeDescriptor, out *diagnosis.Records) error {
	ks := base.KeyspaceID(index.KeyspaceId)
	for key := etcdBound(index.Start); key != nil; {
		if r.local && !r.Where(ks, key).Local {
			return ErrCostly
		}
		readCtx, cancel := context.WithTimeout(ctx, r.timeout)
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
				out.Ranges = append(out.Ranges, d)
			}
		}
		key = next
		if r.local && len(out.Ranges) > MaxLocalRanges {
			return ErrTooManyRanges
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
