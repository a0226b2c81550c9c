package authz

import (
	"bytes"
	"sync"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// Cluster is a pseudo keyspace ID for the cluster as a whole. Its realm holds the cluster roles.
const Cluster base.KeyspaceID = 0

// RootName is the name of the role that may do everything in its keyspace. As in etcd, `auth enable` requires a user
// with the same name.
const RootName = "root"

// The permissions of the roles.
const (
	userPermissions     = Public | User | Keys
	rootPermissions     = userPermissions | Root
	viewerPermissions   = Public | User | Viewer
	operatorPermissions = viewerPermissions | Operator
	adminPermissions    = operatorPermissions | rootPermissions | Admin
	nodePermissions     = adminPermissions | Node | Joiner
)

var clusterRoles = map[string]Permissions{
	"viewer":   viewerPermissions,
	"operator": operatorPermissions,
	"admin":    adminPermissions,
}

// IsClusterRole reports whether role is viewer, operator or admin.
func IsClusterRole(role string) bool { return clusterRoles[role] != 0 }

// rules are all realms at one revision of `sys`, prepared for checks. They never change.
type rules struct {
	realms map[base.KeyspaceID]*realm

	// requests counts the running requests that these rules have admitted, plus 1 while the rules are current. drained
	// is closed when the count reaches 0.
	requests atomic.Int64
	drained  chan struct{}
	once     sync.Once

	leases checkedLeases
}

type realm struct {
	*clusterpb.Realm
	users map[string]*user
}

type user struct {
	*clusterpb.User
	keyspace    base.KeyspaceID
	permissions Permissions
	read, write spans
}

// access is what a caller may do in one keyspace.
type access struct {
	permissions Permissions
	read, write spans
	user        *user // nil: the caller is no user of the keyspace
}

func newRules(records []*clusterpb.Realm) *rules {
	r := &rules{realms: make(map[base.KeyspaceID]*realm), drained: make(chan struct{})}
	r.requests.Store(1)
	for _, record := range records {
		prepared := &realm{Realm: record, users: make(map[string]*user)}
		for _, u := range record.Users {
			prepared.users[u.Name] = newUser(record, u)
		}
		r.realms[base.KeyspaceID(record.KeyspaceId)] = prepared
	}
	return r
}

func newUser(realmRecord *clusterpb.Realm, record *clusterpb.User) *user {
	u := &user{User: record, keyspace: base.KeyspaceID(realmRecord.KeyspaceId), permissions: userPermissions}
	switch {
	case u.keyspace == Cluster:
		u.permissions = Public
		for _, role := range u.Roles {
			u.permissions |= clusterRoles[role]
		}
	case hasRole(record, RootName):
		u.permissions, u.read, u.write = rootPermissions, allKeys, allKeys
	default:
		for _, role := range u.Roles {
			for _, g := range findRole(realmRecord, role).GetGrants() {
				if g.Read {
					u.read = append(u.read, spanOf(g.Key, g.RangeEnd))
				}
				if g.Write {
					u.write = append(u.write, spanOf(g.Key, g.RangeEnd))
				}
			}
		}
		u.read, u.write = union(u.read), union(u.write)
	}
	return u
}

// release ends a request.
func (r *rules) release() {
	assert.Debug(r.requests.Load() > 0, "the rules are released twice")
	if r.requests.Add(-1) == 0 {
		r.once.Do(func() { close(r.drained) })
	}
}

// realmRecord returns the record of a keyspace, or nil.
func (r *rules) realmRecord(ks base.KeyspaceID) *clusterpb.Realm {
	if found := r.realms[ks]; found != nil {
		return found.Realm
	}
	return nil
}

// user returns a user of a keyspace, or nil.
func (r *rules) user(ks base.KeyspaceID, name string) *user {
	if found := r.realms[ks]; found != nil {
		return found.users[name]
	}
	return nil
}

// Enabled reports whether the roles of a realm, which may be nil, apply to a caller. Until `auth enable` or `auth
// disable`, they apply only to callers on secure connections.
func Enabled(r *clusterpb.Realm, c caller.Caller) bool {
	if r == nil || r.Enabled == nil {
		return c.Kind != caller.Insecure
	}
	return *r.Enabled
}

// accessOf returns what a caller may do in a keyspace, or in the Cluster. login is the user whose token the call has,
// or nil. A token replaces the certificate, as in etcd. A token never grants the role of a cluster user with the same
// name, because the root of a keyspace can create a user with any name.
func (r *rules) accessOf(c caller.Caller, login *user, ks base.KeyspaceID) (access, error) {
	enabled := Enabled(r.realmRecord(ks), c)
	switch {
	case c.Kind == caller.Node, c.Kind == caller.Insecure && !enabled:
		return allKeysAccess(nodePermissions, nil), nil
	case c.Kind == caller.LocalAdmin:
		return allKeysAccess(adminPermissions, nil), nil
	case c.Kind == caller.Joiner:
		return access{permissions: Public | Joiner}, nil
	case login != nil:
		u := r.user(ks, login.Name)
		switch {
		case u == nil || login.keyspace != ks || !bytes.Equal(u.Password.GetTokenKey(), login.Password.TokenKey):
			return access{}, rpctypes.ErrGRPCInvalidAuthToken
		case c.Kind == caller.Insecure && u.permissions == rootPermissions:
			return allKeysAccess(adminPermissions, u), nil // as in etcd; Cairn's own API is open to this caller anyway
		case !enabled:
			return allKeysAccess(rootPermissions, u), nil
		}
		return access{u.permissions, u.read, u.write, u}, nil
	case c.Kind == caller.User:
		return r.accessByName(c.Name, ks, enabled), nil
	}
	return access{}, rpctypes.ErrGRPCUserEmpty
}

// accessByName returns what the user named in a client certificate may do.
func (r *rules) accessByName(name string, ks base.KeyspaceID, enabled bool) access {
	a := access{permissions: Public, user: r.user(ks, name)}
	if u := a.user; u != nil {
		a.permissions, a.read, a.write = u.permissions, u.read, u.write
	}
	if u := r.user(Cluster, name); u != nil {
		a.permissions |= u.permissions
	}
	switch {
	case a.permissions&Admin != 0, !enabled:
		return allKeysAccess(a.permissions|rootPermissions, a.user)
	case ks < base.KeyspaceDefault && a.permissions&Viewer != 0:
		a.permissions, a.read = a.permissions|Keys, allKeys // Cairn's own keyspaces
	}
	return a
}

func allKeysAccess(p Permissions, u *user) access { return access{p, allKeys, allKeys, u} }

// includes reports whether a permits everything that b does.
func (a *access) includes(b *access) bool {
	return b.permissions&^a.permissions == 0 && a.read.containsAll(b.read) && a.write.containsAll(b.write)
}
