package authz

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// leases implements Keyspaces for the keyspace default. It holds the keys of each lease.
type leases map[int64][][]byte

func (leases) KeyspaceOf(context.Context, *Method) (base.KeyspaceID, string, error) {
	return base.KeyspaceDefault, "default", nil
}

func (l leases) LeaseKeys(_ context.Context, _ base.KeyspaceID, id int64) ([][]byte, bool, error) {
	keys, ok := l[id]
	return keys, ok, nil
}

// realmWith returns a realm whose users may read and write the keys from "a" to "b".
func realmWith(users ...*clusterpb.User) *clusterpb.Realm {
	for _, u := range users {
		u.Roles = []string{"a"}
	}
	return &clusterpb.Realm{KeyspaceId: uint64(base.KeyspaceDefault), Users: users, Roles: []*clusterpb.Role{
		{Name: "a", Grants: []*clusterpb.Grant{{Key: []byte("a"), RangeEnd: []byte("b"), Read: true, Write: true}}},
	}}
}

func guardWith(realms ...*clusterpb.Realm) *Guard {
	g := NewGuard(slog.New(slog.DiscardHandler), func() int64 { return time.Now().UnixMicro() })
	g.enforce(realms)
	return g
}

func callOf(user string, req any) Call {
	return Call{
		Method:    &Method{Name: "/test.KV/Call", Needs: Keys, Etcd: true},
		Caller:    caller.Caller{Kind: caller.User, Name: user},
		Request:   req,
		Keyspaces: leases{},
	}
}

// try admits a call, and ends it.
func try(g *Guard, c Call) error {
	p, err := g.Admit(context.Background(), c)
	if err == nil {
		p.End(nil)
	}
	return err
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func isThrottled(err error) bool { return errors.As(err, new(*base.Throttled)) }

var get = &pb.RangeRequest{Key: []byte("a")}

func TestChangeWaitsForOlderRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, took := range []time.Duration{time.Second, time.Hour} {
			g := guardWith(realmWith(&clusterpb.User{Name: "app"}))
			older, err := g.Admit(t.Context(), callOf("app", get))
			must(t, err)
			stream, err := g.Admit(t.Context(), callOf("app", nil))
			must(t, err)
			streaming, start := stream.MarkLongLived(t.Context()), time.Now()
			ending := time.AfterFunc(took, func() { older.End(nil) })
			g.enforce(nil)
			ending.Stop()
			if got, want := time.Since(start), min(took, drainTimeout); got != want {
				t.Errorf("with a request of %s, the change took %s, want %s", took, got, want)
			}
			if err := stream.MeterSend(streaming, get); err != ErrPermissionLost {
				t.Errorf("sending on the user's stream: got %v, want %v", err, ErrPermissionLost)
			}
		}
	})
}

// A stream outlives its token and changes that add permissions. It does not miss a change between its admission and
// Last.
func TestStreamFollowsChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		realm := realmWith(&clusterpb.User{Name: "app", Password: &clusterpb.Password{TokenKey: randomKey()}})
		g, c := guardWith(realm), callOf("", nil)
		c.Caller, c.Token = caller.Caller{}, newToken(g.rules.Load().user(base.KeyspaceDefault, "app"), time.Now())
		stream, err := g.Admit(t.Context(), c)
		must(t, err)
		late, err := g.Admit(t.Context(), c)
		must(t, err)
		ctx := stream.MarkLongLived(t.Context())
		time.Sleep(TokenLifetime)
		if err := try(g, c); err != rpctypes.ErrGRPCInvalidAuthToken {
			t.Errorf("a new call with the expired token: got %v", err)
		}
		more := Realm{proto.CloneOf(realm)}
		must(t, more.GrantKeys("a", &clusterpb.Grant{Key: []byte("z"), Read: true}))
		g.enforce([]*clusterpb.Realm{more.Realm})
		must(t, stream.Check(ctx, &pb.RangeRequest{Key: []byte("z")}))
		g.enforce([]*clusterpb.Realm{realm})
		if context.Cause(ctx) != ErrPermissionLost {
			t.Error("the stream has outlived a permission that it got while it was open")
		}
		g.enforce(nil)
		if context.Cause(late.MarkLongLived(t.Context())) != ErrPermissionLost {
			t.Error("a stream has missed the removal of its user")
		}
	})
}

