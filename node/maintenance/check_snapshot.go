package maintenance

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"golang.org/x/sync/errgroup"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

// snapshot is the state of the index and of the ranges at about the same time. The index is read first: it may lag
// behind the ranges, but never be ahead.
type snapshot struct {
	keyspaces  []namedKeyspace
	known      map[base.KeyspaceID]bool                      // all keyspaces, even while being created or dropped
	entries    map[base.KeyspaceID][]*metapb.RangeDescriptor // descriptors from the index
	badEntries []problem
	fromRanges map[base.RangeID]*metapb.RangeDescriptor // descriptors from the ranges themselves
	// missing maps each range that no longer exists to the range that now holds its first key.
	missing     map[base.RangeID]*metapb.RangeDescriptor
	unavailable map[base.RangeID]unavailableRange
}

// namedKeyspace is a keyspace to check.
type namedKeyspace struct {
	id   base.KeyspaceID
	name string
}

// unavailableRange is a range that does not respond.
type unavailableRange struct {
	lastKnown *metapb.RangeDescriptor
	err       error
}

func (c *checker) takeSnapshot(ctx context.Context) (*snapshot, error) {
	snap := &snapshot{
		known:       map[base.KeyspaceID]bool{},
		entries:     map[base.KeyspaceID][]*metapb.RangeDescriptor{},
		fromRanges:  map[base.RangeID]*metapb.RangeDescriptor{},
		missing:     map[base.RangeID]*metapb.RangeDescriptor{},
		unavailable: map[base.RangeID]unavailableRange{},
	}
	// Read the index before the keyspace records. In the other order, a keyspace created in between would have index
	// entries but no record, which would look like a problem.
	for _, index := range []base.KeyspaceID{base.KeyspaceRoot, base.KeyspaceMeta} {
		if err := c.readIndex(ctx, snap, index); err != nil {
			return nil, fmt.Errorf("cannot read the range index in %s: %w", index, err)
		}
	}
	if err := c.readKeyspaces(ctx, snap); err != nil {
		return nil, fmt.Errorf("cannot read the keyspace records: %w", err)
	}
	c.askAll(ctx, snap, c.candidates(ctx, snap))
	return snap, ctx.Err()
}

func (c *checker) readKeyspaces(ctx context.Context, snap *snapshot) error {
	add := func(id base.KeyspaceID, name string) {
		if c.onlyKeyspace == "" || c.onlyKeyspace == name {
			snap.keyspaces = append(snap.keyspaces, namedKeyspace{id, name})
		}
	}
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		snap.known[ks] = true
		add(ks, ks.String())
	}
	records, err := c.cfg.Keyspaces(ctx)
	if err != nil {
		return err
	}
	for _, r := range records {
		snap.known[base.KeyspaceID(r.KeyspaceId)] = true
		if r.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
			add(base.KeyspaceID(r.KeyspaceId), r.Name)
		}
	}
	return nil
}

// readIndex reads the index entries stored in a keyspace.
func (c *checker) readIndex(ctx context.Context, snap *snapshot, index base.KeyspaceID) error {
	req := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: int64(base.IndexPageSize)}
	for {
		resp, err := c.cfg.Cluster.Range(ctx, index, req)
		if err != nil {
			return err
		}
		for _, kv := range resp.Kvs {
			ks, end, ok := route.DecodeIndexKey(kv.Key)
			d, err := desc.Decode(kv.Value)
			switch {
			case !ok || err != nil:
				snap.badEntries = append(snap.badEntries, brokenEntry(index, kv.Key, err))
				continue
			case string(route.DescriptorKey(d)) != string(kv.Key):
				snap.badEntries = append(snap.badEntries, misplacedEntry(ks, end, d))
			}
			snap.entries[ks] = append(snap.entries[ks], d)
		}
		if !resp.More || len(resp.Kvs) == 0 {
			return nil
		}
		req.Key = append(resp.Kvs[len(resp.Kvs)-1].Key, 0)
	}
}

