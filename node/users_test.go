package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

func newSecureNode(t *testing.T, cfg Config) *testCluster {
	cfg.Security.Secure = true
	c := newTestCluster(t, 1, cfg)
	c.startAll()
	return c
}

func inKeyspace(ctx context.Context, name string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, name)
}

func passwordOf(user string) string { return "secret of " + user }

// settled returns the first result of f that is not a temporary failure, as a slow machine can cause at any time.
// etcd's errors have the form of its client.
func (c *testCluster) settled(f func() error) (err error) {
	c.t.Helper()
	c.eventually("an answer", func() error {
		err = f()
		code := status.Code(err)
		if e := (rpctypes.EtcdError{}); errors.As(err, &e) {
			code = e.Code()
		}
		if code == codes.Unavailable || code == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded) {
			return err
		}
		return nil
	})
	return err
}

// errorOf makes a call until it has settled, and returns its error in the form of etcd's client.
func errorOf[Req, Resp any](
	ctx context.Context, c *testCluster, call func(context.Context, Req, ...grpc.CallOption) (Resp, error), req Req,
) error {
	c.t.Helper()
	return rpctypes.Error(c.settled(func() error { _, err := call(ctx, req); return err }))
}

// ensure fails the test unless a change has succeeded, now or in an attempt whose outcome was unknown.
func (c *testCluster) ensure(err error) {
	c.t.Helper()
	if err != nil &&
		!slices.Contains([]error{
			rpctypes.ErrUserAlreadyExist, rpctypes.ErrRoleAlreadyExist,
			rpctypes.ErrPermissionNotGranted, rpctypes.ErrLeaseExist,
		}, err) {
		c.t.Fatal(err)
	}
}

func (c *testCluster) grant(admin *grpc.ClientConn, user, role, keyspace string) {
	c.t.Helper()
	retry(c, clusterpb.NewUsersClient(admin).GrantRole, &clusterpb.GrantRoleRequest{
		User:     user,
		Role:     role,
		Keyspace: keyspace,
	})
}

func (c *testCluster) addPassword(ctx context.Context, root *grpc.ClientConn, user, role string) {
	c.t.Helper()
	a := pb.NewAuthClient(root)
	c.ensure(errorOf(ctx, c, a.UserAdd, &pb.AuthUserAddRequest{Name: user, Password: passwordOf(user)}))
	c.ensure(errorOf(ctx, c, a.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: user, Role: role}))
}

// permit gives a role all keys with a prefix.
func (c *testCluster) permit(root *grpc.ClientConn, role string, kind authpb.Permission_Type, prefix string) {
	c.t.Helper()
	a, ctx := pb.NewAuthClient(root), c.t.Context()
	c.ensure(errorOf(ctx, c, a.RoleAdd, &pb.AuthRoleAddRequest{Name: role}))
	perm := &authpb.Permission{
		PermType: kind,
		Key:      []byte(prefix),
		RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix)),
	}
	c.ensure(errorOf(ctx, c, a.RoleGrantPermission, &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: perm}))
}

func (c *testCluster) login(ctx context.Context, conn *grpc.ClientConn, user string) (token string) {
	c.t.Helper()
	check(c.t, c.settled(func() error {
		resp, err := pb.NewAuthClient(conn).Authenticate(ctx, &pb.AuthenticateRequest{
			Name:     user,
			Password: passwordOf(user),
		})
		token = resp.GetToken()
		return err
	}))
	return token
}

func (c *testCluster) dialAs(i int, admin *grpc.ClientConn, user string) *grpc.ClientConn {
	c.t.Helper()
	return c.dial(i, credentials.NewTLS(c.tls(admin, user, 0)))
}

// etcd returns etcd's client for all nodes.
func (c *testCluster) etcd(cfg clientv3.Config) (cl *clientv3.Client) {
	c.t.Helper()
	cfg.Endpoints, cfg.Logger, cfg.DialTimeout = c.cfgs[0].Join, zap.NewNop(), time.Minute
	cfg.DialOptions = append(cfg.DialOptions, c.batchOptions()...)
	check(c.t, c.settled(func() (err error) { cl, err = clientv3.New(cfg); return err }))
	c.t.Cleanup(func() { _ = cl.Close() })
	return cl
}

