package chore

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// accessTest changes the permissions of a keyspace, and compares the answers to its users with the model. During a
// fault, a node may enforce an earlier state of the permissions, but it never goes back from one state to an earlier
// one. Without faults, every node enforces the latest acknowledged state.
type accessTest struct {
	*mirror
	admin   *clientv3.Client
	users   []*user
	history []permissions
	// These are indexes in history. enforcedBy holds, by address, the state that the answers of a node prove.
	acknowledged, enforcedByAll int
	enforcedBy                  map[string]int
	watches                     []*request
	failure                     error // the first unexpected error
	mayWriteLate                bool  // a request with an unknown outcome may still change the keys of a lease
}

// manageUsers lets random users send random requests to all nodes, between random changes of their permissions.
func manageUsers(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	const changes, requestsPerChange = 12, 10
	return withMirror(ctx, c, r, cluster.OneIn(r, 2) /* single */, func(m *mirror) error {
		ctx, cancel := c.WithTimeout(ctx, 2*watchTimeout)
		defer cancel()
		admin, err := newEtcdClient(ctx, c, m.kv.Name(), clientv3.Config{})
		if err != nil {
			return err
		}
		defer admin.Close()
		t := &accessTest{mirror: m, admin: admin, history: []permissions{{}}, enforcedBy: make(map[string]int)}
		for _, role := range []string{"first", "second", "readwrite"} {
			if err := t.apply(ctx, func(p permissions) error { return t.addUser(ctx, p, role) }); err != nil {
				return err
			}
			defer t.users[len(t.users)-1].client.Close()
		}
		err = t.checkRateLimit(ctx, t.users[2])
		for i := 0; i < changes && err == nil; i++ {
			err = t.apply(ctx, func(p permissions) error { return t.changePermissions(ctx, p) })
			for range requestsPerChange { // even if the change has failed
				cluster.Sleep(ctx, time.Millisecond<<r.Int63n(8))
				t.sendRandomRequest(ctx)
			}
		}
		return errors.Join(err, t.failure)
	})
}

// apply calls change, which must make the same change in the cluster and in the model. A failed change may take effect
// at any later time, so no other change may follow it. The watches that a change forbids must end.
func (t *accessTest) apply(ctx context.Context, change func(permissions) error) error {
	p := maps.Clone(t.history[t.acknowledged])
	t.history = append(t.history, p)
	if err := change(p); err != nil {
		return err
	}
	t.acknowledged++
	for _, q := range t.watches {
		if (p.has(q.user, lockedOut) || !p.allows(q)) &&
			cluster.SleepUnlessStopped(ctx, q.ended, t.cluster.ScaleTimeout(time.Second)) &&
			t.cluster.HadNoFaultSince(q.sent) {
			return wrongf("the watch {%v} of %s outlasts its permission", q.message, q.user.name)
		}
	}
	return nil
}

// addUser creates a user with a role. The user with the role "first" has a password, and the others have certificates.
func (t *accessTest) addUser(ctx context.Context, p permissions, role string) (err error) {
	u, dir := &user{name: t.cluster.NewName("user")}, t.cluster.NewPath("certs")
	t.users, p[fact{user: u.name, role: role}] = append(t.users, u), 0
	if role != "readwrite" {
		err = errors.Join(cluster.OnlyError(t.admin.RoleAdd(ctx, role)), t.grantSpan(ctx, p, role),
			t.grantSpan(ctx, p, role), cluster.OnlyError(t.admin.RoleGet(ctx, role)))
	}
	err = errors.Join(err, t.cluster.RunCLIJSON(ctx, t.rand, u, "user add %s --role %s --keyspace %s --out %s",
		u.name, role, t.kv.Name(), dir))
	cfg, errTLS := goclient.LoadTLS(dir)
	if err = cmp.Or(err, errTLS); err != nil {
		return err
	}
	if role == "first" {
		_, errChange := t.admin.UserChangePassword(ctx, u.name, "secret")
		login, err := t.admin.Authenticate(ctx, u.name, "secret")
		if err = cmp.Or(errChange, err, cluster.OnlyError(t.admin.UserGet(ctx, u.name))); err != nil {
			return err
		}
		u.token, cfg = login.Token, &tls.Config{RootCAs: cfg.RootCAs}
	}
	u.client, err = newEtcdClient(ctx, t.cluster, t.kv.Name(), clientv3.Config{TLS: cfg})
	return err
}

