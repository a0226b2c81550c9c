package authz

import (
	"bytes"
	"cmp"
	"slices"
	"strings"
	"unicode"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
)

// Realm is the record of a keyspace's users and roles. Its methods have the meaning and the errors of etcd's Auth
// service.
type Realm struct{ *clusterpb.Realm }

var errName = status.Errorf(codes.InvalidArgument, "etcdserver: a name has at most %d bytes, and no control characters",
	maxNameBytes)

// User returns a user.
func (r Realm) User(name string) (*clusterpb.User, error) {
	if i, ok := search(r.Users, name); ok {
		return r.Users[i], nil
	}
	return nil, rpctypes.ErrGRPCUserNotFound
}

// Role returns a role.
func (r Realm) Role(name string) (*clusterpb.Role, error) {
	if role := findRole(r.Realm, name); role != nil {
		return role, nil
	}
	return nil, rpctypes.ErrGRPCRoleNotFound
}

// CheckRoot returns an error unless the user root has the role root.
func (r Realm) CheckRoot() error {
	switch u, err := r.User(RootName); {
	case err != nil:
		return rpctypes.ErrGRPCRootUserNotExist
	case !hasRole(u, RootName):
		return rpctypes.ErrGRPCRootRoleNotExist
	}
	return nil
}

// AddUser adds a user. password may be nil.
func (r Realm) AddUser(name string, password *clusterpb.Password) error {
	i, exists := search(r.Users, name)
	switch {
	case name == "":
		return rpctypes.ErrGRPCUserEmpty
	case !validName(name):
		return errName
	case exists:
		return rpctypes.ErrGRPCUserAlreadyExist
	}
	r.Users = slices.Insert(r.Users, i, &clusterpb.User{Name: name, Password: password})
	return nil
}

// ProtectRoot returns etcd's error for deleting the user root, or revoking its role root, after `auth enable`. Cairn's
// own API does not need that protection: its admins can always grant the role again.
func (r Realm) ProtectRoot(user string) error {
	if _, err := r.User(user); err == nil && r.GetEnabled() && user == RootName {
		return rpctypes.ErrGRPCInvalidAuthMgmt
	}
	return nil
}

// DeleteUser deletes a user.
func (r Realm) DeleteUser(name string) error {
	i, exists := search(r.Users, name)
	if !exists {
		return rpctypes.ErrGRPCUserNotFound
	}
	r.Users = slices.Delete(r.Users, i, i+1)
	return nil
}

// GrantRole gives a role to a user. The role root and the cluster roles are built in, and need no AddRole.
func (r Realm) GrantRole(user, role string) error {
	u, err := r.User(user)
	if err != nil {
		return err
	}
	if r.KeyspaceId == uint64(Cluster) {
		u.Roles = []string{role} // a user needs only one cluster role, because each includes the lower roles
		return nil
	}
	if _, err := r.Role(role); err != nil && role != RootName {
		return err
	}
	if i, has := slices.BinarySearch(u.Roles, role); !has {
		u.Roles = slices.Insert(u.Roles, i, role)
	}
	return nil
}

// RevokeRole takes a role from a user.
func (r Realm) RevokeRole(user, role string) error {
	u, err := r.User(user)
	switch {
	case err != nil:
		return err
	case !hasRole(u, role):
		return rpctypes.ErrGRPCRoleNotGranted
	}
	dropRole(u, role)
	return nil
}

// AddRole adds a role without permissions.
func (r Realm) AddRole(name string) error {
	i, exists := search(r.Roles, name)
	switch {
	case name == "":
		return rpctypes.ErrGRPCRoleEmpty
	case !validName(name):
		return errName
	case exists:
		return rpctypes.ErrGRPCRoleAlreadyExist
	}
	r.Roles = slices.Insert(r.Roles, i, &clusterpb.Role{Name: name})
	return nil
}

// DeleteRole deletes a role, and takes it from its users.
func (r Realm) DeleteRole(name string) error {
	i, exists := search(r.Roles, name)
	switch {
	case r.GetEnabled() && name == RootName:
		return rpctypes.ErrGRPCInvalidAuthMgmt
	case !exists:
		return rpctypes.ErrGRPCRoleNotFound
	}
	r.Roles = slices.Delete(r.Roles, i, i+1)
	for _, u := range r.Users {
		dropRole(u, name)
	}
	return nil
}

// GrantKeys adds a grant to a role. It replaces any grant with the same key and range end.
func (r Realm) GrantKeys(role string, g *clusterpb.Grant) error {
	if len(g.Key) == 0 || len(g.RangeEnd) > 0 && !isOpenEnd(g.RangeEnd) && bytes.Compare(g.Key, g.RangeEnd) >= 0 {
		return rpctypes.ErrGRPCInvalidAuthMgmt
	}
	to, err := r.Role(role)
	if err != nil {
		return err
	}
	if i, exists := slices.BinarySearchFunc(to.Grants, g, compareGrants); exists {
		to.Grants[i] = g
	} else {
		to.Grants = slices.Insert(to.Grants, i, g)
	}
	return nil
}

// RevokeKeys removes the grant with exactly this key and range end from a role.
func (r Realm) RevokeKeys(role string, key, rangeEnd []byte) error {
	from, err := r.Role(role)
	if err != nil {
		return err
	}
	i, exists := slices.BinarySearchFunc(from.Grants, &clusterpb.Grant{Key: key, RangeEnd: rangeEnd}, compareGrants)
	if !exists {
		return rpctypes.ErrGRPCPermissionNotGranted
	}
	from.Grants = slices.Delete(from.Grants, i, i+1)
	return nil
}

func compareGrants(a, b *clusterpb.Grant) int {
	return cmp.Or(bytes.Compare(a.Key, b.Key), bytes.Compare(a.RangeEnd, b.RangeEnd))
}

func validName(name string) bool {
	return len(name) <= maxNameBytes && !strings.ContainsFunc(name, unicode.IsControl)
}

// search returns the position of a name in a sorted list, and whether it is there.
func search[T interface{ GetName() string }](sorted []T, name string) (int, bool) {
	return slices.BinarySearchFunc(sorted, name, func(t T, name string) int {
		return strings.Compare(t.GetName(), name)
	})
}

func findRole(r *clusterpb.Realm, name string) *clusterpb.Role {
	if i, ok := search(r.Roles, name); ok {
		return r.Roles[i]
	}
	return nil
}

func hasRole(u *clusterpb.User, role string) bool { return slices.Contains(u.Roles, role) }

func dropRole(u *clusterpb.User, role string) {
	u.Roles = slices.DeleteFunc(u.Roles, func(r string) bool { return r == role })
}