func (c *testCluster) do(cl *clientv3.Client, op clientv3.Op) error {
	c.t.Helper()
	return c.settled(func() error { _, err := cl.Do(c.t.Context(), op); return err })
}

// next returns the next response of a watch.
func (c *testCluster) next(w clientv3.WatchChan) clientv3.WatchResponse {
	c.t.Helper()
	select {
	case resp := <-w:
		return resp
	case <-time.After(time.Minute):
		c.t.Fatal("the watch has not answered for a minute")
		panic("unreachable")
	}
}

func (c *testCluster) wantWatch(w clientv3.WatchChan, refusal string) {
	c.t.Helper()
	resp := c.next(w)
	if refusal == "" {
		check(c.t, resp.Err())
	} else {
		wantError(c.t, resp.Err(), refusal)
		if len(resp.Events) > 0 {
			c.t.Errorf("a refused watch has the events %v", resp.Events)
		}
	}
}

// TestMeaningOfPermissions runs etcd's client with a password and with a certificate. The user may read r/, write w/,
// and do both with rw/ and rw0.
func TestMeaningOfPermissions(t *testing.T) {
	t.Parallel()
	c := newSecureNode(t, Config{})
	admin, ctx := c.admin(0), t.Context()
	for prefix, kind := range map[string]authpb.Permission_Type{
		"r/":  authpb.Permission_READ,
		"w/":  authpb.Permission_WRITE,
		"rw/": authpb.Permission_READWRITE,
	} {
		c.permit(admin, "app", kind, prefix)
	}
	c.permit(admin, "more", authpb.Permission_READWRITE, "rw0")
	c.addPassword(ctx, admin, "app", "app")
	c.grant(admin, "app", "more", "")
	for id, key := range map[int64]string{ownLease: "rw/leased", readableLease: "r/leased", hiddenLease: "hidden"} {
		c.ensure(errorOf(ctx, c, pb.NewLeaseClient(admin).LeaseGrant, &pb.LeaseGrantRequest{ID: id, TTL: 3600}))
		retry(c, pb.NewKVClient(admin).Put, &pb.PutRequest{Key: []byte(key), Lease: id})
	}
	for _, cfg := range []clientv3.Config{
		{TLS: c.tls(admin, "", 0), Username: "app", Password: passwordOf("app")},
		{TLS: c.tls(admin, "app", 0)},
	} {
		cl := c.etcd(cfg)
		c.checkKeys(cl)
		c.checkLeases(cl)
		c.checkRecipes(cl.ActiveConnection())
		for _, opts := range [][]clientv3.OpOption{{clientv3.WithFromKey()}, {clientv3.WithRange("s")}} {
			c.wantWatch(cl.Watch(ctx, "rw/", opts...), "permission denied")
		}
		c.wantWatch(cl.Watch(ctx, "w/k"), "permission denied")
		c.wantWatch(cl.Watch(ctx, "r/", clientv3.WithPrefix(), clientv3.WithRev(1)), "") // on the same stream
		wantError(t, c.settled(func() error {
			stream, err := pb.NewKVClient(cl.ActiveConnection()).RangeStream(ctx,
				&pb.RangeRequest{Key: []byte("hidden")})
			if err == nil {
				_, err = stream.Recv()
			}
			return err
		}), "permission denied")
		a := pb.NewAuthClient(cl.ActiveConnection())
		check(t, errorOf(ctx, c, a.UserGet, &pb.AuthUserGetRequest{Name: "app"}))
		check(t, errorOf(ctx, c, a.RoleGet, &pb.AuthRoleGetRequest{Role: "more"}))
		wantError(t, errorOf(ctx, c, a.RoleGet, &pb.AuthRoleGetRequest{Role: "root"}), "permission denied")
	}

	// An alarm does not switch the checks off.
	raise, app := &pb.AlarmRequest{
		Action:   pb.AlarmRequest_ACTIVATE,
		MemberID: 1,
		Alarm:    pb.AlarmType_NOSPACE,
	}, c.dialAs(0, admin, "app")
	wantError(t, errorOf(ctx, c, pb.NewMaintenanceClient(app).Alarm, raise), "permission denied")
	retry(c, pb.NewMaintenanceClient(admin).Alarm, raise)
	check(t, errorOf(ctx, c, pb.NewMaintenanceClient(app).Alarm, &pb.AlarmRequest{}))
	wantError(t, errorOf(ctx, c, pb.NewKVClient(app).DeleteRange, &pb.DeleteRangeRequest{Key: []byte("hidden")}),
		"permission denied")
}

