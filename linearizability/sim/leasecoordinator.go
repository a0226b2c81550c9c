package sim

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/lease"
)

// The product's lease coordinator (node/lease) handles client leases with keys in several ranges.

// leaseExecutor implements lease.Executor for a call of a client or of the lessor.
type leaseExecutor struct {
	*coroutine
	write *kvpb.Command // the client's command, or nil if the call is not a write
}

// coordinateLease is like startCoroutine, but passes a lease coordinator to do.
func (g *gateway) coordinateLease(
	ks base.KeyspaceID, caller *call, write *kvpb.Command, do func(lease.Coordinator) (then func()),
) {
	g.startCoroutine(ks, caller, "lease operations", func(co *coroutine) func() {
		return do(lease.Coordinator{Keyspace: ks, Executor: &leaseExecutor{co, write}})
	})
}

// writeWithLeases executes a client's write that may attach keys to leases.
func (g *gateway) writeWithLeases(c *call) {
	cmd := &kvpb.Command{}
	if err := proto.Unmarshal(c.data, cmd); err != nil {
		panic(err) // created by encodeCommand
	}
	g.coordinateLease(c.keyspace, c, cmd, func(lc lease.Coordinator) func() {
		m, err := lc.Write(c.key, cmd)
		return func() { g.end(c, m, err) }
	})
}

// do executes a call and returns its response. It uses the deadline of the caller.
func (s *leaseExecutor) do(x *call) (m proto.Message, err error) {
	now := s.gateway.now()
	x.keyspace = s.keyspace
	if s.caller == nil {
		x.deadline = now.Add(base.RequestTimeout)
	} else {
		x.deadline = s.caller.deadline
		if s.caller.ended || now >= x.deadline {
			return nil, errDeadline
		}
	}
	if !s.await(func(resume func()) {
		x.done = func(response proto.Message, failure error) {
			m, err = response, failure
			resume()
		}
		s.gateway.begin(x)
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
	cmd.NowMicros, cmd.DeleteBytes = s.gateway.micros(), deleteBytes
	data, err := proto.Marshal(cmd)
	if err != nil {
		return nil, err
	}
	return s.do(&call{key: key, write: true, data: data})
}

// proposeWrite proposes the client's command. Like the router, it runs the command as a distributed transaction if the
// keys lie in several ranges.
func (s *leaseExecutor) proposeWrite(key []byte, cmd *kvpb.Command) (proto.Message, error) {
	canUseTxn := txn.MaySpanRanges(cmd)
	if d := s.gateway.cache.Find(s.keyspace, key); !canUseTxn || d == nil || !txn.HasKeysOutside(cmd, d) {
		// Propose the original bytes, because world.commands identifies the write by their hash.
		m, err := s.do(&call{key: key, req: s.caller.req, write: true, data: s.caller.data})
		if !canUseTxn || !isSeveralRanges(err) {
			return m, err
		}
	}
	s.name = "transactions"
	m, err := txn.Write(txnExecutor{s.coroutine}, cmd)
	s.gateway.countTxn(err)
	return m, err
}

// Each implements lease.Executor. The calls are sequential, because a coroutine can wait for only one step at a time.
func (*leaseExecutor) Each(n int, do func(i int)) {
	for i := range n {
		do(i)
	}
}

// DetachAll implements lease.Executor.
func (s *leaseExecutor) DetachAll(l *kvpb.LeaseRecord) (int64, error) {
	s.gateway.process.node.world.count("leases ended by a transaction")
	return txn.Detach(txnExecutor{s.coroutine}, l)
}

// count records the kind of a lease command in Result.Seen.
func (s *leaseExecutor) count(cmd *kvpb.Command) {
	w := s.gateway.process.node.world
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
func (s *leaseExecutor) Query(key []byte, q *kvpb.QueryLeasesRequest) (*kvpb.QueryLeasesResponse, error) {
	q.KeyspaceId = uint64(s.keyspace)
	m, err := s.do(&call{key: key, req: q})
	if err != nil {
		return nil, err
	}
	return m.(*kvpb.QueryLeasesResponse), nil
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
