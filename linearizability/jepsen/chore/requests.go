package chore

import (
	"context"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// publicPackages are the protobuf packages whose services a client can call.
var publicPackages = []protoreflect.FullName{
	"etcdserverpb", "v3lockpb", "v3electionpb", "cairn.batch.v1", "cairn.cluster.v1", "cairn.access.v1",
	"cairn.recovery.v1", "cairn.trust.v1", "cairn.vault.v1", "cairn.declaration.v1", "cairn.drill.v1",
}

// sendRandomRequests calls every public method with random arguments, most of which are invalid. The other requests may
// do anything that an administrator can, so it must be the last chore. No node may crash, or fail to stop afterwards.
func sendRandomRequests(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	const requestsPerMethod, timeout = 12, 300 * time.Millisecond
	for _, n := range c.Nodes {
		n.SetMayLeave(true)
	}
	var conns []*cluster.NodeConn
	for range requestsPerMethod { // a request may invalidate the certificates, so connect before the first one
		conn, err := c.Dial(ctx, cluster.OneOf(r, c.Nodes...).ClientAddr, cluster.DefaultKeyspace())
		if err != nil {
			return err
		}
		defer conn.Close()
		conns = append(conns, conn)
	}
	var callers sync.WaitGroup
	defer callers.Wait()
	methods := publicMethods()
	for _, conn := range conns {
		r := base.NewRand(r.Uint64())
		callers.Go(func() {
			for _, m := range cluster.Sample(r, methods, int64(len(methods))) {
				limit, cancel := c.WithTimeout(ctx, timeout)
				callRandomly(limit, c, conn.Conn, m, r)
				cancel()
			}
		})
	}
	return nil
}

func publicMethods() (methods []protoreflect.MethodDescriptor) {
	for _, name := range publicPackages {
		protoregistry.GlobalFiles.RangeFilesByPackage(name, func(f protoreflect.FileDescriptor) bool {
			for i := range f.Services().Len() {
				for j := range f.Services().Get(i).Methods().Len() {
					methods = append(methods, f.Services().Get(i).Methods().Get(j))
				}
			}
			return true
		})
	}
	return methods
}

// callRandomly sends one random request, or several on a stream, and discards the responses.
func callRandomly(
	ctx context.Context, c *cluster.Cluster, conn *grpc.ClientConn, m protoreflect.MethodDescriptor, r *base.Rand,
) {
	if cluster.OneIn(r, 3) {
		ctx = metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, cluster.OneOf(r, sampleNames...))
	}
	kind := &grpc.StreamDesc{ClientStreams: m.IsStreamingClient(), ServerStreams: m.IsStreamingServer()}
	stream, err := conn.NewStream(ctx, kind, "/"+string(m.Parent().FullName())+"/"+string(m.Name()))
	for more := true; more && err == nil; more = kind.ClientStreams && !cluster.OneIn(r, 4) {
		req := dynamicpb.NewMessage(m.Input())
		fillRandomly(req, r, 4 /* depth */)
		c.Logger.Info("random request", "method", m.Name(), "request", req.String())
		if dropsGroup(m, req) {
			err = c.AllowDrop()
		}
		if err == nil {
			err = stream.SendMsg(req)
		}
	}
	for err == nil {
		err = stream.RecvMsg(dynamicpb.NewMessage(m.Output()))
	}
}

func dropsGroup(m protoreflect.MethodDescriptor, req protoreflect.Message) bool {
	return m.Name() == "DropKeyspace" && req.Get(m.Input().Fields().ByName("name")).String() == cluster.GroupName
}

// sampleNames are the values of strings and bytes. Most of them name something that exists.
var sampleNames = []string{
	"", "x", "default", "sys", "meta", cluster.ManyRangesKeyspace, cluster.GroupName, cluster.FileDocument, "node1",
	"root", "readwrite", "zone=z1", "10.0.0.1:7400",
}

func fillRandomly(m protoreflect.Message, r *base.Rand, depth int) {
	for i := range m.Descriptor().Fields().Len() {
		f := m.Descriptor().Fields().Get(i)
		switch {
		case f.IsMap() || depth == 0 || cluster.OneIn(r, 3):
		case f.IsList():
			for list := m.Mutable(f).List(); list.Len() == 0 || cluster.OneIn(r, 3); {
				list.Append(randomValue(f, list.NewElement(), r, depth))
			}
		default:
			m.Set(f, randomValue(f, m.NewField(f), r, depth))
		}
	}
}

// randomValue returns a value with the type of empty.
func randomValue(f protoreflect.FieldDescriptor, empty protoreflect.Value, r *base.Rand, depth int) protoreflect.Value {
	number := cluster.OneOf[int64](r, 0, 1, 1, 2, 3, 4, 5, -1, math.MaxInt64, math.MinInt64)
	if strings.HasSuffix(string(f.Name()), "range_id") && cluster.OneIn(r, 2) {
		number = 101 + r.Int63n(4) // the first ranges of keyspaces
	}
	switch empty.Interface().(type) {
	case protoreflect.Message:
		fillRandomly(empty.Message(), r, depth-1)
		return empty
	case protoreflect.EnumNumber:
		return protoreflect.ValueOf(protoreflect.EnumNumber(r.Int63n(int64(f.Enum().Values().Len() + 1))))
	case string:
		return protoreflect.ValueOf(cluster.OneOf(r, sampleNames...))
	case []byte:
		return protoreflect.ValueOf([]byte(cluster.OneOf(r, slices.Concat(sampleNames, []string{"\x00", "\xff"})...)))
	case bool:
		return protoreflect.ValueOf(true)
	case int32:
		return protoreflect.ValueOf(int32(number))
	case uint32:
		return protoreflect.ValueOf(uint32(number))
	case int64:
		return protoreflect.ValueOf(number)
	case uint64:
		return protoreflect.ValueOf(uint64(number))
	case float64:
		return protoreflect.ValueOf(cluster.OneOf(r, float64(number), math.NaN()))
	}
	return empty
}
