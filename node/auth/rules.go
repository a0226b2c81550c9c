package auth

import (
	"bytes"
	"sync"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/accesspb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// Cluster stands for the cluster where a keyspace is expected. Its realm holds the cluster roles.
const Cluster base.KeyspaceID = 0

// RootName is the name of the role that may do everything in its keyspace, and of the user that etcd requires to have
// it.
const RootName = "root"

// The permissions of the roles.
const (
	ofUser     = Public | User | Keys
	ofRoot     = ofUser | Root
	ofViewer   = Public | User | Viewer
	ofOperator = ofViewer | Operator
	ofAdmin    = ofOperator | ofRoot | Admin
	ofNode     = ofAdmin | Node | Joiner
)

var clusterRoles = map[string]Permissions{"viewer": ofViewer, "operator": ofOperator, "admin": ofAdmin}

// IsClusterRole reports whether role is viewer, operator or admin.
func IsClusterRole(role string) bool { return clusterRoles[role] != 0 }

// rules are all realms at one revision of `sys`, prepared for checks. They never change.
type rules struct {
	realms map[base.KeyspaceID]*realm

	// The requests that were admitted by these rules and have not ended. They start at 1, which the guard holds while
	// the rules are current.
	requests atomic.Int64
	drained  chan struct{}
	once     sync.Once

	leases checkedLeases
}

type realm struct {
	*accesspb.Realm
	users map[string]*user
}

type user struct {
	*accesspb.User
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

func newRules(records []*accesspb.Realm) *rules {
	r := &rules{realms: make(map[base.KeyspaceID]*realm), drained: make(chan struct{})}
	r.requests.Store(1)
	for _, record := range records {
		in := &realm{Realm: record, users: make(map[string]*user)}
		for _, u := range record.Users {
			in.users[u.Name] = newUser(record, u)
		}
		r.realms[base.KeyspaceID(record.KeyspaceId)] = in
	}
	return r
}

func newUser(in *accesspb.Realm, record *accesspb.User) *user {
	u := &user{User: record, keyspace: base.KeyspaceID(in.KeyspaceId), permissions: ofUser}
	switch {
	case u.keyspace == Cluster:
		u.permissions = Public
		for _, role := range u.Roles {
			u.permissions |= clusterRoles[role]
		}
	case hasRole(record, RootName):
		u.permissions, u.read, u.write = ofRoot, allKeys, allKeys
	default:
		for _, role := range u.Roles {
			for _, g := range findRole(in, role).GetGrants() {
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
	if r.requests.Add(-1) == 0 {
		r.once.Do(func() { close(r.drained) })
	}
}

// record returns the record of a keyspace, or nil.
func (r *rules) record(ks base.KeyspaceID) *accesspb.Realm {
	if in := r.realms[ks]; in != nil {
		return in.Realm
	}
	return nil
}

// user returns a user of a keyspace, or nil.
func (r *rules) user(ks base.KeyspaceID, name string) *user {
	if in := r.realms[ks]; in != nil {
		return in.users[name]
	}
	return nil
}

// Enabled reports whether the roles of a realm, which may be nil, apply to a caller. Until `auth enable` or `auth
// disable`, they apply to all but those on plain connections.
func Enabled(r *accesspb.Realm, c caller.Caller) bool {
	if r == nil || r.Enabled == nil {
		return c.Kind != caller.Insecure
	}
	return *r.Enabled
}

// accessOf returns what a caller may do in a keyspace, or in the Cluster. login is the user whose token the call has,
// or nil. A token replaces the certificate, as in etcd, and so never has a cluster role: the root of a keyspace can
// give a password to any name.
func (r *rules) accessOf(c caller.Caller, login *user, ks base.KeyspaceID) (access, error) {
	enabled := Enabled(r.record(ks), c)
	switch {
	case c.Kind == caller.Node, c.Kind == caller.Insecure && !enabled:
		return everything(ofNode, nil), nil
	case c.Kind == caller.LocalAdmin:
		return everything(ofAdmin, nil), nil
	case c.Kind == caller.Joiner:
		return access{permissions: Public | Joiner}, nil
	case login != nil:
		u := r.user(ks, login.Name)
		switch {
		case u == nil || login.keyspace != ks || !bytes.Equal(u.Password.GetTokenKey(), login.Password.TokenKey):
			return access{}, rpctypes.ErrGRPCInvalidAuthToken
		case c.Kind == caller.Insecure && u.permissions == ofRoot:
			return everything(ofAdmin, u), nil // as in etcd; Cairn's own API is open to this caller anyway
		case !enabled:
			return everything(ofRoot, u), nil
		}
		return access{u.permissions, u.read, u.write, u}, nil
	case c.Kind == caller.User:
		return r.accessByName(c.Name, ks, enabled), nil
	}
	return access{}, rpctypes.ErrGRPCUserEmpty
}

// accessByName returns what the name of a certificate may do.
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
		return everything(a.permissions|ofRoot, a.user)
	case ks < base.KeyspaceDefault && a.permissions&Viewer != 0:
		a.permissions, a.read = a.permissions|Keys, allKeys // Cairn's own keyspaces
	}
	return a
}

func everything(p Permissions, u *user) access { return access{p, allKeys, allKeys, u} }

// includes reports whether a permits everything that b does.
func (a *access) includes(b *access) bool {
	return b.permissions&^a.permissions == 0 && a.read.containsAll(b.read) && a.write.containsAll(b.write)
}
