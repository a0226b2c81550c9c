package jepsen

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/linearizability/historypb"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// fakeCluster implements the Cluster service with configured responses.
type fakeCluster struct {
	clusterpb.UnimplementedClusterServer
	etcdserverpb.UnimplementedKVServer
	started  error
	states   []metapb.OperationState // states sent to a watcher, in order
	records  []*metapb.NodeRecord
	ranges   []*clusterpb.IndexedRange
	running  []*metapb.Operation
	finding  *clusterpb.CheckFinding
	starts   uint64 // incarnation of the process
	restarts bool   // each IdentityRequest increases starts
	read     error
}

func (f *fakeCluster) StartOperation(
	context.Context, *clusterpb.StartOperationRequest,
) (*clusterpb.StartOperationResponse, error) {
	return &clusterpb.StartOperationResponse{Operation: &metapb.Operation{OpId: 7}}, f.started
}

func (f *fakeCluster) WatchOperation(
	_ *clusterpb.WatchOperationRequest, out grpc.ServerStreamingServer[clusterpb.WatchOperationResponse],
) error {
	for _, s := range f.states {
		if err := out.Send(&clusterpb.WatchOperationResponse{
			Operation: &metapb.Operation{OpId: 7, State: s, Waiting: "for a replica"},
		}); err != nil {
			return err
		}
	}
	return nil
}

func (f *fakeCluster) ListNodes(context.Context, *clusterpb.ListNodesRequest) (*clusterpb.ListNodesResponse, error) {
	resp := &clusterpb.ListNodesResponse{}
	for _, r := range f.records {
		resp.Nodes = append(resp.Nodes, &clusterpb.NodeInfo{Record: r})
	}
	return resp, nil
}

func (f *fakeCluster) ListRanges(context.Context, *clusterpb.ListRangesRequest) (*clusterpb.ListRangesResponse, error) {
	return &clusterpb.ListRangesResponse{Ranges: f.ranges}, nil
}

func (f *fakeCluster) CreateKeyspace(
	context.Context, *clusterpb.CreateKeyspaceRequest,
) (*clusterpb.CreateKeyspaceResponse, error) {
	return nil, status.Error(codes.AlreadyExists, "keyspace application already exists")
}

func (f *fakeCluster) ListKeyspaces(
	context.Context, *clusterpb.ListKeyspacesRequest,
) (*clusterpb.ListKeyspacesResponse, error) {
	return &clusterpb.ListKeyspacesResponse{
		Keyspaces: []*metapb.KeyspaceRecord{{KeyspaceId: 100, Name: "orders"}, {KeyspaceId: 101, Name: "application"}},
	}, nil
}

func (f *fakeCluster) ListOperations(
	context.Context, *clusterpb.ListOperationsRequest,
) (*clusterpb.ListOperationsResponse, error) {
	return &clusterpb.ListOperationsResponse{Operations: f.running}, nil
}

func (f *fakeCluster) Check(_ *clusterpb.CheckRequest, out grpc.ServerStreamingServer[clusterpb.CheckResponse]) error {
	if f.finding != nil {
		return out.Send(&clusterpb.CheckResponse{Body: &clusterpb.CheckResponse_Finding{Finding: f.finding}})
	}
	return out.Send(&clusterpb.CheckResponse{
		Body: &clusterpb.CheckResponse_Summary{Summary: &clusterpb.CheckSummary{Ranges: 1}},
	})
}

func (f *fakeCluster) Identity(context.Context, *clusterpb.IdentityRequest) (*clusterpb.IdentityResponse, error) {
	if f.restarts {
		f.starts++
	}
	return &clusterpb.IdentityResponse{NodeId: 3, Incarnation: f.starts}, nil
}

