package etcdapi

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
)

// authService implements etcd's Auth service on the users and roles of each request's keyspace.
type authService struct {
	pb.UnimplementedAuthServer
	api *API
}

// read returns the realm of the request's keyspace.
func (s *authService) read(ctx context.Context) (authz.Realm, *pb.ResponseHeader, error) {
	ks := service.PassOf(ctx).Keyspace
	r, err := s.api.node.Parts().Users.Realm(ctx, ks)
	return r, s.api.fillHeader(ks, nil), err
}

// change edits the realm of the request's keyspace.
func (s *authService) change(ctx context.Context, edit func(authz.Realm) error) (*pb.ResponseHeader, error) {
	ks := service.PassOf(ctx).Keyspace
	return s.api.fillHeader(ks, nil), s.api.node.Parts().Users.Change(ctx, ks, edit)
}

// Authenticate returns a token for the request's keyspace. If the keyspace does not exist, an anonymous caller gets the
// error for a wrong password, and so cannot probe for names.
func (s *authService) Authenticate(ctx context.Context, req *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	pass := service.PassOf(ctx)
	name := s.api.keyspaceName(ctx)
	ks, err := s.api.node.FindKeyspace(ctx, name)
	// FailedPrecondition means that the name belongs to a shard group.
	missing := errors.As(err, new(*base.NoKeyspace)) || status.Code(err) == codes.FailedPrecondition
	if err != nil && (pass.Caller.Kind != caller.Anonymous || !missing) {
		return nil, err
	}
	token, err := pass.Login(ctx, ks, name, req.Name, req.Password)
	if err != nil {
		return nil, err
	}
	return &pb.AuthenticateResponse{Header: s.api.fillHeader(ks, nil), Token: token}, nil
}

// AuthStatus reports whether roles apply to the caller. As in etcd, the revision starts at 1.
func (s *authService) AuthStatus(ctx context.Context, _ *pb.AuthStatusRequest) (*pb.AuthStatusResponse, error) {
	r, h, err := s.read(ctx)
	return &pb.AuthStatusResponse{
		Header:       h,
		Enabled:      authz.Enabled(r.Realm, service.PassOf(ctx).Caller),
		AuthRevision: 1 + r.GetChanges(),
	}, err
}

// AuthEnable makes roles apply to all callers. As in etcd it needs the user root, unless the caller has a certificate
// and so cannot lock itself out.
func (s *authService) AuthEnable(ctx context.Context, _ *pb.AuthEnableRequest) (*pb.AuthEnableResponse, error) {
	h, err := s.change(ctx, func(r authz.Realm) error {
		r.Enabled = new(true)
		if service.PassOf(ctx).Caller.Kind != caller.Insecure {
			return nil
		}
		return r.CheckRoot()
	})
	return &pb.AuthEnableResponse{Header: h}, err
}

// AuthDisable makes every authenticated caller root of the keyspace. On a plain connection it only undoes AuthEnable,
// so that the keyspace is protected once the cluster is secured.
func (s *authService) AuthDisable(ctx context.Context, _ *pb.AuthDisableRequest) (*pb.AuthDisableResponse, error) {
	who := service.PassOf(ctx).Caller
	h, err := s.change(ctx, func(r authz.Realm) error {
		if who.Kind == caller.Insecure {
			r.Enabled = nil
		} else {
			r.Enabled = new(false)
		}
		return nil
	})
	return &pb.AuthDisableResponse{Header: h}, err
}

// UserAdd adds a user. As in etcd, a hash that the client has computed is ignored.
func (s *authService) UserAdd(ctx context.Context, req *pb.AuthUserAddRequest) (*pb.AuthUserAddResponse, error) {
	var password *clusterpb.Password
	if !req.Options.GetNoPassword() {
		var err error
		if password, err = s.api.node.Guard.NewPassword(ctx, req.Password); err != nil {
			return nil, err
		}
	}
	h, err := s.change(ctx, func(r authz.Realm) error { return r.AddUser(req.Name, password) })
	return &pb.AuthUserAddResponse{Header: h}, err
}

// UserChangePassword sets a password, which invalidates the user's tokens and ends the streams that use them. Unlike
// etcd, it also gives a password to a user that has none.
func (s *authService) UserChangePassword(
	ctx context.Context, req *pb.AuthUserChangePasswordRequest,
) (*pb.AuthUserChangePasswordResponse, error) {
	password, err := s.api.node.Guard.NewPassword(ctx, req.Password)
	if err != nil {
		return nil, err
	}
	h, err := s.change(ctx, func(r authz.Realm) error {
		u, err := r.User(req.Name)
		if err == nil {
			u.Password = password
		}
		return err
	})
	return &pb.AuthUserChangePasswordResponse{Header: h}, err
}

// UserDelete implements pb.AuthServer.
func (s *authService) UserDelete(
	ctx context.Context, req *pb.AuthUserDeleteRequest,
) (*pb.AuthUserDeleteResponse, error) {
	h, err := s.change(ctx, func(r authz.Realm) error {
		if err := r.ProtectRoot(req.Name); err != nil {
			return err
		}
		return r.DeleteUser(req.Name)
	})
	return &pb.AuthUserDeleteResponse{Header: h}, err
}

