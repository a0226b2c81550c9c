package jepsen

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// setup executes the setup requests, and retries failed ones. An unknown outcome ends the stage, because the request
// may take effect later and, for example, change a balance.
func (pool *clientPool) setup(limit context.Context) error {
	for _, w := range pool.workloads {
		c := pool.newCaller(0 /* node */, w.keyspace)
		defer c.close()
		for _, req := range w.workload.Setup() {
			op, err := c.doWithRetries(limit, req, false /* final */)
			if err != nil {
				return fmt.Errorf("prepare the workload %s: %w", w.name, err)
			}
			if op.Outcome != linearizability.OK {
				return fmt.Errorf("prepare the workload %s: request with an unknown outcome: %s", w.name, op.Err)
			}
		}
	}
	return nil
}

// runFinalReads executes the final reads of each workload, after the last fault. It spreads them over the nodes.
func (pool *clientPool) runFinalReads(limit context.Context) error {
	for n, w := range pool.workloads {
		c := pool.newCaller(n, w.keyspace)
		defer c.close()
		// Refresh the workload's view of the cluster first, because the view may list a node that has left.
		if w.observer {
			op, err := c.doWithRetries(limit, w.workload.Final()[0], false /* final */)
			if err != nil {
				return fmt.Errorf("final view of %s: %w", w.name, err)
			}
			w.ended(op)
		}
		for i, req := range w.workload.Final() {
			if _, err := c.doWithRetries(limit, req, true /* final */); err != nil {
				return fmt.Errorf("final read of %s: %w", w.name, err)
			}
			if i%finalReads == finalReads-1 {
				c.nextNode()
			}
		}
	}
	return nil
}

// finalReads is the number of final reads after which the client switches to the next node.
const finalReads = 20

// waitServes waits until a node serves a linearizable read of a key. The read is part of the history, so that checkers
// see its revision.
func (pool *clientPool) waitServes(limit context.Context, node int, ks cluster.Keyspace, key []byte) error {
	c := pool.newCaller(node, ks)
	defer c.close()
	for {
		err := c.connect(limit)
		if err == nil {
			if _, err = c.do(limit, &pb.RangeRequest{Key: key}, false /* final */); err == nil {
				return nil
			}
		}
		c.close()
		if !cluster.Sleep(limit, pauseNoConnection) {
			return err
		}
	}
}

// doWithRetries executes a request until its outcome is not Failed. After each failure it switches to the next node.
func (c *caller) doWithRetries(limit context.Context, req proto.Message, final bool) (*linearizability.Op, error) {
	for {
		err := c.connect(limit)
		if err == nil {
			var op *linearizability.Op
			op, err = c.do(limit, req, final)
			if op.Outcome != linearizability.Failed {
				return op, nil
			}
		}
		c.nextNode()
		if !cluster.Sleep(limit, pauseNoConnection) {
			return nil, err
		}
	}
}

// pageKeys is the number of keys per page.
const pageKeys = 1000

// readPrefix reads the keys below a prefix. With revision 0, it uses the newest revision for all pages.
func readPrefix(
	ctx context.Context, k *cluster.NodeConn, prefix string, revision int64, serializable bool,
) (*cluster.Snapshot, error) {
	out := &cluster.Snapshot{Revision: revision, Keys: make(map[string]uint64)}
	req := &pb.RangeRequest{
		Key:          []byte(prefix),
		RangeEnd:     cluster.PrefixEnd(prefix),
		Limit:        pageKeys,
		Serializable: serializable,
	}
	for {
		req.Revision = out.Revision
		m, err := k.Call(ctx, req)
		if err != nil {
			return nil, err
		}
		resp := m.(*pb.RangeResponse)
		if out.Revision == 0 {
			out.Revision = resp.Header.GetRevision()
		}
		for _, kv := range resp.Kvs {
			out.Keys[string(kv.Key)] = cluster.Fingerprint(kv)
			if kv.Lease != 0 {
				out.Leased = append(out.Leased, string(kv.Key))
			}
		}
		if !resp.More {
			return out, nil
		}
		if len(resp.Kvs) == 0 {
			return nil, errors.New("empty page, although more keys follow")
		}
		req.Key = append(slices.Clone(resp.Kvs[len(resp.Kvs)-1].Key), 0)
	}
}

// stageData is the data of a completed stage, for a comparison at the end of the run. No client writes to it.
type stageData struct {
	stage    int
	keyspace cluster.Keyspace
	prefix   string
	content  *cluster.Snapshot
	// mayChange contains the keys with a lease, and the keys of writes with an unknown outcome, which may still take
	// effect.
	mayChange keySet
}

