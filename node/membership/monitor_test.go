package membership

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

const (
	active  = metapb.NodeState_NODE_STATE_ACTIVE
	suspect = metapb.NodeState_NODE_STATE_SUSPECT
	failed  = metapb.NodeState_NODE_STATE_FAILED
)

func (w *healthWorld) expect(when string, id uint64, state metapb.NodeState, generation, epoch uint64) {
	w.t.Helper()
	if r := w.record(id); r.State != state || r.Generation != generation || r.Epoch != epoch {
		w.t.Errorf("%s: n%d: got %s, generation %d, epoch %d; want %s, %d, %d",
			when, id, r.State, r.Generation, r.Epoch, state, generation, epoch)
	}
}

// The leader of `sys` writes the states of the nodes, by the stored policy, and reports them to all nodes.
func TestSilentNodeBecomesSuspectThenFailed(t *testing.T) {
	w := newHealthWorld(t, 3)
	w.pass(10 * time.Second)
	for id := uint64(1); id <= 3; id++ {
		w.expect("all nodes send heartbeats", id, active, 1, 0)
	}
	w.put(sysrecords.PolicyKey(0), &metapb.PolicyRecord{Cluster: &metapb.ClusterPolicy{FailedAfterMillis: 20_000}})
	w.silent[3] = true
	w.pass(10 * time.Second)
	w.expect("n3 has been silent for 10 s", 3, suspect, 2, 0)
	nodes, by, age := w.monitors[2].Health()
	if len(nodes) != 3 || by != 1 || age != 0 || !strings.Contains(nodes[2].Why, "counts as failed after 20s") {
		t.Errorf(
			"health on n2: got %v from %s, %s old; want a current report of n1 on 3 nodes, with the time until n3 is failed",
			nodes, by, age)
	}
	w.pass(20 * time.Second)
	w.expect("n3 has been silent for 30 s", 3, failed, 3, 1)
	w.silent[3] = false
	w.pass(time.Second)
	if own := w.own[3]; own.GetState() != failed || own.GetEpoch() != 1 {
		t.Errorf("response to n3 after its return: got its record as %v, want it failed at epoch 1", own)
	}
}

// If a record has changed since a transition was decided, the transition is decided again. After a write with an
// ambiguous result it is not written twice.
func TestConcurrentRecordChangeIsKept(t *testing.T) {
	w := newHealthWorld(t, 3)
	w.pass(5 * time.Second)
	w.silent[3] = true
	w.beforeWrite = func() {
		r := proto.CloneOf(w.record(3))
		r.Cordoned, r.Generation = true, r.Generation+1
		w.put(sysrecords.NodeKey(3), r)
	}
	w.pass(10 * time.Second)
	w.expect("n3 is silent", 3, suspect, 3, 0)
	if !w.record(3).Cordoned {
		t.Error("the concurrent change was overwritten")
	}
	w.silent[3], w.ambiguous = false, true
	w.pass(10 * time.Second)
	w.expect("n3 has returned", 3, active, 4, 0)
}

func TestNewLeaderWaitsForWindow(t *testing.T) {
	w := newHealthWorld(t, 3)
	w.pass(10 * time.Second)
	w.silent[3] = true
	w.pass(3 * time.Second)
	w.term++
	w.pass(4 * time.Second)
	w.expect("4 s after a change of leader", 3, active, 1, 0)
	w.pass(5 * time.Second)
	w.expect("9 s after a change of leader", 3, suspect, 2, 0)

	w.term = 0
	if leads, err := w.monitors[1].step(); leads || err != nil {
		t.Errorf("step without leadership: got leads %t, error %v; want false", leads, err)
	}
	var notLeader *base.NotLeader
	if _, err := w.monitors[1].Heartbeat(&metapb.HeartbeatRequest{NodeId: 2}); !errors.As(err, &notLeader) {
		t.Errorf("heartbeat without leadership: got error %v, want NotLeader", err)
	}
}