func TestRefusalMentionsUnreadUsers(t *testing.T) {
	g, c := guardWith(), callOf("prometheus", nil)
	c.Method = &Method{Name: "/metrics", Needs: Viewer}
	for _, want := range []string{"has not read the cluster's users yet", "cairn user grant"} {
		if err := try(g, c); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want a refusal with %q", err, want)
		}
		g.rulesLoaded.Store(true)
	}
}

func TestUnknownRequestIsRefused(t *testing.T) {
	if err := try(guardWith(realmWith(&clusterpb.User{Name: "app"})),
		callOf("app", &pb.HashRequest{})); err != rpctypes.ErrGRPCPermissionDenied {
		t.Errorf("got %v, want a refusal", err)
	}
}

// A lease gets a key of another user after it was checked.
func TestLeaseIsCheckedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, all := guardWith(realmWith(&clusterpb.User{Name: "app"})), leases{1: nil}
		permitted := func(req any) bool {
			c := callOf("app", req)
			c.Keyspaces = all
			return try(g, c) == nil
		}
		renew := func(id int64) bool { return permitted(&pb.LeaseKeepAliveRequest{ID: id}) }
		if !renew(1) || !renew(2) {
			t.Fatal("an empty or missing lease is refused")
		}
		all[1], all[2] = [][]byte{[]byte("hidden")}, [][]byte{[]byte("hidden")}
		if remembered, missing, revoke := renew(1), renew(2), permitted(&pb.LeaseRevokeRequest{ID: 1}); !remembered ||
			missing || revoke {
			t.Errorf("renewing the checked lease: %t, the one that was missing: %t, revoking: %t; want only the first",
				remembered, missing, revoke)
		}
		time.Sleep(leaseCheckTTL)
		if renew(1) {
			t.Errorf("the lease is renewed after %s", leaseCheckTTL)
		}
	})
}

func TestLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		realm := realmWith(&clusterpb.User{Name: "free"}, &clusterpb.User{
			Name:   "slow",
			Limits: &clusterpb.Limits{RequestsPerSecond: proto.Uint64(10), Streams: proto.Uint64(1)},
		})
		realm.Limits = &clusterpb.Limits{RequestsPerSecond: proto.Uint64(100), BytesPerSecond: proto.Uint64(1000)}
		g := guardWith(realm, &clusterpb.Realm{Users: []*clusterpb.User{{Name: "boss", Roles: []string{"admin"}}}})
		admitted := func(user string) (n int) {
			for range 1000 {
				if err := try(g, callOf(user, get)); err == nil {
					n++
				} else if !isThrottled(err) {
					t.Fatal(err)
				}
			}
			return n
		}
		for range 2 {
			if slow, free, boss := admitted("slow"), admitted("free"), admitted("boss"); slow != 10 ||
				free != 90 || boss != 1000 {
				t.Errorf("admitted %d, %d and %d; want the user's 10, the keyspace's other 90, and all of the admin",
					slow, free, boss)
			}
			time.Sleep(time.Second)
		}

		stream, err := g.Admit(t.Context(), callOf("slow", nil))
		must(t, err)
		if err := try(g, callOf("slow", get)); !isThrottled(err) {
			t.Errorf("a second call at a time: got %v, want a limit", err)
		}
		ctx, start := stream.MarkLongLived(t.Context()), time.Now()
		for range 11 {
			must(t, stream.MeterSend(ctx, &pb.PutRequest{Value: make([]byte, 997)}))
		}
		if took := time.Since(start).Round(time.Second); took != 9*time.Second {
			t.Errorf("sending 11 KB took %s, want 9s: a burst, and the last message on credit", took)
		}
		stream.End(nil)
		time.Sleep(2 * time.Second)
		must(t, try(g, callOf("slow", get)))
	})
}

// slowMessage cannot be measured until its channel is closed, so that concurrent requests overlap.
type slowMessage <-chan struct{}