// A put that succeeds has attached its key before the revoke, which must then be refused.
func TestRevokeDoesNotDeleteKeyThatIsAttachedAfterItsCheck(t *testing.T) {
	t.Parallel()
	c := newSecureNode(t, Config{})
	admin, ctx := c.admin(0), t.Context()
	c.permit(admin, "app", authpb.Permission_READWRITE, "rw/")
	c.addPassword(ctx, admin, "app", "app")
	app := pb.NewLeaseClient(c.dialAs(0, admin, "app"))
	for id := int64(1); id <= 50; id++ {
		c.ensure(errorOf(ctx, c, app.LeaseGrant, &pb.LeaseGrantRequest{ID: id, TTL: 3600}))
		written := make(chan error)
		go func() {
			_, err := pb.NewKVClient(admin).Put(ctx, &pb.PutRequest{Key: []byte("hidden"), Lease: id})
			written <- err
		}()
		_, revoked := app.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: id})
		if <-written == nil && revoked == nil {
			t.Fatalf("the revoke of lease %d has deleted a key that its user may not write", id)
		}
	}
	c.ensure(errorOf(ctx, c, app.LeaseGrant, &pb.LeaseGrantRequest{ID: 100, TTL: 3600}))
	retry(c, pb.NewKVClient(admin).Put, &pb.PutRequest{Key: []byte("rw/k"), Lease: 100})
	check(t, errorOf(ctx, c, app.LeaseRevoke, &pb.LeaseRevokeRequest{ID: 100}))
}

const ownLease, readableLease, hiddenLease = 1, 2, 3

func (c *testCluster) checkKeys(cl *clientv3.Client) {
	get, put, del := clientv3.OpGet, clientv3.OpPut, clientv3.OpDelete
	prefix, prev := clientv3.WithPrefix(), clientv3.WithPrevKV()
	compare := func(cmp clientv3.Cmp) clientv3.Op { return clientv3.OpTxn([]clientv3.Cmp{cmp}, nil, nil) }
	exists := func(key string) clientv3.Cmp { return clientv3.Compare(clientv3.Version(key), ">", 0) }
	for want, ops := range map[error][]clientv3.Op{
		nil: {
			get("r/k"), get("r/", prefix), get("rw/", clientv3.WithRange("rw1")), put("w/k", ""),
			put("rw/k", "", prev), del("w/", prefix), del("rw/k", prev),
			put("w/k", "", clientv3.WithLease(ownLease)), del("w/k"),
			compare(exists("r/k")), compare(exists("r/").WithPrefix()),
		},
		rpctypes.ErrPermissionDenied: {
			get("hidden"), get("w/k"), get("r"), get("r0"), get("r/", clientv3.WithRange("r0\x00")),
			get("rw/", clientv3.WithFromKey()), get("", prefix),
			get("hidden", clientv3.WithCountOnly()), get("hidden", clientv3.WithSerializable()),
			put("r/k", ""), put("w/k", "", prev),
			del("r/k"), del("w/k", prev), del("w/", clientv3.WithFromKey()),
			put("rw/k", "", clientv3.WithLease(readableLease)),
			compare(exists("w/k")), compare(exists("rw/").WithRange("\x00")),
		},
	} {
		for i, op := range ops {
			taken := clientv3.OpTxn(nil, []clientv3.Op{op}, nil)
			nestedAndNotTaken := clientv3.OpTxn(nil, nil, []clientv3.Op{clientv3.OpTxn(nil, nil, []clientv3.Op{op})})
			for form, op := range []clientv3.Op{op, taken, nestedAndNotTaken} {
				if err := c.do(cl, op); !errors.Is(err, want) {
					c.t.Errorf("operation %d in form %d: got %v, want %v", i, form, err, want)
				}
			}
		}
	}
}

