package authz

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/sysrecords"
)

// TestChangeReachesAllNodes runs stores that do not poll, so that only the change itself can inform them.
func TestChangeReachesAllNodes(t *testing.T) {
	var down atomic.Uint64
	stores := make(map[base.NodeID]*Store)
	c := routertest.New(t, 3, func(n *routertest.Node) {
		stores[n.ID] = NewStore(StoreConfig{
			Guard:     guardWith(),
			Sys:       n.Router,
			Conn:      n.Conn,
			Down:      func(id base.NodeID) bool { return uint64(id) == down.Load() },
			RolesFile: filepath.Join(t.TempDir(), "roles"),
			Logger:    slog.New(slog.DiscardHandler),
		})
		clusterpb.RegisterEnforcementServer(&n.Services, stores[n.ID])
	})
	put := func(key, value []byte) {
		_, err := c.Nodes[1].Put(c.Context(), base.KeyspaceSys, string(key), string(value))
		must(t, err)
	}
	for id := range stores {
		put(sysrecords.NodeKey(uint64(id)), routertest.Encode(&metapb.NodeRecord{
			NodeId: uint64(id),
			State:  metapb.NodeState_NODE_STATE_ACTIVE,
		}))
	}
	add := func(ctx context.Context, name string) error {
		return stores[2].Change(ctx, base.KeyspaceDefault, func(r Realm) error { _ = r.AddUser(name, nil); return nil })
	}
	knows := func(id base.NodeID, name string) bool {
		return stores[id].cfg.Guard.rules.Load().user(base.KeyspaceDefault, name) != nil
	}

	must(t, add(c.Context(), "first"))
	if !knows(1, "first") || !knows(2, "first") || !knows(3, "first") {
		t.Error("a change has returned before all nodes enforce it")
	}

	waiting, giveUp := context.WithTimeout(c.Context(), time.Minute)
	defer giveUp()
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.Method == "Enforce" && m.To == 3 {
			giveUp()
			return routertest.Lose
		}
		return routertest.Deliver
	})
	if err := add(waiting, "second"); !errors.As(err, new(*base.Ambiguous)) {
		t.Errorf("with a live node that does not answer: got %v, want an unknown outcome", err)
	}
	down.Store(3)
	must(t, add(c.Context(), "second"))
	if !knows(1, "second") || knows(3, "second") {
		t.Errorf("nodes 1 and 3 know the user: %t and %t, want only the first", knows(1, "second"), knows(3, "second"))
	}
	must(t, stores[3].refresh(c.Context()))
	if !knows(3, "second") {
		t.Error("a node has not caught up with a change that it missed")
	}

	// A joining node may have read the users already, although no connection to it exists yet.
	down.Store(0)
	put(sysrecords.NodeKey(3), routertest.Encode(&metapb.NodeRecord{
		NodeId: 3,
		State:  metapb.NodeState_NODE_STATE_JOINING,
	}))
	var losses atomic.Int64
	losses.Store(1)
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.Method == "Enforce" && m.To == 3 && losses.Add(-1) >= 0 {
			return routertest.Break
		}
		return routertest.Deliver
	})
	must(t, add(c.Context(), "third"))
	if !knows(3, "third") {
		t.Error("a change has returned before a joining node enforces it")
	}
	losses.Store(math.MaxInt64) // it may also never start
	must(t, add(c.Context(), "fourth"))
}

// A realm far below maxRealmBytes could otherwise expand to gigabytes of rules on every node.
func TestGrantsOfAllUsersAreLimited(t *testing.T) {
	var s *Store
	c := routertest.New(t, 1, func(n *routertest.Node) {
		s = NewStore(StoreConfig{
			Guard:     guardWith(),
			Sys:       n.Router,
			Conn:      n.Conn,
			Logger:    slog.New(slog.DiscardHandler),
			RolesFile: filepath.Join(t.TempDir(), "roles"),
		})
	})
	const grants = 500
	full := Realm{&clusterpb.Realm{}}
	must(t, full.AddRole("wide"))
	for i := range grants {
		must(t, full.GrantKeys("wide", &clusterpb.Grant{Key: fmt.Append(nil, i), Read: true}))
	}
	addUser := func(r Realm, name string) error { return errors.Join(r.AddUser(name, nil), r.GrantRole(name, "wide")) }
	for i := range maxUserGrants/grants + 2 { // two too many, as an earlier version may have stored them
		must(t, addUser(full, fmt.Sprint(i)))
	}
	key := string(sysrecords.RealmKey(base.KeyspaceDefault))
	_, err := c.Nodes[1].Put(c.Context(), base.KeyspaceSys, key, string(routertest.Encode(full.Realm)))
	must(t, err)
	for _, step := range []struct {
		name string
		edit func(Realm) error
		want codes.Code
	}{
		{"delete a user above the limit", func(r Realm) error { return r.DeleteUser("0") }, codes.OK},
		{"add a user above the limit", func(r Realm) error { return addUser(r, "new") }, codes.FailedPrecondition},
		{"delete two users", func(r Realm) error { return errors.Join(r.DeleteUser("1"), r.DeleteUser("2")) },
			codes.OK},
		{"add a user up to the limit", func(r Realm) error { return addUser(r, "new") }, codes.OK},
		{"add a grant at the limit",
			func(r Realm) error { return r.GrantKeys("wide", &clusterpb.Grant{Key: []byte("k")}) },
			codes.FailedPrecondition},
	} {
		if err := s.Change(c.Context(), base.KeyspaceDefault, step.edit); status.Code(err) != step.want {
			t.Fatalf("%s: got %v, want %v", step.name, err, step.want)
		}
	}
}