// candidates returns the ranges known to the index or to any node, each with the newest known descriptor.
func (c *checker) candidates(ctx context.Context, snap *snapshot) map[base.RangeID]*metapb.RangeDescriptor {
	out := map[base.RangeID]*metapb.RangeDescriptor{}
	wanted := map[uint64]bool{}
	for _, s := range snap.keyspaces {
		wanted[uint64(s.id)] = true
		for _, e := range snap.entries[s.id] {
			out[base.RangeID(e.RangeId)] = e
		}
	}
	st := c.cfg.Status(ctx)
	for _, r := range st.GetRanges() {
		d := r.Descriptor_
		if id := base.RangeID(d.GetRangeId()); wanted[d.GetKeyspaceId()] &&
			d.GetGeneration() > out[id].GetGeneration() {
			out[id] = d
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	clear(c.down)
	c.absent = nil
	for _, n := range st.GetNodes() {
		if n.Reachable {
			continue
		}
		c.down[base.NodeID(n.Node.NodeId)] = n.Error
		if s := n.Node.State; s != metapb.NodeState_NODE_STATE_LEFT && s != metapb.NodeState_NODE_STATE_REPLACED {
			c.absent = append(c.absent, n)
		}
	}
	return out
}

// askAll requests the current descriptors of all ranges.
func (c *checker) askAll(ctx context.Context, snap *snapshot, all map[base.RangeID]*metapb.RangeDescriptor) {
	var mu sync.Mutex
	var g errgroup.Group
	g.SetLimit(checkParallelRequests)
	done := 0
	for id, d := range all {
		g.Go(func() error {
			own, err := c.askRange(ctx, d)
			mu.Lock()
			defer mu.Unlock()
			switch {
			case err != nil:
				snap.unavailable[id] = unavailableRange{d, err}
			case base.RangeID(own.RangeId) != id:
				snap.missing[id] = own
			default:
				snap.fromRanges[id] = own
			}
			done++
			c.progress("reading descriptors of ranges", done, len(all))
			return nil
		})
	}
	_ = g.Wait() // each range carries its own error
}

// askRange returns the descriptor from the range itself or, if no node has the range, the descriptor of the range that
// holds its first key.
func (c *checker) askRange(ctx context.Context, d *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
	var errs []error
	for tried := map[base.NodeID]bool{}; ; {
		node := nextNode(d, tried)
		if node == 0 {
			break
		}
		tried[node] = true
		if why := c.downReason(node); why != "" {
			errs = append(errs, fmt.Errorf("%s: %s", node, why))
			continue
		}
		resp, err := c.probe(ctx, node, base.RangeID(d.RangeId))
		if err == nil {
			return resp.Descriptor_, nil
		}
		errs = append(errs, fmt.Errorf("%s: %w", node, err))
		var moved *base.RangeMoved
		if errors.As(err, &moved) {
			for _, known := range moved.Descriptors {
				if known.GetRangeId() == d.RangeId && known.Generation > d.Generation {
					d = known
				}
			}
		}
	}
	ctx, cancel := context.WithTimeout(ctx, checkProbeTimeout)
	defer cancel()
	holder, err := c.cfg.Cluster.Descriptor(ctx, base.KeyspaceID(d.KeyspaceId), d.Start)
	if err != nil {
		return nil, errors.Join(append(errs, err)...)
	}
	return holder, nil
}

func (c *checker) probe(ctx context.Context, node base.NodeID, id base.RangeID) (*kvpb.ChecksumResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, checkProbeTimeout)
	defer cancel()
	return c.cfg.Cluster.ChecksumAt(ctx, node, id, &kvpb.ChecksumRequest{})
}

// nextNode returns a node with a replica that was not tried yet, or 0.
func nextNode(d *metapb.RangeDescriptor, tried map[base.NodeID]bool) base.NodeID {
	for _, r := range d.Replicas {
		if n := base.NodeID(r.NodeId); !tried[n] {
			return n
		}
	}
	return 0
}