func (c *testCluster) checkLeases(cl *clientv3.Client) {
	t, ctx, leases := c.t, c.t.Context(), pb.NewLeaseClient(cl.ActiveConnection())
	renew := func(id int64) error {
		return c.settled(func() error {
			stream, err := leases.LeaseKeepAlive(ctx)
			if err == nil {
				_, _ = stream.Send(&pb.LeaseKeepAliveRequest{ID: id}), stream.CloseSend() // Recv returns their errors
				_, err = stream.Recv()
			}
			return err
		})
	}
	check(t, renew(ownLease))
	wantError(t, renew(readableLease), "permission denied")
	wantError(t, errorOf(ctx, c, leases.LeaseRevoke, &pb.LeaseRevokeRequest{ID: readableLease}), "permission denied")
	check(t, errorOf(ctx, c, leases.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: readableLease, Keys: true}))
	check(t, errorOf(ctx, c, leases.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: hiddenLease}))
	wantError(t, errorOf(ctx, c, leases.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: hiddenLease, Keys: true}),
		"permission denied")
	var listed []int64
	for _, l := range retry(c, leases.LeaseLeases, &pb.LeaseLeasesRequest{}).Leases {
		listed = append(listed, l.ID)
	}
	slices.Sort(listed)
	if !slices.Equal(listed, []int64{ownLease, readableLease}) {
		t.Errorf("got the leases %v, want those without hidden keys", listed)
	}
}

func (c *testCluster) checkRecipes(conn *grpc.ClientConn) {
	t, ctx, locks, elections := c.t, c.t.Context(), lockpb.NewLockClient(conn), electionpb.NewElectionClient(conn)
	check(t, errorOf(ctx, c, locks.Lock, &lockpb.LockRequest{Name: []byte("rw/lock"), Lease: ownLease}))
	check(t, errorOf(ctx, c, elections.Campaign, &electionpb.CampaignRequest{
		Name:  []byte("rw/election"),
		Lease: ownLease,
	}))
	check(t, errorOf(ctx, c, elections.Leader, &electionpb.LeaderRequest{Name: []byte("r")}))
	forged := &electionpb.LeaderKey{Name: []byte("rw/election"), Key: []byte("hidden"), Lease: ownLease}
	for i, err := range []error{
		errorOf(ctx, c, locks.Lock, &lockpb.LockRequest{Name: []byte("w/lock"), Lease: ownLease}),
		errorOf(ctx, c, locks.Lock, &lockpb.LockRequest{Name: []byte("rw/other"), Lease: hiddenLease}),
		errorOf(ctx, c, locks.Unlock, &lockpb.UnlockRequest{Key: []byte("hidden")}),
		errorOf(ctx, c, elections.Campaign, &electionpb.CampaignRequest{Name: []byte("r/election"), Lease: ownLease}),
		errorOf(ctx, c, elections.Leader, &electionpb.LeaderRequest{Name: []byte("w")}),
		errorOf(ctx, c, elections.Proclaim, &electionpb.ProclaimRequest{Leader: forged}),
		errorOf(ctx, c, elections.Resign, &electionpb.ResignRequest{Leader: forged}),
	} {
		if err != rpctypes.ErrPermissionDenied {
			t.Errorf("call %d of locks and elections: got %v, want a refusal", i, err)
		}
	}
}

