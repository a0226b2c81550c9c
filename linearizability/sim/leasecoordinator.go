package sim

import (
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/lease"
)

// The product's lease coordinator (node/lease) handles client leases with keys in several ranges.

// leaseExecutor implements lease.Executor for a call of a client or of the lessor.
type leaseExecutor struct {
	*coroutine
	write *kvpb.Command // the command of caller
}

// coordinateLease runs do as a coroutine, and then the function that do returns, unless the process ends first.
func (g *gateway) coordinateLease(
	ks base.KeyspaceID, c *call, write *kvpb.Command, do func(lease.Coordinator) (then func()),
) {
	g.startCoroutine(ks, c, "lease operations", func(co *coroutine) func() {
		return do(lease.Coordinator{Keyspace: ks, Executor: &leaseExecutor{co, write}})
	})
}

// writeWithLeases executes a client's write that may attach keys to leases.
func (g *gateway) writeWithLeases(c *call) {
	cmd := &kvpb.Command{}
	if err := proto.Unmarshal(c.data, cmd); err != nil {
		panic(err) // created by encodeCommand
	}
	g.coordinateLease(c.ks, c, cmd, func(lc lease.Coordinator) func() {
		m, err := lc.Write(c.key, cmd)
		return func() { g.end(c, m, err) }
	})
}

// do executes a call and returns its response. It uses the deadline of the caller.
func (s *leaseExecutor) do(x *call) (m proto.Message, err error) {
	now := s.g.now()
	x.ks = s.ks
	if s.caller == nil {
		x.deadline = now.Add(base.RequestTimeout)
	} else if x.deadline = s.caller.deadline; s.caller.ended || now >= x.deadline {
		return nil, errDeadline
	}
	if !s.await(func(resume func()) {
		x.done = func(response proto.Message, failure error) {
			m, err = response, failure
			resume()
		}
		s.g.begin(x)
	}) {
		return nil, errDied
	}
	return m, err
}

// Propose implements lease.Executor.
func (s *leaseExecutor) Propose(key []byte, cmd *kvpb.Command) (proto.Message, error) {
	if cmd == s.write {
		return s.proposeWrite(key, cmd)
	}
	s.count(cmd)
	cmd.NowMicros, cmd.DeleteBytes = s.g.micros(), deleteBytes
	data, err := proto.Marshal(cmd)
	if err != nil {
		return nil, err
	}
	return s.do(&call{key: key, write: true, data: data})
}

// proposeWrite proposes the client's command, as a transaction over several ranges if the router would.
func (s *leaseExecutor) proposeWrite(key []byte, cmd *kvpb.Command) (proto.Message, error) {
	may := txn.Supports(cmd)
	if d := s.g.cache.Find(s.ks, key); !may || d == nil || !txn.Exceeds(cmd, d) {
		// The bytes that were recorded for the client.
		m, err := s.do(&call{key: key, req: s.caller.req, write: true, data: s.caller.data})
		if !may || !isSeveral(err) {
			return m, err
		}
	}
	s.name = "transactions"
	m, err := txn.Write(txnExecutor{s.coroutine}, cmd)
	s.g.countTxn(err)
	return m, err
}

// Each implements lease.Executor. A coroutine makes one step at a time.
func (*leaseExecutor) Each(n int, do func(i int)) {
	for i := range n {
		do(i)
	}
}

// DetachAll implements lease.Executor.
func (s *leaseExecutor) DetachAll(l *kvpb.LeaseRecord) (int64, error) {
	s.g.p.n.w.count("leases ended by a transaction")
	return txn.Detach(txnExecutor{s.coroutine}, l)
}

// count counts the steps of client leases.
func (s *leaseExecutor) count(cmd *kvpb.Command) {
	w := s.g.p.n.w
	switch {
	case cmd.GetLeaseGrant() != nil:
		w.count("leases granted")
	case cmd.GetLeaseAttach() != nil:
		w.count("leases attached to another range")
	case len(cmd.GetLeaseRevoke().GetDetached()) > 0 && s.caller != nil:
		w.count("leases revoked in several ranges")
	case len(cmd.GetLeaseRevoke().GetDetached()) > 0:
		w.count("leases expired in several ranges")
	}
}

// Query implements lease.Executor.
func (s *leaseExecutor) Query(key []byte, q *rangepb.QueryLeasesRequest) (*rangepb.QueryLeasesResponse, error) {
	q.KeyspaceId = uint64(s.ks)
	m, err := s.do(&call{key: key, req: q})
	if err != nil {
		return nil, err
	}
	return m.(*rangepb.QueryLeasesResponse), nil
}

// Revision implements lease.Executor.
func (s *leaseExecutor) Revision(key []byte) (int64, error) {
	m, err := s.do(&call{key: key, req: &pb.RangeRequest{Key: key, CountOnly: true}})
	if err != nil {
		return 0, err
	}
	return m.(*pb.RangeResponse).GetHeader().GetRevision(), nil
}

// Descriptor implements lease.Executor.
func (s *leaseExecutor) Descriptor(key []byte) (*metapb.RangeDescriptor, error) {
	m, err := s.do(&call{key: key, descriptor: true})
	if err != nil {
		return nil, err
	}
	return m.(*metapb.RangeDescriptor), nil
}