func (m slowMessage) Len() int {
	<-m
	return 1
}

func TestConcurrentRequestsDoNotExceedRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := guardWith(realmWith(&clusterpb.User{
			Name:   "slow",
			Limits: &clusterpb.Limits{RequestsPerSecond: proto.Uint64(10), BytesPerSecond: proto.Uint64(1000)},
		}))
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		var admitted atomic.Int64
		var all sync.WaitGroup
		for range 100 {
			stream, err := g.Admit(ctx, callOf("slow", nil))
			must(t, err)
			all.Go(func() {
				defer stream.End(nil)
				if stream.meterRequest(ctx, slowMessage(ctx.Done())) == nil {
					admitted.Add(1)
				}
			})
		}
		all.Wait()
		if n := admitted.Load(); n != 11 {
			t.Errorf("admitted %d requests, want a burst of 10, and one more on credit", n)
		}
	})
}

func TestFloodOfRefusalsIsCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := guardWith()
		var events []string
		g.RecordEvents(func(e *clusterpb.Event) { events = append(events, e.Message) })
		for range 100 {
			_ = try(g, callOf("app", get))
		}
		time.Sleep(repeatInterval)
		_ = try(g, callOf("app", get))
		if len(events) != 2 || !strings.HasSuffix(events[1], "permission denied (earlier refusals not recorded: 99)") {
			t.Errorf("got the events %q, want one for each minute", events)
		}
		for i := range 3 * auditBurst {
			_ = try(g, callOf(fmt.Sprint(i), get))
		}
		if len(events) > 2+auditBurst {
			t.Errorf("got %d events for different callers, want at most %d", len(events)-2, auditBurst)
		}
	})
}

// A refusal is recorded with its caller and its key, whatever was refused before.
func TestRefusalsCannotBeHidden(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := guardWith(realmWith(&clusterpb.User{Name: "app", Password: &clusterpb.Password{TokenKey: randomKey()}}))
		var last string
		g.RecordEvents(func(e *clusterpb.Event) { last = e.Caller + ": " + e.Message })
		want := func(record string) {
			t.Helper()
			if last != record {
				t.Errorf("got the record %q, want %q", last, record)
			}
		}
		for i := range 2 * auditBurst {
			_, _ = g.CheckBeforeRead(&Call{Method: &Method{Name: fmt.Sprintf("GET /%d/{name}", i), Needs: Viewer}})
		}
		want(fmt.Sprintf("anonymous: GET /%d/{name}: this call needs a client certificate", callerBurst-1))
		for _, key := range []string{"x", "y"} {
			_ = try(g, callOf("app", &pb.RangeRequest{Key: []byte(key)}))
			want(fmt.Sprintf("user app: Call key=%q: permission denied", key))
		}
		_ = try(g, callOf("app", &pb.TxnRequest{
			Compare: []*pb.Compare{{Key: []byte("a")}, {Key: []byte("x"), RangeEnd: []byte("z")}},
		}))
		want(`user app: Call key="x" range_end="z": permission denied`)
		stream, err := g.Admit(t.Context(), callOf("app", nil))
		must(t, err)
		_ = stream.Check(t.Context(), &pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("x")}},
		})
		want(`user app: Call create_request={key="x"}: permission denied`)
		token := newToken(g.rules.Load().user(base.KeyspaceDefault, "app"), time.Now())
		_ = g.Screen(&Call{Method: &Method{Name: "/test.Maintenance/Snapshot", Needs: Admin, Etcd: true}, Token: token})
		want("user app (password): Snapshot: permission denied (needs a certificate with the role admin)")
	})
}