// TestAuthEnableOnPlainConnections follows etcd's steps on an insecure cluster, with watches that are open meanwhile.
func TestAuthEnableOnPlainConnections(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 1, Config{})
	c.startAll()
	plain, ctx := c.dial(0, insecure.NewCredentials()), t.Context()
	a := pb.NewAuthClient(plain)
	wantError(t, errorOf(ctx, c, a.AuthEnable, &pb.AuthEnableRequest{}), "root user does not exist")
	c.permit(plain, "app", authpb.Permission_READWRITE, "a")
	c.permit(plain, "app", authpb.Permission_READWRITE, "b")
	c.addPassword(ctx, plain, "app", "app")
	c.addPassword(ctx, plain, "root", "root")
	nameless, app := c.etcd(clientv3.Config{}), c.etcd(clientv3.Config{Username: "app", Password: passwordOf("app")})
	watch := func(cl *clientv3.Client, key string) clientv3.WatchChan {
		w := cl.Watch(ctx, key, clientv3.WithCreatedNotify(), clientv3.WithRev(1))
		c.wantWatch(w, "")
		return w
	}
	open, kept, lost := watch(nameless, "a"), watch(app, "a"), watch(app, "b")

	// ErrUserEmpty means that an earlier attempt has enabled authentication, although it timed out.
	if err := errorOf(ctx, c, a.AuthEnable, &pb.AuthEnableRequest{}); err != rpctypes.ErrUserEmpty {
		check(t, err)
	}
	c.wantWatch(open, "user name is empty")
	wantError(t, c.do(nameless, clientv3.OpGet("a")), "user name is empty")
	wantError(t, errorOf(ctx, c, a.Authenticate, &pb.AuthenticateRequest{Name: "root", Password: "guess"}),
		"authentication failed")
	root := c.etcd(clientv3.Config{Username: "root", Password: passwordOf("root")})
	asRoot := pb.NewAuthClient(root.ActiveConnection())
	wantError(t, errorOf(ctx, c, asRoot.UserDelete, &pb.AuthUserDeleteRequest{Name: "root"}), "invalid auth management")
	c.ensure(errorOf(ctx, c, asRoot.RoleRevokePermission, &pb.AuthRoleRevokePermissionRequest{
		Role:     "app",
		Key:      []byte("b"),
		RangeEnd: []byte("c"),
	}))
	check(t, c.do(root, clientv3.OpPut("b", "hidden")))
	check(t, c.do(app, clientv3.OpPut("a", "visible")))
	c.wantWatch(lost, "permission denied")
	if resp := c.next(kept); len(resp.Events) == 0 {
		t.Errorf("the watch that is still permitted: got %v, want an event", resp.Err())
	}

	// The roles survive a restart, and so do tokens, until the password changes.
	withToken := metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, c.login(ctx, plain, "app"))
	c.stop(0)
	c.start(0)
	get := &pb.RangeRequest{Key: []byte("a"), Serializable: true}
	wantError(t, errorOf(ctx, c, pb.NewKVClient(plain).Range, get), "user name is empty")
	check(t, errorOf(withToken, c, pb.NewKVClient(plain).Range, get))
	retry(c, asRoot.UserChangePassword, &pb.AuthUserChangePasswordRequest{Name: "app", Password: "new"})
	wantError(t, errorOf(withToken, c, pb.NewKVClient(plain).Range, get), "invalid auth token")
	retry(c, asRoot.AuthDisable, &pb.AuthDisableRequest{})
	check(t, errorOf(withToken, c, pb.NewKVClient(plain).Range, get))
	check(t, c.do(nameless, clientv3.OpGet("b")))
}

