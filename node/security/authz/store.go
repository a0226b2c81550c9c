package authz

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
)

// StoreConfig configures a Store. All fields are required.
type StoreConfig struct {
	Node  base.NodeID
	Guard *Guard
	Sys   sysrecords.KV
	// Conn returns a connection to a node, which may be this one.
	Conn func(base.NodeID) grpc.ClientConnInterface
	// Down reports whether the cluster suspects that a node has failed.
	Down func(base.NodeID) bool
	// IsProvisional reports whether the node serves although `sys` has not recorded its start.
	IsProvisional func() bool
	// RolesFile caches the cluster roles, in case `sys` has no quorum when the node starts. A second file beside it
	// caches the realms of the keyspaces. Neither holds a secret.
	RolesFile string
	Logger    *slog.Logger
}

// Store reads and changes the realms in `sys`, and keeps the rules of this node's guard up to date. It is safe for
// concurrent use.
type Store struct {
	clusterpb.UnimplementedEnforcementServer
	cfg       StoreConfig
	firstRead singleflight.Group // shares the first read of `sys` among the callers of Await

	hasSavedRealms bool // the guard has started with the realms that the node knew before its restart

	mu       sync.Mutex
	revision int64  // the revision of the realms that the guard enforces; -1 before the first read
	saved    []byte // the content of RolesFile

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// NewStore returns a store, and gives the saved rules to the guard.
func NewStore(cfg StoreConfig) *Store {
	s := &Store{cfg: cfg, revision: -1}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	realms, err := loadRealms(s.realmsFile())
	s.hasSavedRealms = err == nil
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		cfg.Logger.Warn("cannot read the saved users: they apply once sys is readable",
			"file", s.realmsFile(), "error", err)
	}
	roles := &clusterpb.Realm{}
	raw, err := os.ReadFile(cfg.RolesFile)
	if err == nil {
		err = proto.Unmarshal(raw, roles)
	}
	switch {
	case err == nil:
		s.saved = raw
		realms = append(realms, roles)
	case !errors.Is(err, fs.ErrNotExist):
		cfg.Logger.Warn("cannot read the saved cluster roles: they apply once sys is readable",
			"file", cfg.RolesFile, "error", err)
	}
	cfg.Guard.enforce(realms)
	return s
}

// Start reads the realms now and every refreshInterval, in case this node has missed the notification of a change. It
// also shares the extensions of tokens.
func (s *Store) Start() {
	s.repeat(refreshInterval, s.refresh, "cannot read the users")
	s.repeat(shareInterval, s.shareExtensions, "cannot share the login tokens in use")
}

func (s *Store) repeat(interval time.Duration, step func(context.Context) error, failureMessage string) {
	s.wg.Go(func() {
		for {
			ctx, cancel := context.WithTimeout(s.ctx, base.RequestTimeout)
			if err := step(ctx); err != nil && s.ctx.Err() == nil {
				s.cfg.Logger.Debug(failureMessage, "error", err)
			}
			cancel()
			if pause(s.ctx, periodic.Delay(s.cfg.Node, interval)) != nil {
				return
			}
		}
	})
}

// Stop stops reading.
func (s *Store) Stop() {
	s.cancel()
	s.wg.Wait()
	_, _, _ = s.firstRead.Do("", func() (any, error) { return nil, nil }) // waits for a read that Await has started
}

// Await returns when the guard can decide on a call. A node that has just started must first read `sys`, because the
// users may have changed while it was down. If the node serves without `sys`, it goes by its saved rules, like a node
// that has kept running. Those have no passwords, so it cannot decide on logins and tokens.
func (s *Store) Await(ctx context.Context, c *Call) error {
	kind := c.Caller.Kind
	if s.cfg.Guard.rulesLoaded.Load() || kind == caller.Node || kind == caller.LocalAdmin ||
		!c.Method.Etcd && kind != caller.User {
		return nil
	}
	if c.Method.Etcd && s.cfg.IsProvisional() {
		if !s.hasSavedRealms || c.Token != "" || c.Method.Needs == Public {
			return errRulesNotLoaded
		}
		return nil
	}
	if !c.Method.Etcd {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, rolesWait)
		defer cancel()
	}
	var err error
	select {
	case read := <-s.firstRead.DoChan("", func() (any, error) { return nil, s.refresh(s.ctx) }):
		err = read.Err
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil && c.Method.Etcd {
		return errRulesNotLoaded
	}
	return nil
}