// saveData reads the data of a stage from each node at the same revision, and compares the results.
func (r *run) saveData(ctx context.Context, number int, pool *clientPool, ks cluster.Keyspace) (stageData, error) {
	limit, cancel := context.WithTimeout(ctx, r.Limits.Recovery)
	defer cancel()
	data := stageData{
		stage:     number,
		keyspace:  ks,
		prefix:    stagePrefix(number),
		mayChange: writtenKeys(pool.recorder.carriedOver()),
	}
	for i, address := range pool.endpoints() {
		own, err := readFrom(limit, r.Dialer, address, ks, data.prefix, data.content)
		if err != nil {
			return data, fmt.Errorf("reading all keys from node %d: %w", i+1, err)
		}
		if data.content == nil {
			data.content = own
			if ks.Group != nil {
				break // only the leaders of shards serve reads
			}
			continue
		}
		if d := diffSnapshots(data.content, own, keySet{}); d != "" {
			r.report.fail(number, "replicas are identical", "nodes 1 and %d at revision %d: %s", i+1, own.Revision, d)
		}
	}
	for _, key := range data.content.Leased {
		data.mayChange.keys[key] = struct{}{} // the key is deleted when its lease expires
	}
	return data, nil
}

// readFrom reads a prefix from one node, and retries until it succeeds. If reference is not nil, it waits until the
// node's replica has caught up, and then reads from that replica at the revision of reference.
func readFrom(
	limit context.Context, d cluster.Dialer, address string, ks cluster.Keyspace, prefix string,
	reference *cluster.Snapshot,
) (*cluster.Snapshot, error) {
	for {
		got, err := readOnce(limit, d, address, ks, prefix, reference)
		if err == nil {
			return got, nil
		}
		if !cluster.Sleep(limit, pauseNoConnection) {
			return nil, err
		}
	}
}

func readOnce(
	ctx context.Context, d cluster.Dialer, address string, ks cluster.Keyspace, prefix string,
	reference *cluster.Snapshot,
) (*cluster.Snapshot, error) {
	if ks.Group != nil {
		return ks.Group.Read(ctx, prefix)
	}
	k, err := d.Dial(ctx, address, ks)
	if err != nil {
		return nil, err
	}
	defer k.Close()
	if reference == nil {
		return readPrefix(ctx, k, prefix, 0 /* revision */, false /* serializable */)
	}
	if _, err := k.Call(ctx, &pb.RangeRequest{Key: []byte(cluster.ProbeKey)}); err != nil {
		return nil, err
	}
	return readPrefix(ctx, k, prefix, reference.Revision, true /* serializable */)
}

// diffSnapshots describes the keys that differ between two snapshots, except the ignored keys. It returns "" if none
// differs.
func diffSnapshots(c *cluster.Snapshot, o *cluster.Snapshot, ignored keySet) string {
	var out []string
	for key, hash := range c.Keys {
		other, exists := o.Keys[key]
		switch {
		case exists && other == hash || ignored.has(key):
		case exists:
			out = append(out, key+" differs")
		default:
			out = append(out, key+" is missing")
		}
	}
	for key := range o.Keys {
		if _, exists := c.Keys[key]; !exists && !ignored.has(key) {
			out = append(out, key+" is new")
		}
	}
	slices.Sort(out)
	if more := len(out) - maxNamed; more > 0 {
		out = append(out[:maxNamed], fmt.Sprintf("and %d more", more))
	}
	return strings.Join(out, ", ")
}

// maxNamed limits the number of keys in a description.
const maxNamed = 10

// checkUnchanged compares the data of a stage with its current state.
func (data stageData) checkUnchanged(ctx context.Context, r *run) error {
	limit, cancel := context.WithTimeout(ctx, r.Limits.Recovery)
	defer cancel()
	all := r.endpoints()
	now, err := readFrom(limit, r.Dialer, all[data.stage%len(all)], data.keyspace, data.prefix, nil /* reference */)
	if err != nil {
		return err
	}
	if d := diffSnapshots(data.content, now, data.mayChange); d != "" {
		return fmt.Errorf("data changed between revisions %d and %d without a writer: %s",
			data.content.Revision, now.Revision, d)
	}
	return nil
}

// keySet is a set of keys and spans.
type keySet struct {
	keys   map[string]struct{}
	ranges [][2]string // [from, to)
}

func (s keySet) has(key string) bool {
	if _, in := s.keys[key]; in {
		return true
	}
	return slices.ContainsFunc(s.ranges, func(r [2]string) bool { return r[0] <= key && key < r[1] })
}

// writtenKeys returns all keys and spans that the given operations may write.
func writtenKeys(ops []*linearizability.Op) keySet {
	s := keySet{keys: make(map[string]struct{})}
	for _, op := range ops {
		s.add(op.Request)
	}
	return s
}

func (s *keySet) add(req proto.Message) {
	switch r := req.(type) {
	case *pb.PutRequest:
		s.keys[string(r.Key)] = struct{}{}
	case *pb.DeleteRangeRequest:
		if len(r.RangeEnd) == 0 {
			s.keys[string(r.Key)] = struct{}{}
			return
		}
		s.ranges = append(s.ranges, [2]string{string(r.Key), string(r.RangeEnd)})
	case *pb.TxnRequest:
		for _, ops := range [][]*pb.RequestOp{r.Success, r.Failure} {
			for _, op := range ops {
				switch x := op.Request.(type) {
				case *pb.RequestOp_RequestPut:
					s.add(x.RequestPut)
				case *pb.RequestOp_RequestDeleteRange:
					s.add(x.RequestDeleteRange)
				case *pb.RequestOp_RequestTxn:
					s.add(x.RequestTxn)
				}
			}
		}
	}
}