// changePermissions makes a random change.
func (t *accessTest) changePermissions(ctx context.Context, p permissions) error {
	r, u, custom := t.rand, cluster.OneOf(t.rand, t.users...), cluster.OneOf(t.rand, "first", "second")
	isGone, old := p.has(u, lockedOut), cluster.Sample(r, slices.Collect(maps.Keys(p)), 1)
	switch kind := r.Int63n(24); {
	case kind == 0 && !isGone && u.token == "":
		p[fact{user: u.name, role: lockedOut}] = 0
		return t.runCLI(ctx, "cert revoke %s", u.Serial)
	case kind == 1 && !isGone:
		maps.DeleteFunc(p, func(f fact, _ authpb.Permission_Type) bool { return f.user == u.name })
		p[fact{user: u.name, role: lockedOut}] = 0
		return t.runCLI(ctx, "user rm %s", u.name)
	case kind == 2:
		maps.DeleteFunc(p, func(f fact, _ authpb.Permission_Type) bool { return f.role == custom })
		return errors.Join(cluster.OnlyError(t.admin.RoleDelete(ctx, custom)),
			cluster.OnlyError(t.admin.RoleAdd(ctx, custom)))
	case kind < 8 && len(old) > 0 && old[0].user == "":
		delete(p, old[0])
		return cluster.OnlyError(t.admin.RoleRevokePermission(ctx, old[0].role, old[0].key, old[0].end))
	case kind < 11:
		return t.grantSpan(ctx, p, custom)
	}
	role := cluster.OneOf(r, custom, custom, "readwrite", "root", cluster.OneOf(r, clusterRoles...))
	_, had := p[fact{user: u.name, role: role}]
	scope := "--keyspace " + t.kv.Name()
	if slices.Contains(clusterRoles, role) { // it replaces the user's previous one
		for _, previous := range clusterRoles {
			delete(p, fact{user: u.name, role: previous})
		}
		scope = ""
	}
	if had {
		delete(p, fact{user: u.name, role: role})
		if role == custom {
			return cluster.OnlyError(t.admin.UserRevokeRole(ctx, u.name, role))
		}
		return t.runCLI(ctx, "user revoke %s --role %s %s", u.name, role, scope)
	}
	p[fact{user: u.name, role: role}] = 0
	if role == custom && !isGone {
		return cluster.OnlyError(t.admin.UserGrantRole(ctx, u.name, role))
	}
	return t.runCLI(ctx, "user grant %s --role %s %s", u.name, role, scope)
}

func (t *accessTest) grantSpan(ctx context.Context, p permissions, role string) error {
	s, kind := drawSpan(t.rand), cluster.OneOf(t.rand, clientv3.PermRead, clientv3.PermWrite, clientv3.PermReadWrite)
	p[fact{role: role, span: s}] = kind
	return cluster.OnlyError(t.admin.RoleGrantPermission(ctx, role, s.key, s.end, clientv3.PermissionType(kind)))
}

func (t *accessTest) runCLI(ctx context.Context, format string, args ...any) error {
	return cluster.OnlyError(t.cluster.RunCLI(ctx, t.rand, format, args...))
}

// sendRandomRequest sends a request of a random user. Some requests use a new lease with two keys.
func (t *accessTest) sendRandomRequest(ctx context.Context) {
	q := &request{user: cluster.OneOf(t.rand, t.users...), rand: t.rand}
	if t.failure == nil && !t.mayWriteLate && cluster.OneIn(t.rand, 4) {
		lease, err := t.kv.Grant(ctx, mirrorTTL)
		q.lease, q.writes = lease.ID, []span{drawSingleKey(t.rand), drawSingleKey(t.rand)}
		for i := 0; i < len(q.writes) && err == nil; i++ {
			_, err = t.kv.PutLeased(ctx, q.writes[i].key, nil, lease.ID)
		}
		if err != nil {
			t.failure = err
			return
		}
		defer func() { // the revocation also releases any lock
			if err := t.kv.Revoke(ctx, lease.ID); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
				t.failure = cmp.Or(t.failure, err)
			}
		}()
	}
	q.draw()
	t.judge(q, t.send(ctx, q))
}