// Enforce implements clusterpb.EnforcementServer.
func (s *Store) Enforce(ctx context.Context, req *clusterpb.EnforceRequest) (*clusterpb.EnforceResponse, error) {
	if s.enforces(req.Revision) {
		return &clusterpb.EnforceResponse{}, nil
	}
	return &clusterpb.EnforceResponse{}, s.refresh(ctx)
}

func (s *Store) enforces(revision int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.revision >= revision
}

// refresh makes the guard enforce all changes that were committed before the call.
func (s *Store) refresh(ctx context.Context) error {
	last, err := sysrecords.Get(ctx, s.cfg.Sys, sysrecords.RealmsChangedKey())
	if err != nil {
		return err
	}
	if last.ModRevision == 0 { // the cluster has never had a realm
		s.install(0 /* revision */, nil /* realms */)
	} else if !s.enforces(last.ModRevision) {
		realms, revision, err := sysrecords.Realms(ctx, s.cfg.Sys)
		if err != nil {
			return err
		}
		s.install(revision, realms)
	}
	if !s.cfg.Guard.rulesLoaded.Load() {
		if _, err := s.readExtensions(ctx); err != nil {
			return err
		}
	}
	s.cfg.Guard.rulesLoaded.Store(true)
	return nil
}

func (s *Store) install(revision int64, realms []*clusterpb.Realm) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if revision <= s.revision {
		return
	}
	s.cfg.Guard.enforce(realms)
	s.revision = revision
	// A change returns only after this save, so a restart cannot bring back permissions that it has revoked.
	if err := s.saveRealms(); err != nil {
		err = errors.Join(err, os.RemoveAll(s.realmsFile())) // the next start must not go by outdated realms
		s.cfg.Logger.Warn("cannot save the users", "file", s.realmsFile(), "error", err)
	}
	raw, err := proto.Marshal(s.cfg.Guard.rules.Load().realmRecord(Cluster))
	if err == nil && !bytes.Equal(raw, s.saved) {
		if err = platform.WriteFile(s.cfg.RolesFile, raw, 0o600); err == nil {
			s.saved = raw
		}
	}
	if err != nil {
		s.cfg.Logger.Warn("cannot save the cluster roles", "file", s.cfg.RolesFile, "error", err)
	}
}

// Realm reads the realm of a keyspace linearizably. It is empty if it was never changed.
func (s *Store) Realm(ctx context.Context, ks base.KeyspaceID) (Realm, error) {
	r, _, err := s.read(ctx, ks)
	return r, err
}

// Realms reads all realms linearizably, sorted by keyspace.
func (s *Store) Realms(ctx context.Context) ([]*clusterpb.Realm, error) {
	realms, _, err := sysrecords.Realms(ctx, s.cfg.Sys)
	return realms, err
}

func (s *Store) read(ctx context.Context, ks base.KeyspaceID) (r Realm, revision int64, err error) {
	kv, err := sysrecords.Get(ctx, s.cfg.Sys, sysrecords.RealmKey(ks))
	if err != nil {
		return r, 0, err
	}
	r.Realm = &clusterpb.Realm{}
	err = sysrecords.Decode(kv, r.Realm)
	r.KeyspaceId = uint64(ks)
	return r, kv.ModRevision, err
}

// Change edits the realm of a keyspace atomically; edit may run several times. It returns when all live nodes enforce
// the result. It waits for them even if edit changes nothing, so that a retry completes an earlier call whose outcome
// was ambiguous.
func (s *Store) Change(ctx context.Context, ks base.KeyspaceID, edit func(Realm) error) error {
	for done := false; !done; {
		r, revision, err := s.read(ctx, ks)
		if err != nil {
			return err
		}
		before := proto.CloneOf(r.Realm)
		if err := edit(r); err != nil {
			return err
		}
		if proto.Equal(before, r.Realm) {
			break
		}
		if err := checkGrowth(before, r.Realm); err != nil {
			return err
		}
		assert.Debug(r.KeyspaceId == uint64(ks) && r.Changes == before.Changes,
			"an edit has changed the identity of a realm")
		r.Changes++
		var t sysrecords.Txn
		t.IfModRevision(sysrecords.RealmKey(ks), revision)
		t.PutMessage(sysrecords.RealmKey(ks), r.Realm)
		t.Put(sysrecords.RealmsChangedKey(), nil)
		if done, err = t.Commit(ctx, s.cfg.Sys); err != nil {
			return err
		}
	}
	last, err := sysrecords.Get(ctx, s.cfg.Sys, sysrecords.RealmsChangedKey())
	if err == nil && last.ModRevision > 0 {
		err = s.enforceOnAll(ctx, last.ModRevision)
	}
	if err != nil {
		return &base.Ambiguous{Cause: err}
	}
	return nil
}