func TestLargeClusterReportsHealthyNodesOnlyOnDemand(t *testing.T) {
	const nodes = 3 * smallCluster
	w := newHealthWorld(t, 2)
	for id := uint64(3); id <= nodes; id++ {
		w.put(sysrecords.NodeKey(id), &metapb.NodeRecord{NodeId: id, State: active, Generation: 1, Incarnation: 1})
	}
	w.pass(2 * time.Second)
	if got, by, _ := w.monitors[2].Health(); len(got) != 0 || by != 1 {
		t.Errorf("got reports on %d nodes from %s, want none from n1", len(got), by)
	}
	w.monitors[2].WantAllHealth(0)
	w.pass(time.Second)
	if got, _, _ := w.monitors[2].Health(); len(got) != nodes {
		t.Errorf("on demand: got reports on %d nodes, want %d", len(got), nodes)
	}
	w.pass(fullHealthFor + time.Second)
	if got, _, _ := w.monitors[2].Health(); len(got) != nodes-2 {
		t.Errorf("later: got reports on %d nodes, want the %d silent ones", len(got), nodes-2)
	}
}

// eventHost passes the events of a host to the test.
type eventHost struct {
	host
	own        chan *metapb.NodeRecord
	unanswered chan struct{}
}

func newEventHost(w *healthWorld, id uint64) eventHost {
	return eventHost{host{w, id}, make(chan *metapb.NodeRecord, 1), make(chan struct{}, 1)}
}

func (h eventHost) OnHeartbeat(own *metapb.NodeRecord, _ []*pb.AlarmMember) {
	select {
	case h.own <- own:
	default:
	}
}

func (h eventHost) OnUnanswered() {
	select {
	case h.unanswered <- struct{}{}:
	default:
	}
}

func TestMonitorSendsHeartbeats(t *testing.T) {
	w := newHealthWorld(t, 2)
	m, events := w.monitors[1], newEventHost(w, 1)
	m.cfg.Host = events
	m.Start()
	if own := await(t, events.own); own.GetNodeId() != 1 {
		t.Errorf("first response: got %v, want the record of n1", own)
	}
	m.Stop()
	if m.Load() == nil {
		t.Error("load after a heartbeat: got none")
	}
	if answered, unanswered := m.Beats(); answered == 0 || unanswered != 0 {
		t.Errorf("got %d answered and %d unanswered heartbeats, want some and 0", answered, unanswered)
	}
}

// OnUnanswered is called after each window without an answer.
func TestUnansweredHeartbeats(t *testing.T) {
	w := newHealthWorld(t, 1)
	w.term = 0 // no node leads `sys`
	events := newEventHost(w, 2)
	m, err := NewMonitor(MonitorConfig{
		Node: 2, Incarnation: 1, Cluster: heartbeats{w}, Host: events, Now: store.Now,
		Interval: time.Millisecond, Step: time.Millisecond, Table: liveness.Config{Window: 10 * time.Millisecond},
	})
	must(t, err)
	m.Start()
	defer m.Stop()
	await(t, events.unanswered)
	await(t, events.unanswered)
	if answered, unanswered := m.Beats(); answered != 0 || unanswered < 2 {
		t.Errorf("got %d answered and %d unanswered heartbeats, want 0 and at least 2", answered, unanswered)
	}
}

func TestMonitorConfigReportsAllErrors(t *testing.T) {
	cfg := MonitorConfig{Interval: 2 * time.Second}
	cfg.EnsureDefaults()
	err := cfg.Validate()
	for _, want := range []string{"missing Node, Cluster, Host or Now", "room for three heartbeats"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want one with %q", err, want)
		}
	}
}

// distantCluster needs more than base.HeartbeatTimeout to find the leader of sys, every time.
type distantCluster struct{ HeartbeatCluster }

func (distantCluster) Heartbeat(
	ctx context.Context, _ *metapb.HeartbeatRequest,
) (*metapb.HeartbeatResponse, base.NodeID, error) {
	select {
	case <-time.After(3 * base.HeartbeatTimeout / 2):
		return &metapb.HeartbeatResponse{}, 1, nil
	case <-ctx.Done():
		return nil, 0, ctx.Err()
	}
}

func TestHeartbeatTimeoutFollowsSlowLinks(t *testing.T) {
	cfg := newHealthWorld(t, 2).monitors[2].cfg
	synctest.Test(t, func(t *testing.T) {
		cfg.Cluster, cfg.Now = distantCluster{}, func() base.Instant { return base.Instant(time.Now().UnixNano()) }
		m, err := NewMonitor(cfg)
		must(t, err)
		if m.sendHeartbeat(1, nil) == nil {
			t.Error("the first heartbeat did not time out")
		}
		must(t, errors.Join(m.sendHeartbeat(2, nil), m.sendHeartbeat(3, nil)))
	})
}
