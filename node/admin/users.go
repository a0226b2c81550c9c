package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
)

// usersService implements Cairn's Users service.
type usersService struct {
	clusterpb.UnimplementedUsersServer
	node *service.Node
}

// readWriteRole is created with access to all keys when it is first granted. From then on it is a role like any other.
const readWriteRole = "readwrite"

// realmOf returns the realm to which a role belongs.
func (s *usersService) realmOf(ctx context.Context, role, keyspace string) (base.KeyspaceID, error) {
	if keyspace == "" && authz.IsClusterRole(role) {
		return authz.Cluster, nil
	}
	return s.node.FindKeyspace(ctx, keyspace)
}

// GrantRole implements clusterpb.UsersServer.
func (s *usersService) GrantRole(
	ctx context.Context, req *clusterpb.GrantRoleRequest,
) (*clusterpb.GrantRoleResponse, error) {
	ks, err := s.realmOf(ctx, req.Role, req.Keyspace)
	if err != nil {
		return nil, err
	}
	err = s.node.Parts().Users.Change(ctx, ks, func(r authz.Realm) error {
		if err := r.AddUser(req.User, nil); err != nil && !errors.Is(err, rpctypes.ErrGRPCUserAlreadyExist) {
			return err
		}
		if req.Role == readWriteRole && r.AddRole(req.Role) == nil {
			allKeys := &clusterpb.Grant{Key: []byte{0}, RangeEnd: []byte{0}, Read: true, Write: true}
			if err := r.GrantKeys(req.Role, allKeys); err != nil {
				return err
			}
		}
		return r.GrantRole(req.User, req.Role)
	})
	if errors.Is(err, rpctypes.ErrGRPCRoleNotFound) {
		err = &base.Refused{
			For: base.RefusedUnknown,
			Reason: fmt.Sprintf("keyspace %s has no role %q",
				cmp.Or(req.Keyspace, base.KeyspaceDefault.String()), req.Role),
			Instead: "use readwrite or root, create it with etcdctl role add, " +
				"or grant viewer, operator or admin without a keyspace",
		}
	}
	return &clusterpb.GrantRoleResponse{}, err
}

// RevokeRole implements clusterpb.UsersServer.
func (s *usersService) RevokeRole(
	ctx context.Context, req *clusterpb.RevokeRoleRequest,
) (*clusterpb.RevokeRoleResponse, error) {
	ks, err := s.realmOf(ctx, req.Role, req.Keyspace)
	if err != nil {
		return nil, err
	}
	err = s.node.Parts().Users.Change(ctx, ks, func(r authz.Realm) error {
		if err := r.RevokeRole(req.User, req.Role); err != nil || ks != authz.Cluster {
			return err
		}
		return r.DeleteUser(req.User) // a user has only one cluster role, so none is left
	})
	if errors.Is(err, rpctypes.ErrGRPCUserNotFound) || errors.Is(err, rpctypes.ErrGRPCRoleNotGranted) {
		err = &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  fmt.Sprintf("user %q does not have the role %q there", req.User, req.Role),
			Instead: "see cairn user ls",
		}
	}
	return &clusterpb.RevokeRoleResponse{}, err
}

// RemoveUser implements clusterpb.UsersServer. It deletes the user from every realm, starting with the cluster roles.
func (s *usersService) RemoveUser(
	ctx context.Context, req *clusterpb.RemoveUserRequest,
) (*clusterpb.RemoveUserResponse, error) {
	realms, err := s.node.Parts().Users.Realms(ctx)
	if err != nil {
		return nil, err
	}
	resp := &clusterpb.RemoveUserResponse{}
	for _, r := range realms {
		if _, err := (authz.Realm{Realm: r}).User(req.User); err != nil {
			continue
		}
		resp.Existed = true
		deleteUser := func(r authz.Realm) error { return r.DeleteUser(req.User) }
		if err := s.node.Parts().Users.Change(ctx, base.KeyspaceID(r.KeyspaceId), deleteUser); err != nil {
			return nil, err
		}
	}
	return resp, nil
}

// ListUsers implements clusterpb.UsersServer.
func (s *usersService) ListUsers(
	ctx context.Context, _ *clusterpb.ListUsersRequest,
) (*clusterpb.ListUsersResponse, error) {
	realms, err := s.node.Parts().Users.Realms(ctx)
	if err != nil {
		return nil, err
	}
	keyspaces, err := s.node.Parts().Keyspaces.List(ctx)
	if err != nil {
		return nil, err
	}
	names := map[uint64]string{uint64(authz.Cluster): "", uint64(base.KeyspaceDefault): base.KeyspaceDefault.String()}
	for _, k := range keyspaces {
		names[k.KeyspaceId] = k.Name
	}
	resp := &clusterpb.ListUsersResponse{}
	for _, r := range realms {
		keyspace, exists := names[r.KeyspaceId]
		if !exists {
			continue
		}
		if r.Limits != nil {
			resp.Users = append(resp.Users, &clusterpb.UserInfo{Keyspace: keyspace, Limits: r.Limits})
		}
		for _, u := range r.Users {
			resp.Users = append(resp.Users, &clusterpb.UserInfo{
				Name:        u.Name,
				Keyspace:    keyspace,
				Roles:       u.Roles,
				HasPassword: u.Password != nil,
				Limits:      u.Limits,
			})
		}
	}
	return resp, nil
}

// SetLimits implements clusterpb.UsersServer.
func (s *usersService) SetLimits(
	ctx context.Context, req *clusterpb.SetLimitsRequest,
) (*clusterpb.SetLimitsResponse, error) {
	ks, err := s.node.FindKeyspace(ctx, req.Keyspace)
	if err != nil {
		return nil, err
	}
	err = s.node.Parts().Users.Change(ctx, ks, func(r authz.Realm) error {
		if req.User == "" {
			r.Limits = mergeLimits(r.Limits, req.Limits)
			return nil
		}
		u, err := r.User(req.User)
		if err != nil {
			return &base.Refused{
				For:     base.RefusedUnknown,
				Reason:  fmt.Sprintf("the keyspace has no user %q", req.User),
				Instead: "see cairn user ls",
			}
		}
		u.Limits = mergeLimits(u.Limits, req.Limits)
		return nil
	})
	return &clusterpb.SetLimitsResponse{}, err
}

// mergeLimits returns a copy of old, overridden by the fields that are set in update. It returns nil if all limits then
// have their defaults.
func mergeLimits(old, update *clusterpb.Limits) *clusterpb.Limits {
	l := &clusterpb.Limits{}
	proto.Merge(l, old)
	proto.Merge(l, update)
	if l.GetRequestsPerSecond()|l.GetBytesPerSecond()|l.GetStreams()|l.GetWatches() == 0 {
		return nil
	}
	return l
}
