package etcdapi

import (
	"context"
	"net"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Keyspace returns the keyspace for which a call was admitted. Only Range and Watch may name one of Cairn's system
// keyspaces.
func Keyspace(ctx context.Context) base.KeyspaceID { return service.PassOf(ctx).Keyspace }

// keyspaceName returns the keyspace that a request names: in its metadata, else by its listener, else `default`.
func (a *API) keyspaceName(ctx context.Context) string {
	if names := metadata.ValueFromIncomingContext(ctx, base.KeyspaceHeader); len(names) > 0 {
		return names[len(names)-1]
	}
	if port, ok := a.boundPort(ctx); ok {
		return a.node.KeyspaceByPort[port]
	}
	return base.KeyspaceDefault.String()
}

// boundPort returns the port on which a call arrived, and whether it is bound to a keyspace.
func (a *API) boundPort(ctx context.Context) (port int, bound bool) {
	if p, ok := peer.FromContext(ctx); ok && p.LocalAddr != nil {
		port = portOf(p.LocalAddr)
		_, bound = a.node.KeyspaceByPort[port]
	}
	return port, bound
}

// isSharded reports whether the ranges of a keyspace may split, as far as this node knows.
func (a *API) isSharded(ks base.KeyspaceID) bool {
	n := a.node.Parts()
	return ks.CanSplit() || n != nil && desc.CanSplit(n.Router.Where(ks, nil).Range)
}

// hideSecrets truncates a span of `sys` so that it ends before the records that hold secrets. It refuses a span that
// starts among those records.
func hideSecrets(ks base.KeyspaceID, key []byte, rangeEnd *[]byte) error {
	switch end := string(*rangeEnd); {
	case ks != base.KeyspaceSys:
	case string(key) >= sysrecords.SecretPrefix:
		return rpctypes.ErrGRPCPermissionDenied
	case end == "\x00" || end > sysrecords.SecretPrefix:
		*rangeEnd = []byte(sysrecords.SecretPrefix)
	}
	return nil
}

// keyspaceToWrite returns the keyspace of a write, or an error if an alarm forbids the write. addsData is set for the
// writes that a full store refuses.
func (a *API) keyspaceToWrite(ctx context.Context, addsData bool) (base.KeyspaceID, error) {
	if err := a.node.Parts().Maintenance.Admit(ctx, addsData); err != nil {
		return 0, err
	}
	return Keyspace(ctx), nil
}

func portOf(a net.Addr) int {
	if t, ok := a.(*net.TCPAddr); ok {
		return t.Port
	}
	return 0
}

// KeyspaceOf implements authz.Keyspaces. Calls about the whole cluster work even if the client's keyspace does not
// exist.
func (a *API) KeyspaceOf(ctx context.Context, m *authz.Method) (base.KeyspaceID, string, error) {
	name := a.keyspaceName(ctx)
	switch m.Name {
	case pb.KV_Range_FullMethodName, pb.KV_RangeStream_FullMethodName, pb.Watch_Watch_FullMethodName:
		for ks := base.KeyspaceRoot; ks < base.KeyspaceDefault; ks++ {
			if ks.String() == name {
				return ks, name, nil
			}
		}
	}
	ks, err := a.node.FindKeyspace(ctx, name)
	if err != nil && concernsCluster(m.Name) {
		return base.KeyspaceDefault, base.KeyspaceDefault.String(), nil
	}
	return ks, name, err
}

// concernsCluster reports whether a method of etcd's API does the same in every keyspace.
func concernsCluster(method string) bool {
	return strings.HasPrefix(method, "/"+pb.Cluster_ServiceDesc.ServiceName+"/") ||
		method == pb.Maintenance_Alarm_FullMethodName || method == pb.Maintenance_Snapshot_FullMethodName
}

// LeaseKeys implements authz.Keyspaces.
func (a *API) LeaseKeys(ctx context.Context, ks base.KeyspaceID, id int64) ([][]byte, bool, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, a.node.RequestTimeout, service.ErrServerTimeout)
	defer cancel()
	found, err := a.node.Parts().Leases.TimeToLive(ctx, ks, id)
	if err != nil || found.Lease == nil {
		return nil, false, service.MapServerTimeout(ctx, err)
	}
	keys, err := a.node.Parts().Leases.Keys(ctx, ks, found.Lease)
	return keys, true, service.MapServerTimeout(ctx, err)
}
