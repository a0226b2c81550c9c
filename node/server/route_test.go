package server

import (
	"context"
	"errors"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/service"
)

// TestRouteTrailer: a client that states the assumed range gets the current route if it was wrong. etcd's clients state
// none.
func TestRouteTrailer(t *testing.T) {
	desc := &metapb.RangeDescriptor{
		RangeId:    7,
		KeyspaceId: 4,
		Generation: 3,
		Replicas:   []*metapb.Replica{{NodeId: 1}, {NodeId: 2}},
	}
	for _, c := range []struct {
		hint   string // empty: none
		leader base.NodeID
		want   string
	}{
		{"", 2, "no route"},
		{"7.3", 1, "no route"},
		{"7.4", 1, "no route"},
		{"7.2", 1, "r7 gen 3, leader n1 here, 2 addresses"},
		{"6.9", 1, "r7 gen 3, leader n1 here, 2 addresses"},
		{"0.0", 1, "r7 gen 3, leader n1 here, 2 addresses"},
		{"nonsense", 1, "r7 gen 3, leader n1 here, 2 addresses"},
		{"7.3", 2, "r7 gen 3, leader n2 elsewhere, 2 addresses"},
		{"7.3", 0, "r7 gen 3, leader n0 elsewhere, 2 addresses"},
	} {
		n := newFakeNode()
		n.records = []*metapb.NodeRecord{
			{NodeId: 1, Address: "a:1"},
			{NodeId: 2, Address: "a:2"},
			{NodeId: 3, Address: "a:3"},
		}
		n.location = router.Location{Range: desc, Local: true, Leader: c.leader}
		ctx := t.Context()
		if c.hint != "" {
			ctx = metadata.AppendToOutgoingContext(ctx, base.RouteHeader, c.hint)
		}
		var trailer metadata.MD
		if _, err := pb.NewKVClient(serveFake(t, n)).Range(ctx, &pb.RangeRequest{Key: []byte("a")},
			grpc.Trailer(&trailer)); err != nil {
			t.Fatal(err)
		}
		got := "no route"
		if raw := trailer.Get(base.RouteTrailer); len(raw) > 0 {
			r := &clusterpb.Route{}
			if err := proto.Unmarshal([]byte(raw[0]), r); err != nil {
				t.Fatal(err)
			}
			got = fmt.Sprintf("r%d gen %d, leader n%d %s, %d addresses",
				r.Range.RangeId, r.Range.Generation, r.LeaderNode,
				map[bool]string{true: "here", false: "elsewhere"}[r.Leads], len(r.Nodes))
		}
		if got != c.want {
			t.Errorf("hint %q, leader n%d: got %s, want %s", c.hint, c.leader, got, c.want)
		}
	}
}

func TestFailureOf(t *testing.T) {
	const (
		ambiguous = clusterpb.FailureKind_FAILURE_KIND_AMBIGUOUS
		notDone   = clusterpb.FailureKind_FAILURE_KIND_NOT_DONE
		refused   = clusterpb.FailureKind_FAILURE_KIND_REFUSED
	)
	for _, c := range []struct {
		err  error
		want clusterpb.FailureKind
	}{
		{&base.NotLeader{Range: 4}, notDone},
		{&base.RangeMoved{Range: 4}, notDone},
		{&route.NoRange{}, notDone},
		{&base.Refused{For: base.RefusedState, Reason: "too few nodes"}, refused},
		{base.ErrStopped, notDone},
		{membership.ErrNotInitialised, notDone},
		{&membership.Joining{}, notDone},
		{&base.Ambiguous{Cause: &base.NotLeader{}}, ambiguous},
		{&base.Ambiguous{Cause: base.ErrStopped}, ambiguous},
		{&base.Ambiguous{Cause: rpctypes.ErrGRPCCompacted}, ambiguous},
		{context.DeadlineExceeded, ambiguous},
		{context.Canceled, ambiguous},
		{service.ErrServerTimeout, ambiguous},
		{errors.New("x"), ambiguous},
		{status.Error(codes.Unavailable, "x"), ambiguous},
		{&base.Corruption{Cause: errors.New("x")}, ambiguous},
		{rpctypes.ErrGRPCCompacted, refused},
		{rpctypes.ErrFutureRev, refused},
		{&base.StaleGeneration{}, refused},
		{&base.Throttled{}, clusterpb.FailureKind_FAILURE_KIND_THROTTLED},
		{&base.SeveralRanges{}, clusterpb.FailureKind_FAILURE_KIND_SEVERAL_RANGES},
		{&base.NoKeyspace{Name: "x"}, clusterpb.FailureKind_FAILURE_KIND_NO_KEYSPACE},
	} {
		for _, err := range []error{c.err, fmt.Errorf("wrapped: %w", c.err)} {
			if got := failureOf(err).Kind; got != c.want {
				t.Errorf("failureOf(%v) = %v, want %v", err, got, c.want)
			}
		}
	}
}

// TestFailureDetails: only clients that state a route get the details. A failed step does not tell whether a call with
// several steps had an effect.
func TestFailureDetails(t *testing.T) {
	n := newFakeNode()
	n.err = &base.NotLeader{Range: 4}
	conn := serveFake(t, n)
	put := func(ctx context.Context) error {
		_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("a")})
		return err
	}
	for _, c := range []struct {
		name string
		err  error
		want string
	}{
		{"Put of Cairn's own client", put(ownClient(t.Context())), "FAILURE_KIND_NOT_DONE"},
		{"Put of another client", put(t.Context()), ""},
		{"CreateKeyspace", func() error {
			_, err := clusterpb.NewClusterClient(conn).CreateKeyspace(ownClient(t.Context()),
				&clusterpb.CreateKeyspaceRequest{Name: "x"})
			return err
		}(), "FAILURE_KIND_AMBIGUOUS"},
	} {
		got := ""
		for _, d := range status.Convert(c.err).Details() {
			got = d.(*clusterpb.Failure).Kind.String()
		}
		if got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}