func TestResponseToStolenCredentials(t *testing.T) {
	t.Parallel()
	c := newSecureNode(t, Config{})
	admin, ctx := c.admin(0), t.Context()
	c.addPassword(ctx, admin, "root", "root")
	a, kv, get := pb.NewAuthClient(admin), pb.NewKVClient(admin), &pb.RangeRequest{Key: []byte("a")}
	retry(c, a.AuthEnable, &pb.AuthEnableRequest{})
	loggedIn := func() context.Context {
		return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, c.login(ctx, admin, "root"))
	}
	before := loggedIn()
	check(t, errorOf(before, c, kv.Range, get))
	retry(c, clusterpb.NewTrustClient(admin).RotateAuthority, &clusterpb.RotateAuthorityRequest{Now: true})
	wantError(t, errorOf(before, c, kv.Range, get), "invalid auth token")
	check(t, errorOf(loggedIn(), c, kv.Range, get))

	wantError(t, errorOf(ctx, c, a.UserRevokeRole, &pb.AuthUserRevokeRoleRequest{Name: "root", Role: "root"}),
		"invalid auth management")
	check(t, errorOf(ctx, c, clusterpb.NewUsersClient(admin).RemoveUser, &clusterpb.RemoveUserRequest{User: "root"}))
	wantError(t, errorOf(ctx, c, a.UserGet, &pb.AuthUserGetRequest{Name: "root"}), "user name not found")
}

func TestRefusedRotationKeepsLoginTokens(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 1, Config{})
	c.startAll()
	plain, ctx := c.dial(0, insecure.NewCredentials()), t.Context()
	c.addPassword(ctx, plain, "root", "root")
	a := pb.NewAuthClient(plain)
	// ErrUserEmpty means that an earlier attempt has enabled authentication, although it timed out.
	if err := errorOf(ctx, c, a.AuthEnable, &pb.AuthEnableRequest{}); err != rpctypes.ErrUserEmpty {
		check(t, err)
	}
	withToken := metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, c.login(ctx, plain, "root"))
	rotate := clusterpb.NewTrustClient(plain).RotateAuthority
	wantError(t, errorOf(withToken, c, rotate, &clusterpb.RotateAuthorityRequest{Now: true}), "has no CA")
	check(t, errorOf(withToken, c, pb.NewKVClient(plain).Range, &pb.RangeRequest{Key: []byte("a")}))
}

// TestRolesInACluster: tokens count on every node, and a node without a quorum still knows who may look at it.
func TestRolesInACluster(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 3, Config{Security: authn.Options{Token: pki.NewToken().Text()}})
	c.startAll()
	admin, ctx := c.admin(0), t.Context()
	c.addPassword(ctx, admin, "app", "root")
	c.grant(admin, "ops", "operator", "")
	anonymous := credentials.NewTLS(c.tls(admin, "", 0))
	withToken := metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC,
		c.login(ctx, c.dial(0, anonymous), "app"))
	ops, stranger := c.dialAs(2, admin, "ops"), c.dialAs(2, admin, "stranger")
	var conns []*grpc.ClientConn
	for i := range c.nodes {
		conns = append(conns, c.dial(i, anonymous))
		c.eventually("a put with the token", func() error { _, err := put(withToken, conns[i]); return err })
	}
	cluster := clusterpb.NewClusterClient(ops)
	retry(c, cluster.ChangeNode, &clusterpb.ChangeNodeRequest{
		NodeId: 1,
		Change: clusterpb.NodeChange_NODE_CHANGE_CORDON,
		DryRun: true,
	})
	wantError(t, errorOf(ctx, c, cluster.ChangeNode, &clusterpb.ChangeNodeRequest{
		NodeId: 1,
		Change: clusterpb.NodeChange_NODE_CHANGE_REMOVE,
	}), "role admin")

	for i := range c.nodes {
		c.stop(i)
	}
	c.start(2)
	c.eventually("an answer to a token that cannot be verified yet", func() error {
		err := callEmpty(withToken, conns[2], pb.Watch_Watch_FullMethodName)
		if isRefusal(err) {
			t.Fatalf("a node that cannot know the users has refused a token: %v", err)
		} else if strings.Contains(err.Error(), "has not read the cluster's users") {
			return nil
		}
		return err
	})
	retry(c, cluster.NodeStatus, &clusterpb.NodeStatusRequest{})
	wantError(t, errorOf(ctx, c, clusterpb.NewClusterClient(stranger).NodeStatus, &clusterpb.NodeStatusRequest{}),
		"role viewer")
}

