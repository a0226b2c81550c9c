package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/node/events"
)

// pagedEvents returns at most 100 events for a request, and has neither a status nor operations.
type pagedEvents struct {
	clusterpb.ClusterClient
	events []*clusterpb.Event
}

func (p *pagedEvents) ListEvents(
	_ context.Context, req *clusterpb.ListEventsRequest, _ ...grpc.CallOption,
) (*clusterpb.ListEventsResponse, error) {
	var matching []*clusterpb.Event
	for _, e := range p.events {
		if req.Filter == nil || events.Matches(req.Filter, e) {
			matching = append(matching, e)
		}
	}
	omitted := max(0, len(matching)-100)
	return &clusterpb.ListEventsResponse{Events: matching[omitted:], Omitted: uint64(omitted)}, nil
}

func (*pagedEvents) Status(
	context.Context, *clusterpb.StatusRequest, ...grpc.CallOption,
) (*clusterpb.StatusResponse, error) {
	return nil, errors.New("unavailable")
}

func (*pagedEvents) ListOperations(
	context.Context, *clusterpb.ListOperationsRequest, ...grpc.CallOption,
) (*clusterpb.ListOperationsResponse, error) {
	return nil, errors.New("unavailable")
}

func TestFiltersSelectStoriesWithoutChangingThem(t *testing.T) {
	client := &pagedEvents{}
	for i := range 251 {
		e := &clusterpb.Event{NodeId: 1, Seq: uint64(i), UnixMicros: int64(1e6 + i*1000), Group: "orders"}
		e.Shard, e.Kind, e.Message = new(uint32(i)), clusterpb.Kind_KIND_LEADER_CHANGED, "failover"
		e.Detail, e.PeerNodeId = clusterpb.Detail_DETAIL_PEER_DOWN, 3
		if i == 250 {
			e = &clusterpb.Event{NodeId: 2, UnixMicros: 9e6, Kind: clusterpb.Kind_KIND_OPERATION, Message: "cordon n1"}
		}
		client.events = append(client.events, e)
	}
	const failure = "1970-01-01T00:00:01.000Z  n3 failed; 250 shards have new leaders; it is back\n"
	const cordon = "1970-01-01T00:00:09.000Z  cordon n1\n"
	for i, c := range []struct {
		feed *storyFeed
		want string
	}{
		{&storyFeed{filter: &clusterpb.Filter{}}, failure + cordon},
		{&storyFeed{filter: &clusterpb.Filter{SinceUnixMicros: 1.2e6}}, failure + cordon},
		{&storyFeed{filter: &clusterpb.Filter{SinceUnixMicros: 2e6}}, cordon},
		{&storyFeed{filter: &clusterpb.Filter{}, limit: 1}, "omitted 1 older line: raise --limit\n" + cordon},
		{
			&storyFeed{filter: &clusterpb.Filter{Group: "orders", Shard: new(uint32(7))}, withSteps: true},
			failure + "    1970-01-01T00:00:01.007Z  n1  leader-changed  orders/7  failover from n3\n",
		},
	} {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			var got strings.Builder
			c.feed.client, c.feed.stderr = client, &got
			out := printer{Output: cli.Output{Writer: &got}, nodes: cli.DirectoryOf(nil)}
			if err := printFeed(t.Context(), client, c.feed, false /* follow */, out); err != nil {
				t.Fatal(err)
			}
			if got.String() != c.want {
				t.Errorf("got:\n%swant:\n%s", &got, c.want)
			}
		})
	}
}
