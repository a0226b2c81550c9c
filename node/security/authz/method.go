package authz

import (
	"fmt"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/cairndb/cairn/api/clusterpb"
)

// Permissions is a set of clusterpb.Permission.
type Permissions uint16

// The permissions, as api/clusterpb/permission.proto defines them.
const (
	Public   Permissions = 1 << clusterpb.Permission_PERMISSION_PUBLIC
	User     Permissions = 1 << clusterpb.Permission_PERMISSION_USER
	Keys     Permissions = 1 << clusterpb.Permission_PERMISSION_KEYS
	Root     Permissions = 1 << clusterpb.Permission_PERMISSION_ROOT
	Viewer   Permissions = 1 << clusterpb.Permission_PERMISSION_VIEWER
	Operator Permissions = 1 << clusterpb.Permission_PERMISSION_OPERATOR
	Admin    Permissions = 1 << clusterpb.Permission_PERMISSION_ADMIN
	Node     Permissions = 1 << clusterpb.Permission_PERMISSION_NODE
	Joiner   Permissions = 1 << clusterpb.Permission_PERMISSION_JOINER
)

// Method is a gRPC method or an HTTP route.
type Method struct {
	Name string
	// Needs is a set of permissions. The caller must have at least one of them. For some requests, neededBy overrides
	// them.
	Needs Permissions
	// Etcd marks etcd's API. Its calls belong to a keyspace, accept that keyspace's tokens, and fail with etcd's
	// errors.
	Etcd bool
}

// etcdMethods declares the methods of etcd's API, whose .proto files cannot carry Cairn's permission option. Each is
// listed, so that a new one is not served by accident.
var etcdMethods = map[string]Permissions{
	"/etcdserverpb.KV/Range":       Keys,
	"/etcdserverpb.KV/RangeStream": Keys,
	"/etcdserverpb.KV/Put":         Keys,
	"/etcdserverpb.KV/DeleteRange": Keys,
	"/etcdserverpb.KV/Txn":         Keys,
	"/etcdserverpb.KV/Compact":     Root,
	"/etcdserverpb.Watch/Watch":    Keys,

	"/cairn.batch.v1.Batch/Calls": Keys, // carries calls of etcd's API, and so has a keyspace and a token like them

	"/etcdserverpb.Lease/LeaseGrant":      Keys,
	"/etcdserverpb.Lease/LeaseRevoke":     Keys,
	"/etcdserverpb.Lease/LeaseKeepAlive":  Keys,
	"/etcdserverpb.Lease/LeaseTimeToLive": Keys,
	"/etcdserverpb.Lease/LeaseLeases":     Keys,

	"/v3lockpb.Lock/Lock":             Keys,
	"/v3lockpb.Lock/Unlock":           Keys,
	"/v3electionpb.Election/Campaign": Keys,
	"/v3electionpb.Election/Proclaim": Keys,
	"/v3electionpb.Election/Leader":   Keys,
	"/v3electionpb.Election/Observe":  Keys,
	"/v3electionpb.Election/Resign":   Keys,

	"/etcdserverpb.Cluster/MemberList":    User,
	"/etcdserverpb.Cluster/MemberAdd":     Admin,
	"/etcdserverpb.Cluster/MemberRemove":  Admin,
	"/etcdserverpb.Cluster/MemberUpdate":  Admin,
	"/etcdserverpb.Cluster/MemberPromote": Admin,

	"/etcdserverpb.Maintenance/Status":     User,
	"/etcdserverpb.Maintenance/Alarm":      User,
	"/etcdserverpb.Maintenance/Hash":       Root,
	"/etcdserverpb.Maintenance/HashKV":     Root,
	"/etcdserverpb.Maintenance/Defragment": Operator,
	"/etcdserverpb.Maintenance/MoveLeader": Operator,
	"/etcdserverpb.Maintenance/Snapshot":   Admin, // a snapshot contains all keyspaces
	"/etcdserverpb.Maintenance/Downgrade":  Admin,

	"/etcdserverpb.Auth/Authenticate":         Public,
	"/etcdserverpb.Auth/AuthStatus":           User,
	"/etcdserverpb.Auth/AuthEnable":           Root,
	"/etcdserverpb.Auth/AuthDisable":          Root,
	"/etcdserverpb.Auth/UserAdd":              Root,
	"/etcdserverpb.Auth/UserGet":              Root,
	"/etcdserverpb.Auth/UserList":             Root,
	"/etcdserverpb.Auth/UserDelete":           Root,
	"/etcdserverpb.Auth/UserChangePassword":   Root,
	"/etcdserverpb.Auth/UserGrantRole":        Root,
	"/etcdserverpb.Auth/UserRevokeRole":       Root,
	"/etcdserverpb.Auth/RoleAdd":              Root,
	"/etcdserverpb.Auth/RoleGet":              Root,
	"/etcdserverpb.Auth/RoleList":             Root,
	"/etcdserverpb.Auth/RoleDelete":           Root,
	"/etcdserverpb.Auth/RoleGrantPermission":  Root,
	"/etcdserverpb.Auth/RoleRevokePermission": Root,
}

// grpcMethods declares gRPC's own services.
var grpcMethods = map[string]Permissions{
	"/grpc.health.v1.Health/Check":                                   Public,
	"/grpc.health.v1.Health/List":                                    Public,
	"/grpc.health.v1.Health/Watch":                                   Public,
	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      Viewer,
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": Viewer,
}

// LookupMethod returns the gRPC method with a full name such as /etcdserverpb.KV/Put, or an error if no permission is
// declared for it.
func LookupMethod(name string) (*Method, error) {
	m := &Method{Name: name, Needs: etcdMethods[name] | grpcMethods[name], Etcd: etcdMethods[name] != 0}
	d, _ := protoregistry.GlobalFiles.FindDescriptorByName(
		protoreflect.FullName(strings.ReplaceAll(strings.TrimPrefix(name, "/"), "/", ".")))
	if d, ok := d.(protoreflect.MethodDescriptor); ok {
		for _, p := range proto.GetExtension(d.Options(), clusterpb.E_Permission).([]clusterpb.Permission) {
			m.Needs |= 1 << p
		}
	}
	if m.Needs < Public { // Public is the lowest valid bit
		return nil, fmt.Errorf("method %s declares no permission: add the option cairn.access.v1.permission to it",
			name)
	}
	return m, nil
}

// neededBy returns the permissions for a particular request, any one of which is sufficient. req is nil for a stream. u
// is the caller in the request's keyspace, or nil.
func (m *Method) neededBy(req any, u *user) Permissions {
	switch r := req.(type) {
	case *pb.AlarmRequest:
		if r.Action != pb.AlarmRequest_GET {
			return Operator
		}
	case *pb.AuthUserGetRequest:
		if u != nil && u.Name == r.Name {
			return User
		}
	case *pb.AuthRoleGetRequest:
		if u != nil && hasRole(u.User, r.Role) {
			return User
		}
	case *clusterpb.SafeToStopRequest:
		if r.HoldMicros > 0 {
			return Operator
		}
	case *clusterpb.StartOperationRequest:
		if r.Operation.GetScheduled().GetApply() != nil {
			return Admin
		}
	case *clusterpb.ChangeNodeRequest:
		if r.Change == clusterpb.NodeChange_NODE_CHANGE_REMOVE {
			return Admin
		}
	}
	return m.Needs
}
