package membership

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/sysrecords"
)

// A heartbeat reaches the leader of `sys`, from any node. A lost one ends with its timeout.
func TestHeartbeatReachesLeaderOfSys(t *testing.T) {
	c := routertest.New(t, 2, func(n *routertest.Node) {
		m := &Members{store: n.Store, router: n.Router, driver: noRollouts{}}
		var err error
		m.monitor, err = NewMonitor(MonitorConfig{
			Node:        n.ID,
			Incarnation: 1,
			Cluster:     heartbeatCluster{n.Router},
			Host:        m,
			Now:         n.Store.Now,
		})
		must(t, err)
		t.Cleanup(m.monitor.Stop)
		nodepb.RegisterMembershipServer(&n.Services, m)
	})
	records := make(map[base.NodeID]*metapb.NodeRecord)
	for id := range c.Nodes {
		records[id] = &metapb.NodeRecord{NodeId: uint64(id), Epoch: 7}
		key := string(sysrecords.NodeKey(uint64(id)))
		_, err := c.Nodes[1].Put(c.Context(), base.KeyspaceSys, key, string(routertest.Encode(records[id])))
		must(t, err)
	}
	for id, n := range c.Nodes {
		resp, by, err := heartbeatCluster{n.Router}.Heartbeat(c.Context(), &metapb.HeartbeatRequest{
			NodeId:      uint64(id),
			Incarnation: 1,
			Seq:         1,
		})
		if err != nil || by != 1 || !proto.Equal(resp.Own, records[id]) {
			t.Errorf("heartbeat of %s: got %v by %s, %v; want %v by n1", id, resp, by, err, records[id])
		}
	}
	var notLeader *base.NotLeader
	var moved *base.RangeMoved
	_, err := nodepb.NewMembershipClient(c.Nodes[1].Conn(2)).Heartbeat(c.Context(), &metapb.HeartbeatRequest{NodeId: 1})
	if !errors.As(err, &notLeader) && !errors.As(err, &moved) {
		t.Errorf("heartbeat to another node: got %v, want a NotLeader or RangeMoved", err)
	}

	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.Method == "Heartbeat" {
			return routertest.Lose
		}
		return routertest.Deliver
	})
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, by, err := heartbeatCluster{c.Nodes[2].Router}.Heartbeat(ctx, &metapb.HeartbeatRequest{NodeId: 2, Seq: 2})
	if err == nil || by != 0 {
		t.Errorf("lost heartbeat: got an answer by %s, %v; want an error", by, err)
	}
}

type noRollouts struct{}

func (noRollouts) OnHeartbeat(*metapb.HeartbeatRequest) *metapb.Targets { return nil }