// checkGrowth refuses a change that makes a realm grow beyond a limit. A realm that is beyond it already may shrink.
func checkGrowth(before, after *clusterpb.Realm) error {
	if size := proto.Size(after); size > maxRealmBytes && size > proto.Size(before) {
		return status.Errorf(codes.FailedPrecondition,
			"etcdserver: the users and roles of a keyspace may take at most %d bytes", maxRealmBytes)
	}
	if n := userGrants(after); n > maxUserGrants && n > userGrants(before) {
		return status.Errorf(codes.FailedPrecondition,
			"etcdserver: the users of a keyspace may have at most %d permissions together: "+
				"grant prefixes instead of single keys",
			maxUserGrants)
	}
	return nil
}

// userGrants counts each grant once for every user that has its role.
func userGrants(r *clusterpb.Realm) (n int) {
	for _, u := range r.Users {
		for _, role := range u.Roles {
			n += len(findRole(r, role).GetGrants())
		}
	}
	return n
}

// RevokeAllTokens replaces the keys that sign the tokens of all users. Their clients log in again.
func (s *Store) RevokeAllTokens(ctx context.Context) error {
	realms, err := s.Realms(ctx)
	errs := []error{err}
	for _, r := range realms {
		if !slices.ContainsFunc(r.Users, func(u *clusterpb.User) bool { return u.Password != nil }) {
			continue
		}
		errs = append(errs, s.Change(ctx, base.KeyspaceID(r.KeyspaceId), func(r Realm) error {
			for _, u := range r.Users {
				if u.Password != nil {
					u.Password.TokenKey = randomKey()
				}
			}
			return nil
		}))
	}
	return errors.Join(errs...)
}

// DeleteDroppedRealms deletes the realms of keyspaces that were dropped. Their ids are never used again.
func (s *Store) DeleteDroppedRealms(ctx context.Context) error {
	realms, err := s.Realms(ctx)
	if err != nil {
		return err
	}
	for _, r := range realms {
		ks := base.KeyspaceID(r.KeyspaceId)
		dropped, err := sysrecords.KeyspaceDropped(ctx, s.cfg.Sys, ks)
		if dropped {
			var t sysrecords.Txn
			t.Delete(sysrecords.RealmKey(ks))
			_, err = t.Commit(ctx, s.cfg.Sys)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// enforceOnAll returns when all nodes that are not down enforce a revision. A node that joins later reads the realms
// before it serves.
func (s *Store) enforceOnAll(ctx context.Context, revision int64) error {
	nodes, err := sysrecords.Nodes(ctx, s.cfg.Sys)
	if err != nil {
		return err
	}
	var g errgroup.Group
	for _, n := range slices.DeleteFunc(nodes, func(n *metapb.NodeRecord) bool { return liveness.IsFinal(n.State) }) {
		g.Go(func() error { return s.enforceOn(ctx, n, revision) })
	}
	return g.Wait()
}

// enforceOn returns when a node enforces a revision, or is down. A joining node may never start, but it may also have
// read the realms before any connection to it exists. So it is tried until it would have read them again by itself.
func (s *Store) enforceOn(ctx context.Context, n *metapb.NodeRecord, revision int64) error {
	id, began := base.NodeID(n.NodeId), time.Now()
	for !s.cfg.Down(id) {
		attempt, cancel := context.WithTimeout(ctx, enforceTimeout)
		_, err := clusterpb.NewEnforcementClient(s.cfg.Conn(id)).Enforce(attempt,
			&clusterpb.EnforceRequest{Revision: revision})
		cancel()
		switch {
		case err == nil, n.State == metapb.NodeState_NODE_STATE_JOINING && time.Since(began) > refreshInterval:
			return nil
		case pause(ctx, enforcePause) != nil:
			return fmt.Errorf("%s does not answer: %w", id, err)
		}
	}
	return nil
}