// UserGrantRole implements pb.AuthServer.
func (s *authService) UserGrantRole(
	ctx context.Context, req *pb.AuthUserGrantRoleRequest,
) (*pb.AuthUserGrantRoleResponse, error) {
	h, err := s.change(ctx, func(r authz.Realm) error { return r.GrantRole(req.User, req.Role) })
	return &pb.AuthUserGrantRoleResponse{Header: h}, err
}

// UserRevokeRole implements pb.AuthServer.
func (s *authService) UserRevokeRole(
	ctx context.Context, req *pb.AuthUserRevokeRoleRequest,
) (*pb.AuthUserRevokeRoleResponse, error) {
	h, err := s.change(ctx, func(r authz.Realm) error {
		if err := r.ProtectRoot(req.Name); err != nil && req.Role == authz.RootName {
			return err
		}
		return r.RevokeRole(req.Name, req.Role)
	})
	return &pb.AuthUserRevokeRoleResponse{Header: h}, err
}

// UserGet implements pb.AuthServer.
func (s *authService) UserGet(ctx context.Context, req *pb.AuthUserGetRequest) (*pb.AuthUserGetResponse, error) {
	r, h, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	u, err := r.User(req.Name)
	return &pb.AuthUserGetResponse{Header: h, Roles: u.GetRoles()}, err
}

// UserList implements pb.AuthServer.
func (s *authService) UserList(ctx context.Context, _ *pb.AuthUserListRequest) (*pb.AuthUserListResponse, error) {
	r, h, err := s.read(ctx)
	resp := &pb.AuthUserListResponse{Header: h}
	for _, u := range r.GetUsers() {
		resp.Users = append(resp.Users, u.Name)
	}
	return resp, err
}

// RoleAdd implements pb.AuthServer.
func (s *authService) RoleAdd(ctx context.Context, req *pb.AuthRoleAddRequest) (*pb.AuthRoleAddResponse, error) {
	h, err := s.change(ctx, func(r authz.Realm) error { return r.AddRole(req.Name) })
	return &pb.AuthRoleAddResponse{Header: h}, err
}

// RoleDelete implements pb.AuthServer.
func (s *authService) RoleDelete(
	ctx context.Context, req *pb.AuthRoleDeleteRequest,
) (*pb.AuthRoleDeleteResponse, error) {
	h, err := s.change(ctx, func(r authz.Realm) error { return r.DeleteRole(req.Role) })
	return &pb.AuthRoleDeleteResponse{Header: h}, err
}

// RoleGrantPermission implements pb.AuthServer.
func (s *authService) RoleGrantPermission(
	ctx context.Context, req *pb.AuthRoleGrantPermissionRequest,
) (*pb.AuthRoleGrantPermissionResponse, error) {
	p := req.Perm
	if p == nil || authpb.Permission_Type_name[int32(p.PermType)] == "" {
		return nil, rpctypes.ErrGRPCPermissionNotGiven
	}
	g := &clusterpb.Grant{
		Key:      p.Key,
		RangeEnd: p.RangeEnd,
		Read:     p.PermType != authpb.Permission_WRITE,
		Write:    p.PermType != authpb.Permission_READ,
	}
	h, err := s.change(ctx, func(r authz.Realm) error { return r.GrantKeys(req.Name, g) })
	return &pb.AuthRoleGrantPermissionResponse{Header: h}, err
}

// RoleRevokePermission implements pb.AuthServer.
func (s *authService) RoleRevokePermission(
	ctx context.Context, req *pb.AuthRoleRevokePermissionRequest,
) (*pb.AuthRoleRevokePermissionResponse, error) {
	h, err := s.change(ctx, func(r authz.Realm) error { return r.RevokeKeys(req.Role, req.Key, req.RangeEnd) })
	return &pb.AuthRoleRevokePermissionResponse{Header: h}, err
}

// RoleGet implements pb.AuthServer.
func (s *authService) RoleGet(ctx context.Context, req *pb.AuthRoleGetRequest) (*pb.AuthRoleGetResponse, error) {
	r, h, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	role, err := r.Role(req.Role)
	if err != nil {
		return nil, err
	}
	resp := &pb.AuthRoleGetResponse{Header: h}
	if role.Name == authz.RootName {
		resp.Perm = []*authpb.Permission{{PermType: authpb.Permission_READWRITE, RangeEnd: []byte{0}}}
		return resp, nil
	}
	for _, g := range role.Grants {
		p := &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: g.Key, RangeEnd: g.RangeEnd}
		if !g.Write {
			p.PermType = authpb.Permission_READ
		} else if !g.Read {
			p.PermType = authpb.Permission_WRITE
		}
		resp.Perm = append(resp.Perm, p)
	}
	return resp, nil
}

// RoleList implements pb.AuthServer.
func (s *authService) RoleList(ctx context.Context, _ *pb.AuthRoleListRequest) (*pb.AuthRoleListResponse, error) {
	r, h, err := s.read(ctx)
	resp := &pb.AuthRoleListResponse{Header: h}
	for _, role := range r.GetRoles() {
		resp.Roles = append(resp.Roles, role.Name)
	}
	return resp, err
}