// Any user who knows its id could attach a key to a lease without keys, and so take it from its owner.
func TestLeasesWithoutKeysAreHidden(t *testing.T) {
	realm := realmWith(&clusterpb.User{Name: "app"})
	realm.Users = append(realm.Users, &clusterpb.User{Name: "idle"})
	g, c := guardWith(realm), callOf("app", &pb.LeaseLeasesRequest{})
	c.Keyspaces = leases{1: nil, 2: {[]byte("a")}}
	p, err := g.Admit(t.Context(), c)
	must(t, err)
	list := &pb.LeaseLeasesResponse{Leases: []*pb.LeaseStatus{{ID: 1}, {ID: 2}}}
	must(t, p.CheckResponse(t.Context(), list))
	if len(list.Leases) != 1 || list.Leases[0].ID != 2 {
		t.Errorf("got the leases %v, want only 2", list.Leases)
	}
	for _, req := range []any{&pb.LeaseGrantRequest{}, &pb.LeaseRevokeRequest{ID: 1}} {
		if err := try(g, callOf("idle", req)); err != rpctypes.ErrGRPCPermissionDenied {
			t.Errorf("%T of a user without a role: got %v, want a refusal", req, err)
		}
	}
}

func TestTokenFromTheFutureIsRefused(t *testing.T) {
	r, now := guardWith(realmWith(&clusterpb.User{
		Name:     "app",
		Password: &clusterpb.Password{TokenKey: randomKey()},
	})).rules.Load(), time.Now()
	g := NewGuard(slog.New(slog.DiscardHandler), now.UnixMicro)
	for ahead, ok := range map[time.Duration]bool{tokenSkew: true, tokenSkew + time.Second: false} {
		if _, err := g.useToken(r, newToken(r.user(base.KeyspaceDefault, "app"), now.Add(ahead))); (err == nil) != ok {
			t.Errorf("token issued %s from now: got %v, want success: %v", ahead, err, ok)
		}
	}
}

func TestPublicCallsAreCounted(t *testing.T) {
	g := guardWith(realmWith(&clusterpb.User{Name: "app", Password: &clusterpb.Password{TokenKey: randomKey()}}),
		&clusterpb.Realm{Users: []*clusterpb.User{{Name: "boss", Roles: []string{"admin"}}}})
	expired := newToken(g.rules.Load().user(base.KeyspaceDefault, "app"), time.Now().Add(-time.Hour))
	health, login := &Method{Needs: Public}, &Method{Needs: Public, Etcd: true}
	for i, c := range []struct {
		Call
		want int
	}{
		{Call{Method: health, Caller: caller.Caller{Kind: caller.User, Name: "unknown"}}, maxPublicCalls},
		{Call{Method: health, Token: expired}, maxPublicCalls},
		{Call{Method: login}, maxPublicCalls},
		{Call{Method: login, Token: expired}, maxKnownLogins},
		{Call{Method: health, Caller: caller.Caller{Kind: caller.User, Name: "boss"}}, maxKnownLogins + 1},
	} {
		c.Caller.Address = fmt.Sprintf("192.0.2.%d:1", i)
		got := 0
		for range maxKnownLogins + 1 {
			if _, err := g.CheckBeforeRead(&c.Call); err == nil {
				got++
			}
		}
		if got != c.want {
			t.Errorf("case %d: got %d open calls, want %d", i, got, c.want)
		}
	}
}

func TestClientsWithoutTLSHaveDefaultLimits(t *testing.T) {
	g, c := guardWith(), callOf("", nil)
	c.Caller.Kind = caller.Insecure
	var stream *Pass
	for range DefaultStreams {
		var err error
		stream, err = g.Admit(t.Context(), c)
		must(t, err)
	}
	if err := try(g, c); !isThrottled(err) {
		t.Errorf("stream above the limit: got %v, want it throttled", err)
	}
	if _, err := stream.AddWatch(DefaultWatches * watchKeyBytes); !isThrottled(err) {
		t.Errorf("watch above the limit: got %v, want it throttled", err)
	}
	c.Method = &Method{Needs: Node}
	if err := try(g, c); err != nil {
		t.Errorf("call of another node: got %v, want no error", err)
	}
}

func TestRefusalReasonOmitsOnlyTheRemedy(t *testing.T) {
	for want, err := range map[string]error{
		"user a: b lacks a role": &deniedError{reason: "user a: b lacks a role", remedy: "grant it"},
		"limit of streams":       &base.Throttled{What: "limit of streams", RetryAfter: time.Second},
	} {
		if got := refusalReason(err); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
