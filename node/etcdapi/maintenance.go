package etcdapi

import (
	"context"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/service"
)

// EtcdVersion is the etcd version whose API is served, not Cairn's own version. Clients gate features on it: Kubernetes
// relies on watch progress only from 3.5.13 on.
const EtcdVersion = "3.6.0"

// maintenanceService implements etcd's Maintenance service where Cairn has an equivalent.
type maintenanceService struct {
	pb.UnimplementedMaintenanceServer
	api *API
}

// Status describes the first range of the request's keyspace, as this node's replica sees it. A keyspace that is not
// sharded has no other range. A node without a replica still serves clients, and describes the range as its leader sees
// it.
func (s *maintenanceService) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	ks := Keyspace(ctx)
	total, inUse := s.api.node.Parts().Store.DiskUsage()
	resp := &pb.StatusResponse{
		Header:         s.api.header(ctx, ks),
		Version:        EtcdVersion,
		StorageVersion: EtcdVersion,
		DbSize:         total,
		DbSizeInUse:    inUse,
		DbSizeQuota:    s.api.node.Parts().Maintenance.Quota(),
		DowngradeInfo:  &pb.DowngradeInfo{},
	}
	id := base.RangeDefault
	if ks != base.KeyspaceDefault {
		id = base.RangeID(s.api.node.Parts().Router.Where(ks, nil).Range.GetRangeId())
	}
	replicas, err := s.api.node.Parts().Store.LocalReplicas(ctx, id)
	if err != nil {
		return nil, err
	}
	r := findReplica(replicas, id)
	if r != nil {
		resp.IsLearner = roleOf(r.Descriptor_, r.ReplicaId) == metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	} else {
		r = s.api.remoteReplica(ctx, s.api.node.Parts().Router.Where(ks, nil).Range)
	}
	if r != nil {
		resp.Leader = inspect.NodeOf(r.Descriptor_, inspect.LeaderOf(r))
		resp.RaftIndex, resp.RaftTerm, resp.RaftAppliedIndex = r.Commit, r.Term, r.Applied
		resp.Header.Revision, resp.Header.RaftTerm = r.Revision, max(resp.Header.RaftTerm, r.Term)
	}
	for _, a := range s.api.node.Parts().Maintenance.Raised() {
		resp.Errors = append(resp.Errors, a.String())
	}
	if resp.Leader == 0 {
		resp.Errors = append(resp.Errors, rpctypes.ErrNoLeader.Error())
	}
	return resp, nil
}

// remoteReplica returns the state of a range's leader or, if that is unreachable, of the replica that has applied the
// most; nil if no node answers.
func (a *API) remoteReplica(ctx context.Context, r *metapb.RangeDescriptor) (best *clusterpb.ReplicaStatus) {
	ctx, cancel := context.WithTimeout(ctx, a.node.StatusTimeout)
	defer cancel()
	var asking sync.WaitGroup
	answers := make(chan *clusterpb.ReplicaStatus, len(r.GetReplicas()))
	for _, n := range a.node.Parts().Members.Nodes() {
		if desc.ReplicaOn(r, base.NodeID(n.NodeId)) == nil {
			continue
		}
		asking.Go(func() {
			req := &clusterpb.NodeStatusRequest{Ranges: true, RangeId: r.RangeId}
			resp, err := a.node.Parts().Inspector.Ask(ctx, n, req)
			if own := findReplica(resp.GetReplicas(), base.RangeID(r.RangeId)); err == nil && own != nil {
				answers <- own
			}
		})
	}
	go func() { asking.Wait(); close(answers) }()
	for answer := range answers {
		if answer.Leader {
			return answer
		}
		if best == nil || answer.Applied > best.Applied {
			best = answer
		}
	}
	return best
}

