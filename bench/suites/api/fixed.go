package api

import (
	"cmp"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
)

const user, password = "root", "secret"

// fixedCalls returns the calls whose cost does not depend on the stored keys. Some cases combine calls that undo each
// other.
func fixedCalls() []call {
	return []call{
		{name: "lease, grant", run: grant, finish: revoke},
		{name: "lease, revoke", prepare: grant, run: revoke},
		{name: "lease, renew", setUp: grant, run: func(s *session) error {
			return errorOf(s.client().KeepAliveOnce(s.ctx, s.lease))
		}},
		{name: "lease, time to live", setUp: grant, run: func(s *session) error {
			return errorOf(s.client().TimeToLive(s.ctx, s.lease))
		}},
		{name: "leases, list", setUp: grant, run: func(s *session) error { return errorOf(s.client().Leases(s.ctx)) }},
		{name: "lock and unlock", setUp: grant, run: lockAndUnlock},
		{name: "election, from campaign to resignation", setUp: grant, run: elect},
		{name: "status", run: func(s *session) error {
			return errorOf(pb.NewMaintenanceClient(s.client().ActiveConnection()).Status(s.ctx, &pb.StatusRequest{}))
		}},
		{name: "members, list", run: func(s *session) error { return errorOf(s.client().MemberList(s.ctx)) }},
		{name: "alarms, list", run: func(s *session) error { return errorOf(s.client().AlarmList(s.ctx)) }},
		{name: "move the leader", prepare: findLeader, run: func(s *session) error {
			return errorOf(s.client().MoveLeader(s.ctx, s.member))
		}},
		{name: "user, add and delete", run: func(s *session) error {
			client := s.client()
			return cmp.Or(errorOf(client.UserAdd(s.ctx, "u", password)), errorOf(client.UserDelete(s.ctx, "u")))
		}},
		{name: "role, from addition to deletion", run: manageRole},
		{name: "authenticate", prepare: enableAuth, run: authenticate, finish: disableAuth},
	}
}

func lockAndUnlock(s *session) error {
	client := lockpb.NewLockClient(s.client().ActiveConnection())
	resp, err := client.Lock(s.ctx, &lockpb.LockRequest{Name: []byte("lock"), Lease: int64(s.lease)})
	if err != nil {
		return err
	}
	return errorOf(client.Unlock(s.ctx, &lockpb.UnlockRequest{Key: resp.Key}))
}

func elect(s *session) error {
	client, name := electionpb.NewElectionClient(s.client().ActiveConnection()), []byte("election")
	resp, err := client.Campaign(s.ctx, &electionpb.CampaignRequest{Name: name, Lease: int64(s.lease)})
	if err != nil {
		return err
	}
	return cmp.Or(
		errorOf(client.Proclaim(s.ctx, &electionpb.ProclaimRequest{Leader: resp.Leader, Value: name})),
		errorOf(client.Leader(s.ctx, &electionpb.LeaderRequest{Name: name})),
		errorOf(client.Resign(s.ctx, &electionpb.ResignRequest{Leader: resp.Leader})),
	)
}

// findLeader directs the next request to the leader, and sets s.member to another member.
func findLeader(s *session) error {
	leader, err := s.Leader(s.ctx)
	if err != nil {
		return err
	}
	index := slices.Index(s.Nodes, leader)
	status, err := pb.NewMaintenanceClient(s.Nodes[(index+1)%len(s.Nodes)].Conn).Status(s.ctx, &pb.StatusRequest{})
	s.member = status.GetHeader().GetMemberId()
	for (s.requests+1)%len(s.Nodes) != index {
		s.requests++
	}
	return err
}

func manageRole(s *session) error {
	const role, read = "r", clientv3.PermissionType(clientv3.PermRead)
	client := s.client()
	return cmp.Or(
		errorOf(client.RoleAdd(s.ctx, role)),
		errorOf(client.RoleGrantPermission(s.ctx, role, dataStart, dataEnd, read)),
		errorOf(client.RoleGet(s.ctx, role)),
		errorOf(client.RoleList(s.ctx)),
		errorOf(client.RoleRevokePermission(s.ctx, role, dataStart, dataEnd)),
		errorOf(client.RoleDelete(s.ctx, role)),
	)
}

// enableAuth also directs the next request to the node that has enabled authentication.
func enableAuth(s *session) error {
	client := s.client()
	s.requests--
	if _, err := client.UserAdd(s.ctx, user, password); err != nil && !errors.Is(err, rpctypes.ErrUserAlreadyExist) {
		return err
	}
	return cmp.Or(errorOf(client.UserGrantRole(s.ctx, user, "root")), errorOf(client.AuthEnable(s.ctx)))
}

func authenticate(s *session) error {
	resp, err := s.client().Authenticate(s.ctx, user, password)
	if err == nil {
		s.token = resp.Token
	}
	return err
}

// disableAuth returns when no node asks for a token any more.
func disableAuth(s *session) error {
	ctx := metadata.AppendToOutgoingContext(s.ctx, rpctypes.TokenFieldNameGRPC, s.token)
	if _, err := s.Clients[s.requests%len(s.Clients)].AuthDisable(ctx); err != nil {
		return err
	}
	return s.AwaitReady(s.ctx)
}