// The cluster applies a scheduled declaration as an admin.
func TestOnlyAdminsScheduleAndSeeDeclarations(t *testing.T) {
	t.Parallel()
	c := newSecureNode(t, Config{})
	admin := c.admin(0)
	c.grant(admin, "oncall", "operator", "")
	operator := clusterpb.NewClusterClient(c.dialAs(0, admin, "oncall"))
	req := &clusterpb.StartOperationRequest{Operation: &metapb.Operation{Scheduled: &metapb.Scheduled{
		AtUnixMicros: time.Now().Add(time.Hour).UnixMicro(),
		Task:         &metapb.Scheduled_Apply{Apply: &metapb.ScheduledApply{Text: "version: 1"}},
	}}}
	wantError(t, errorOf(t.Context(), c, operator.StartOperation, req), "role admin")
	if err := errorOf(t.Context(), c, clusterpb.NewClusterClient(admin).StartOperation, req); err != nil {
		t.Fatal(err)
	}
	resp, err := operator.ListOperations(t.Context(), &clusterpb.ListOperationsRequest{})
	if err != nil || len(resp.Operations) != 1 || resp.Operations[0].Scheduled.GetApply().Text != "" {
		t.Errorf("got %v and %v, want one operation without its text", resp, err)
	}
}

func TestSecretsOfSysAreHidden(t *testing.T) {
	t.Parallel()
	c := newSecureNode(t, Config{})
	admin, sys := c.admin(0), inKeyspace(t.Context(), "sys")
	c.grant(admin, "viewer", "viewer", "")
	c.addPassword(t.Context(), admin, "app", "root")
	wantError(t, errorOf(sys, c, pb.NewKVClient(c.dialAs(0, admin, "app")).Range,
		&pb.RangeRequest{Key: []byte("node/")}), "permission denied")
	wantError(t, errorOf(sys, c, clusterpb.NewClusterClient(c.dialAs(0, admin, "viewer")).SafeToStop,
		&clusterpb.SafeToStopRequest{HoldMicros: 1}), "role operator")
	cl, secret := c.etcd(clientv3.Config{
		TLS: c.tls(admin, "viewer", 0),
	}), string(sysrecords.RealmKey(base.KeyspaceDefault))
	kv := pb.NewKVClient(cl.ActiveConnection())
	wantError(t, errorOf(sys, c, kv.Range, &pb.RangeRequest{Key: []byte(secret)}), "permission denied")
	wantError(t, errorOf(sys, c, kv.Txn, &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte(secret)}}}), "internal")
	c.wantWatch(cl.Watch(sys, secret), "permission denied")
	var keys []string
	for _, end := range []string{"\x00", "\xff"} {
		all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte(end)}
		check(t, c.settled(func() error {
			resp, err := kv.Range(sys, all)
			if err != nil {
				return err
			}
			stream, err := kv.RangeStream(sys, all)
			if err != nil {
				return err
			}
			piece, err := stream.Recv()
			for _, kv := range append(resp.Kvs, piece.GetRangeResponse().GetKvs()...) {
				keys = append(keys, string(kv.Key))
			}
			return err
		}))
	}
	w := cl.Watch(sys, "\x00", clientv3.WithFromKey(), clientv3.WithRev(1))
	retry(c, clusterpb.NewClusterClient(admin).CreateKeyspace, &clusterpb.CreateKeyspaceRequest{
		Name:   "last",
		Single: true,
	})
	for !slices.Contains(keys, "keyspace/last") {
		resp := c.next(w)
		check(t, resp.Err())
		for _, e := range resp.Events {
			keys = append(keys, string(e.Kv.Key))
		}
	}
	if last := slices.Max(keys); last >= sysrecords.SecretPrefix {
		t.Errorf("a viewer has read %q", last)
	}
}

// lockedLog collects what a node logs.
type lockedLog struct {
	sync.Mutex
	text strings.Builder
}