// MoveLeader transfers the leadership of the only range of a keyspace that is not sharded. As in etcd, only the leader
// accepts it.
func (s *maintenanceService) MoveLeader(
	ctx context.Context, req *pb.MoveLeaderRequest,
) (*pb.MoveLeaderResponse, error) {
	ks := Keyspace(ctx)
	if s.api.isSharded(ks) {
		return nil, status.Error(codes.FailedPrecondition,
			"etcdserver: the keyspace is sharded, and each of its ranges has its own leader: use cairn range transfer")
	}
	own, w := s.api.node.Identity().NodeID, s.api.node.Parts().Router.Where(ks, nil)
	if w.Leader != own {
		return nil, rpctypes.ErrGRPCNotLeader
	}
	to := base.NodeID(req.TargetID)
	if desc.ReplicaOn(w.Range, to).GetRole() != metapb.ReplicaRole_REPLICA_ROLE_VOTER {
		return nil, rpctypes.ErrGRPCBadLeaderTransferee
	}
	m, id := s.api.node.Parts().Operations, base.RangeID(w.Range.RangeId)
	if _, err := m.CheckTransfer(ctx, id, to); err != nil {
		return nil, err // for example, the target node is being drained
	}
	var err error
	if to != own {
		err = m.Transfer(ctx, id, to, false /* force */)
	}
	return &pb.MoveLeaderResponse{Header: s.api.header(ctx, ks)}, err
}

// Defragment reclaims disk space on this node. Unlike etcd's, it does not block requests.
func (s *maintenanceService) Defragment(ctx context.Context, _ *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	ks := Keyspace(ctx)
	if err := s.api.node.Parts().Maintenance.Defragment(ctx, ks); err != nil {
		return nil, err
	}
	return &pb.DefragmentResponse{Header: s.api.header(ctx, ks)}, nil
}

// HashKV hashes the request's keyspace at a revision, using this node's replicas where it has them, and otherwise those
// of other nodes.
func (s *maintenanceService) HashKV(ctx context.Context, req *pb.HashKVRequest) (*pb.HashKVResponse, error) {
	ks := Keyspace(ctx)
	resp, err := s.api.node.Parts().Maintenance.HashKV(ctx, ks, req.Revision)
	if err != nil {
		return nil, err
	}
	resp.Header = s.api.fillHeader(ks, resp.Header)
	return resp, nil
}

// Hash is not supported: it hashes etcd's backend file, which Cairn does not have.
func (s *maintenanceService) Hash(context.Context, *pb.HashRequest) (*pb.HashResponse, error) {
	return nil, status.Error(codes.Unimplemented,
		"Hash is not supported, because Cairn has no backend file: use HashKV to compare members")
}

// Alarm lists, raises and clears alarms, as in etcd.
func (s *maintenanceService) Alarm(ctx context.Context, req *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	alarms, err := s.api.node.Parts().Maintenance.Alarm(ctx, req)
	if err != nil {
		return nil, err
	}
	return &pb.AlarmResponse{Header: s.api.header(ctx, base.KeyspaceDefault), Alarms: alarms}, nil
}

// Downgrade is not supported: it prepares etcd members for an older version of etcd.
func (s *maintenanceService) Downgrade(context.Context, *pb.DowngradeRequest) (*pb.DowngradeResponse, error) {
	return nil, status.Error(codes.Unimplemented, "etcdserver: etcd's downgrade is not supported by Cairn: "+
		"an older version of cairn rejects a store that it cannot read")
}

func findReplica(replicas []*clusterpb.ReplicaStatus, id base.RangeID) *clusterpb.ReplicaStatus {
	for _, r := range replicas {
		if base.RangeID(r.Descriptor_.GetRangeId()) == id {
			return r
		}
	}
	return nil
}

// Snapshot streams a snapshot of the clients' data in the whole cluster (node/maintenance), each keyspace at one
// revision.
func (s *maintenanceService) Snapshot(
	_ *pb.SnapshotRequest, out grpc.ServerStreamingServer[pb.SnapshotResponse],
) error {
	total, _ := s.api.node.Parts().Store.DiskUsage()
	started := false
	send := func(chunk []byte, left int64) error {
		resp := &pb.SnapshotResponse{RemainingBytes: uint64(left), Blob: chunk, Version: EtcdVersion}
		if !started {
			resp.Header = s.api.fillHeader(base.KeyspaceDefault, nil)
			started = true
		}
		return out.Send(resp)
	}
	save := s.api.node.Parts().Maintenance.Snapshot
	return service.StreamSnapshot(out.Context(), s.api.node.Streams, total, save, send)
}

func roleOf(d *metapb.RangeDescriptor, replica uint64) metapb.ReplicaRole {
	return desc.Replica(d, base.ReplicaID(replica)).GetRole()
}