// send sends a request of any gRPC method once, and waits for the first response. An admitted watch stays open.
func (t *accessTest) send(ctx context.Context, q *request) error {
	ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, q.user.token,
		base.KeyspaceHeader, cmp.Or(q.keyspace, t.kv.Name()))
	ctx, cancel := context.WithCancel(ctx)
	defer time.AfterFunc(t.cluster.ScaleTimeout(cluster.ChangeTimeout), cancel).Stop()
	isWatch, renews := q.method == pb.Watch_Watch_FullMethodName, q.method == pb.Lease_LeaseKeepAlive_FullMethodName
	kind := &grpc.StreamDesc{ServerStreams: true, ClientStreams: isWatch || renews}
	q.sent, q.ended = time.Now(), make(chan struct{})
	stream, err := q.user.client.ActiveConnection().NewStream(ctx, kind, q.method)
	if err != nil {
		return err
	}
	q.node, _ = peer.FromContext(stream.Context())
	_ = stream.SendMsg(cmp.Or[proto.Message](q.message, &emptypb.Empty{})) // if it fails, RecvMsg returns the error
	if !isWatch {
		return stream.RecvMsg(&emptypb.Empty{})
	}
	created := &pb.WatchResponse{}
	if err := stream.RecvMsg(created); created.CancelReason == rpctypes.ErrGRPCPermissionDenied.Error() {
		return rpctypes.ErrGRPCPermissionDenied
	} else if err != nil || created.Canceled {
		return cmp.Or(err, errors.New(created.CancelReason))
	}
	t.watches = append(t.watches, q)
	go func() {
		for stream.RecvMsg(created) == nil {
		}
		close(q.ended)
	}()
	return nil
}

// judge records a violation unless the result of a request matches a state of the permissions that its node may have.
func (t *accessTest) judge(q *request, result error) {
	isCalm, cause, code := t.cluster.HadNoFaultSince(q.sent), rpctypes.Error(result), status.Code(result)
	if isCalm {
		t.enforcedByAll = t.acknowledged
	}
	admitted := result == nil || errors.Is(cause, rpctypes.ErrCompacted)
	badToken := errors.Is(cause, rpctypes.ErrInvalidAuthToken)
	switch {
	case !admitted && t.history[len(t.history)-1].has(q.user, lockedOut),
		badToken && (q.keyspace != "" || t.cluster.ClocksMayBeWrong()): // a token has a keyspace and an expiry
		t.mayWriteLate = t.mayWriteLate || !isCalm
		return
	case badToken, !admitted && code != codes.PermissionDenied && code != codes.Unauthenticated:
		t.failure = cmp.Or(t.failure, fmt.Errorf("%s {%v} of %s: %w", q.method, q.message, q.user.name, result))
		return
	}
	node := q.node.Addr.String()
	first := max(t.enforcedByAll, t.enforcedBy[node])
	if !isCalm && q.roles != nil && !slices.Contains(q.roles, "root") {
		first = 0 // a node that has restarted without a quorum reads the roles of the cluster from a file
	}
	i := slices.IndexFunc(t.history[first:], func(p permissions) bool { return p.allows(q) == admitted })
	if i < 0 || admitted && t.history[t.enforcedByAll].has(q.user, lockedOut) {
		t.cluster.RecordViolation("permissions", "%s answers %s {%v} of %s with %v, but the permissions are one of %q",
			node, q.method, q.message, q.user.name, result, t.history[first:])
	}
	t.enforcedBy[node] = max(t.enforcedBy[node], first+i)
}

// checkRateLimit checks that a limit refuses the excess of a burst, and that it admits a request again after a pause.
func (t *accessTest) checkRateLimit(ctx context.Context, u *user) error {
	const limit = "user limit %s --keyspace %s --bytes 10000000 --requests %d"
	start, nodes, admitted := time.Now(), t.cluster.Len(), new(atomic.Int64)
	send := func(*base.Rand) error {
		err := t.send(ctx, &request{user: u, method: pb.Auth_AuthStatus_FullMethodName})
		if err == nil {
			admitted.Add(1)
		}
		return err
	}
	if err := t.runCLI(ctx, limit, u.name, t.kv.Name(), 1); err != nil {
		return err
	}
	_ = concurrently(t.rand, 8*nodes, send) // each node admits what the user has saved up in a second, and one more
	if took := time.Since(start); int(admitted.Load()) > nodes*(int(took.Seconds())+2) &&
		t.cluster.HadNoFaultSince(start) {
		return wrongf("a limit of one request per second and node admits %d in %s", admitted.Load(), took)
	}
	cluster.Sleep(ctx, time.Second)
	return errors.Join(send(t.rand), t.runCLI(ctx, limit, u.name, t.kv.Name(), 0 /* no limit */))
}