func (f *fakeCluster) Range(ctx context.Context, _ *etcdserverpb.RangeRequest) (*etcdserverpb.RangeResponse, error) {
	if hint := metadata.ValueFromIncomingContext(ctx, base.RouteHeader); len(hint) != 1 || hint[0] != "9.4" {
		return nil, status.Errorf(codes.Internal, "got route hint %v, want 9.4", hint)
	}
	return &etcdserverpb.RangeResponse{}, f.read
}

// newFakeCluster returns a cluster of two nodes. The first one is down, the second one is f.
func newFakeCluster(t *testing.T, f *fakeCluster) *cluster.Cluster {
	t.Helper()
	var addresses []string
	for range 2 {
		l, err := net.Listen("tcp", freeport.Address(t))
		if err != nil {
			t.Fatal(err)
		}
		addresses = append(addresses, l.Addr().String())
		if len(addresses) == 1 {
			if err := l.Close(); err != nil { // requests try the node that is down first
				t.Fatal(err)
			}
			continue
		}
		server := grpc.NewServer()
		clusterpb.RegisterClusterServer(server, f)
		etcdserverpb.RegisterKVServer(server, f)
		go func() { _ = server.Serve(l) }() // it ends with the server
		t.Cleanup(server.Stop)
	}
	return &cluster.Cluster{
		Nodes: []*cluster.Node{
			{Name: "node1", ClientAddr: addresses[0]},
			{Name: "node2", Index: 1, ClientAddr: addresses[1]},
		},
		Logger: slog.New(slog.DiscardHandler),
	}
}

const (
	opRunning = metapb.OperationState_OPERATION_STATE_RUNNING
	opDone    = metapb.OperationState_OPERATION_STATE_DONE
	opFailed  = metapb.OperationState_OPERATION_STATE_FAILED
)

// RunOperation distinguishes success, failure, timeout and refusal. A run fails if all operations of a nemesis were
// refused.
func TestRunOperation(t *testing.T) {
	for _, c := range []struct {
		name    string
		fake    *fakeCluster
		want    string
		refused bool
	}{
		{"done", &fakeCluster{states: []metapb.OperationState{opRunning, opDone}}, "", false},
		{"failed", &fakeCluster{states: []metapb.OperationState{opRunning, opFailed}}, "operation 7 failed", false},
		{"timeout", &fakeCluster{states: []metapb.OperationState{opRunning}}, "for a replica", false},
		{"refused", &fakeCluster{started: status.Error(codes.FailedPrecondition, "r4 would lose its quorum")},
			"r4 would lose its quorum", true},
	} {
		t.Run(c.name, func(t *testing.T) {
			cl := newFakeCluster(t, c.fake)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			err := cl.RunOperation(ctx, &metapb.Operation{})
			var no *cluster.Refusal
			if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) ||
				errors.As(err, &no) != c.refused {
				t.Fatalf("got error %v, want %q", err, c.want)
			}
			whyRefused, failed := cl.RecordOutcome("drain-one", err)
			if (whyRefused != "") != c.refused || (failed != nil) != (err != nil && !c.refused) {
				t.Errorf("recordOutcome: got %q, %v", whyRefused, failed)
			}
			r := &run{cluster: cl, report: &Report{}}
			r.checkOperations()
			if (len(r.report.Failures) > 0) != c.refused {
				t.Errorf("got failures %v, want some only if refused", r.report.Failures)
			}
		})
	}
}

