package router

import (
	"sync"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// Shortages knows which nodes are short of disk space, and refuses the writes that would cost a range its quorum. A
// node tells those with which it shares ranges directly, because a small disk can fill up between two heartbeats.
// Shortages is safe for concurrent use.
type Shortages struct {
	router  *Router
	exist   atomic.Bool // reported is not empty
	refused atomic.Uint64

	mu          sync.Mutex
	reported    map[base.NodeID]base.Instant // the nodes that are short, and when they last said so
	silentSince map[base.NodeID]base.Instant // the nodes that exchange no support with this one
}

// Shortages returns what this node knows about the disk space of nodes.
func (r *Router) Shortages() *Shortages { return &r.shortages }

// Update records whether this node is short of space. Call it after each change, and about once a second.
func (s *Shortages) Update(short bool) {
	r := s.router
	wasShort := s.record(r.cfg.Node, short)
	body, err := proto.Marshal(wrapperspb.Bool(short))
	assert.Debug(err == nil, "cannot encode the report of a shortage")
	peers, now := r.store.Supports(), r.store.Now()
	for _, peer := range peers {
		if short || wasShort {
			r.stream(peer.Node).post(noRange, kvpb.RequestKind_REQUEST_KIND_DISK_SHORT, body)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	silent := make(map[base.NodeID]base.Instant)
	for _, peer := range peers {
		if peer.Left > 0 || peer.Promised {
			continue
		}
		silent[peer.Node] = now
		if since, ok := s.silentSince[peer.Node]; ok {
			silent[peer.Node] = since
		}
	}
	s.silentSince = silent
}

// Refused returns the number of writes that this node has refused as a leader.
func (s *Shortages) Refused() uint64 { return s.refused.Load() }

// record stores the report of a node, drops expired reports, and returns the node's previous state.
func (s *Shortages) record(node base.NodeID, short bool) (wasShort bool) {
	now := s.router.store.Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	_, wasShort = s.reported[node]
	for other, at := range s.reported {
		if other == node || now.Sub(at) > shortageLifetime {
			delete(s.reported, other)
		}
	}
	if short {
		s.reported[node] = now
	}
	s.exist.Store(len(s.reported) > 0)
	return wasShort
}

func (s *Shortages) serveReport(from base.NodeID, body []byte) (proto.Message, error) {
	short := &wrapperspb.BoolValue{}
	if err := proto.Unmarshal(body, short); err != nil {
		return nil, decodeError(err)
	}
	s.record(from, short.Value)
	return &emptypb.Empty{}, nil
}

// admit returns etcd's error for a full store if an encoded command must not be proposed to a local replica.
func (s *Shortages) admit(id base.RangeID, command []byte) error {
	if !s.exist.Load() {
		return nil
	}
	state, _ := s.router.store.State(id)
	now := s.router.store.Now()
	s.mu.Lock()
	lacks := quorumNeeds(state.Descriptor, func(node base.NodeID) (short, down bool) {
		_, short = s.reported[node]
		return short, s.isDownLocked(node, now)
	})
	s.mu.Unlock()
	if !lacks || !addsData(command) {
		return nil
	}
	s.refused.Add(1)
	return rpctypes.ErrGRPCNoSpace
}

// isDown reports whether a node has been silent for so long that no quorum can count on it.
func (s *Shortages) isDown(node base.NodeID, now base.Instant) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isDownLocked(node, now)
}

func (s *Shortages) isDownLocked(node base.NodeID, now base.Instant) bool {
	since, silent := s.silentSince[node]
	return silent && now.Sub(since) >= downAfterSilence
}

func hasClientKeys(d *metapb.RangeDescriptor) bool {
	ks := base.KeyspaceID(d.GetKeyspaceId())
	return ks >= base.KeyspaceDefault && !ks.Managed()
}

// quorumNeeds reports whether a range of clients' keys needs an impaired voter for its quorum.
func quorumNeeds(d *metapb.RangeDescriptor, stateOf func(base.NodeID) (impaired, down bool)) bool {
	if !hasClientKeys(d) {
		return false
	}
	voters, healthy, anyImpaired := 0, 0, false
	for _, replica := range d.Replicas {
		if votes, _ := desc.Votes(replica.Role); !votes {
			continue
		}
		impaired, down := stateOf(base.NodeID(replica.NodeId))
		voters++
		anyImpaired = anyImpaired || impaired
		if !impaired && !down {
			healthy++
		}
	}
	return anyImpaired && healthy <= voters/2
}

// addsData reports whether an encoded command may add keys or leases. These are the writes that etcd's quota refuses.
func addsData(command []byte) bool {
	mayPut := func(encoded []byte) bool {
		txn := &pb.TxnRequest{}
		return proto.Unmarshal(encoded, txn) == nil && eval.MayPut(txn) && !announcesCompaction(txn)
	}
	cmd := &kvpb.Command{}
	return proto.Unmarshal(command, cmd) == nil && (cmd.GetPut() != nil || cmd.GetLeaseGrant() != nil ||
		mayPut(cmd.GetTxn()) || mayPut(cmd.GetTxnPrepare().GetPart()))
}

// announcesCompaction reports whether a transaction only stores the revision that kube-apiserver is about to compact.
// It compacts only after that has succeeded, so a refusal would keep the disks full for good.
func announcesCompaction(txn *pb.TxnRequest) bool {
	if len(txn.Success) != 1 || eval.MayPut(&pb.TxnRequest{Failure: txn.Failure}) {
		return false
	}
	put := txn.Success[0].GetRequestPut()
	return string(put.GetKey()) == "compact_rev_key" && len(put.GetValue()) <= revisionDigits && !put.GetIgnoreValue()
}