func (l *lockedLog) Write(p []byte) (int, error) {
	l.Lock()
	defer l.Unlock()
	return l.text.Write(p)
}

func TestLimitsAndAudit(t *testing.T) {
	t.Parallel()
	var log lockedLog
	c := newSecureNode(t, Config{
		Logger: slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug})),
	})
	admin, ctx := c.admin(0), t.Context()
	c.grant(admin, "alice", "admin", "")
	alice := c.dialAs(0, admin, "alice")
	c.addPassword(ctx, alice, "app", "root")
	limit := func(l *clusterpb.Limits) {
		retry(c, clusterpb.NewUsersClient(alice).SetLimits, &clusterpb.SetLimitsRequest{User: "app", Limits: l})
	}
	app := c.etcd(clientv3.Config{TLS: c.tls(admin, "", 0), Username: "app", Password: passwordOf("app")})

	limit(&clusterpb.Limits{Watches: proto.Uint64(4)})
	first, cancel := context.WithCancel(ctx)
	defer cancel()
	long := strings.Repeat("k", 512) // counts as three watches
	c.wantWatch(app.Watch(ctx, "a", clientv3.WithCreatedNotify()), "")
	c.wantWatch(app.Watch(first, long, clientv3.WithCreatedNotify()), "")
	c.wantWatch(app.Watch(ctx, "b", clientv3.WithCreatedNotify()), "too many requests")
	c.wantWatch(app.Watch(ctx, long, clientv3.WithCreatedNotify()), "too many requests")
	cancel()
	c.eventually("room for another watch", func() error {
		resp := c.next(app.Watch(ctx, long, clientv3.WithCreatedNotify()))
		return resp.Err()
	})

	limit(&clusterpb.Limits{BytesPerSecond: proto.Uint64(1)})
	// This write uses up the budget of three hours, whether or not it is repeated.
	_ = c.do(app, clientv3.OpPut("k", strings.Repeat("secret value", 1000)))
	wantError(t, c.do(app, clientv3.OpGet("k")), "too many requests")
	c.awaitPut(alice)
	limit(&clusterpb.Limits{BytesPerSecond: proto.Uint64(0)})
	check(t, c.do(app, clientv3.OpGet("k")))

	anonymous := pb.NewAuthClient(c.dial(0, credentials.NewTLS(c.tls(admin, "", 0))))
	wantError(t, errorOf(ctx, c, anonymous.Authenticate, &pb.AuthenticateRequest{
		Name:     "app",
		Password: "secret guess",
	}), "authentication failed")
	var trail strings.Builder
	audit := &clusterpb.Filter{Kinds: []clusterpb.Kind{clusterpb.Kind_KIND_CALLED, clusterpb.Kind_KIND_DENIED}}
	events, _ := c.nodes[0].member.Load().events.Read(audit, 0)
	for _, e := range events {
		host, _, _ := strings.Cut(e.CallerAddress, ":")
		fmt.Fprintf(&trail, "%s|%s|%s|%s|%s\n", e.Kind, e.Caller, host, e.Group, e.Message)
	}
	for _, want := range []string{
		`KIND_CALLED|local admin|||GrantRole user="alice" role="admin": OK`,
		`KIND_CALLED|user alice|127.0.0.1|default|UserGrantRole user="app" role="root": OK`,
		`KIND_CALLED|user alice|127.0.0.1||SetLimits user="app" limits={watches=4}: OK`,
		`KIND_DENIED|user app (password)|127.0.0.1|default|Watch: limit of watches`,
		`KIND_DENIED|anonymous|127.0.0.1|default|Authenticate name="app": authentication failed`,
	} {
		if !strings.Contains(trail.String(), want) {
			t.Errorf("the events lack %s:\n%s", want, &trail)
		}
	}
	log.Lock()
	defer log.Unlock()
	if all := log.text.String() + trail.String(); strings.Contains(all, "secret ") ||
		!strings.Contains(all, `msg=audit caller="user alice"`) {
		t.Errorf("want the audit trail without secrets in the log and the events, got:\n%s", all)
	}
}