// checkHealthy reports each unhealthy condition.
func TestCheckHealthyReportsProblems(t *testing.T) {
	healthy := func(c *cluster.Cluster, f *fakeCluster) {
		f.records, f.ranges = nil, nil
		d := &metapb.RangeDescriptor{RangeId: 5}
		for i, n := range c.Nodes {
			f.records = append(f.records, &metapb.NodeRecord{
				NodeId:  uint64(i + 1),
				Address: n.ClientAddr,
				State:   metapb.NodeState_NODE_STATE_ACTIVE,
			})
			d.Replicas = append(d.Replicas, &metapb.Replica{
				ReplicaId: uint64(i + 1),
				NodeId:    uint64(i + 1),
				Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			})
		}
		f.ranges = []*clusterpb.IndexedRange{{Keyspace: "default", Descriptor_: d}}
		f.running = []*metapb.Operation{{OpId: 3, State: opRunning, Waiting: "waiting because the disk of n4 is full"}}
	}
	for _, c := range []struct {
		property, want string
		damage         func(*fakeCluster)
	}{
		{"", "", func(*fakeCluster) {}},
		{"all nodes are healthy", "SUSPECT", func(f *fakeCluster) {
			f.records[1].State = metapb.NodeState_NODE_STATE_SUSPECT
		}},
		{"all nodes are healthy", "cordoned true", func(f *fakeCluster) { f.records[0].Cordoned = true }},
		{"replicas are on healthy nodes", "on n9", func(f *fakeCluster) {
			f.ranges[0].Descriptor_.Replicas[0].NodeId = 9
		}},
		{"replicas are on healthy nodes", "1 replicas", func(f *fakeCluster) {
			f.ranges[0].Descriptor_.Replicas = f.ranges[0].Descriptor_.Replicas[1:]
		}},
		{"no operation is stuck", "operation 3", func(f *fakeCluster) { f.running[0].Waiting = "" }},
		{"cairn debug check", "checksums differ", func(f *fakeCluster) {
			f.finding = &clusterpb.CheckFinding{What: "checksums differ"}
		}},
	} {
		t.Run(c.want, func(t *testing.T) {
			t.Parallel()
			f := &fakeCluster{}
			cl := newFakeCluster(t, f)
			healthy(cl, f)
			c.damage(f)
			r := &run{Options: Options{Limits: Limits{Recovery: 3 * time.Second}}, cluster: cl, report: &Report{}}
			r.checkConditions(t.Context(), r.cluster.HealthConditions())
			found := false
			for _, x := range r.report.Failures {
				found = found || x.Checker == c.property && strings.Contains(x.What, c.want)
			}
			if found != (c.property != "") || c.property == "" && len(r.report.Failures) > 0 {
				t.Errorf("got failures %+v, want %q of %q", r.report.Failures, c.want, c.property)
			}
		})
	}
}

// An error from the node itself is a response. Network errors, and a restart during the request, are errors.
func TestAskNode(t *testing.T) {
	fenced, err := status.New(codes.Unavailable, "n3 was removed").WithDetails(&clusterpb.Failure{
		Kind:   clusterpb.FailureKind_FAILURE_KIND_NOT_DONE,
		Fenced: true,
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name string
		fake *fakeCluster
		want *historypb.AskResponse // nil if an error is expected
	}{
		{"served", &fakeCluster{starts: 5}, &historypb.AskResponse{NodeId: 3, Incarnation: 5, Served: true}},
		{"fenced", &fakeCluster{starts: 5, read: fenced.Err()},
			&historypb.AskResponse{NodeId: 3, Incarnation: 5, Fenced: true, Refusal: "n3 was removed"}},
		{"broken", &fakeCluster{starts: 5, read: status.Error(codes.Unavailable, "connection reset")}, nil},
		{"another process", &fakeCluster{restarts: true}, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			cl := newFakeCluster(t, c.fake)
			got, err := cluster.Dialer{}.AskNode(t.Context(), &historypb.AskRequest{
				Address: cl.Nodes[1].ClientAddr, Keyspace: "k", Key: []byte("a"), RangeId: 9, Generation: 4,
			})
			if (err == nil) != (c.want != nil) || c.want.String() != got.String() && c.want != nil {
				t.Errorf("got %v, error %v, want %v", got, err, c.want)
			}
		})
	}
}

func TestCreateKeyspaceAcceptsEarlierAttempt(t *testing.T) {
	if id, err := newFakeCluster(t, &fakeCluster{}).CreateKeyspace(t.Context(), "application"); err != nil ||
		id != 101 {
		t.Errorf("got %s, error %v; want ks101", id, err)
	}
}
