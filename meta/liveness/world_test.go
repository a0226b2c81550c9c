package liveness

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// failer is implemented by *testing.T and *rapid.T.
type failer interface {
	Fatal(...any)
	Fatalf(string, ...any)
}

// world simulates a cluster as the table sees it: nodes and links that may fail, and a leader of `sys` that receives
// the heartbeats of reachable nodes. Requested changes of records are written at once.
type world struct {
	t       failer
	now     base.Instant
	leader  uint64
	table   *Table
	policy  Policy
	records map[uint64]*metapb.NodeRecord
	down    map[uint64]bool
	cut     map[[2]uint64]bool // in either direction
	alone   map[uint64]bool    // shares no range with another node
	load    map[uint64]*metapb.NodeLoad
	epoch   map[uint64]uint64 // known to each node
	seq     uint64
	lost    bool // writes fail
	events  []string
}

func newWorld(t failer, nodes uint64) *world {
	w := &world{
		t:       t,
		leader:  1,
		policy:  PolicyOf(nil),
		records: map[uint64]*metapb.NodeRecord{},
		down:    map[uint64]bool{},
		cut:     map[[2]uint64]bool{},
		alone:   map[uint64]bool{},
		load:    map[uint64]*metapb.NodeLoad{},
		epoch:   map[uint64]uint64{},
	}
	for id := uint64(1); id <= nodes; id++ {
		w.records[id] = &metapb.NodeRecord{
			NodeId:      id,
			State:       metapb.NodeState_NODE_STATE_ACTIVE,
			Generation:  1,
			Incarnation: 1,
		}
	}
	w.lead(1)
	return w
}

// lead makes a node the leader of `sys`, with an empty table.
func (w *world) lead(id uint64) {
	table, err := New(Config{})
	if err != nil {
		w.t.Fatal(err)
	}
	w.leader, w.table = id, table
	w.tell()
}

func (w *world) tell() {
	var records []*metapb.NodeRecord
	for _, r := range w.records {
		records = append(records, r)
	}
	w.table.SetRecords(w.now, records)
}

func (w *world) carries(a, b uint64) bool {
	return !w.down[a] && !w.down[b] && (a == b || !w.cut[[2]uint64{min(a, b), max(a, b)}])
}

func (w *world) sever(a, b uint64, cut bool) { w.cut[[2]uint64{min(a, b), max(a, b)}] = cut }

// beat sends the heartbeats of all nodes that can.
func (w *world) beat() {
	w.seq++
	for id := range w.records {
		if !w.carries(id, w.leader) {
			continue
		}
		h := &metapb.HeartbeatRequest{
			NodeId:      id,
			Incarnation: w.records[id].Incarnation,
			Epoch:       w.epoch[id],
			Seq:         w.seq,
			Load:        w.load[id],
		}
		for other := range w.records {
			if other != id && !w.alone[id] && !w.alone[other] && !IsFinal(w.records[other].State) {
				h.Heard = append(h.Heard, &metapb.PeerReport{
					NodeId:    other,
					Supports:  w.carries(id, other),
					Supported: w.carries(id, other),
				})
			}
		}
		w.table.Heartbeat(w.now, h)
	}
}

// run advances the time, with one heartbeat and four steps per second.
func (w *world) run(d time.Duration) {
	for end := w.now.Add(d); w.now < end; {
		if w.now%base.Instant(time.Second) == 0 {
			w.beat()
		}
		w.step()
		w.now = w.now.Add(healthStep)
	}
}

func (w *world) step() {
	for _, x := range w.table.Step(w.now, int64(w.now)/1000, w.policy) {
		id := x.After.NodeId
		if !proto.Equal(x.Before, w.records[id]) {
			w.t.Fatalf("transition of n%d from %v, but its record is %v", id, x.Before, w.records[id])
		}
		if w.lost {
			continue
		}
		w.events = append(w.events, fmt.Sprintf("%s n%d is %s, generation %d, epoch %d: %s",
			time.Duration(w.now), id, StateName(x.After.State), x.After.Generation, x.After.Epoch, x.Reason))
		w.records[id] = x.After
	}
	w.tell()
}

// announce restarts a node, which then learns its epoch.
func (w *world) announce(id uint64) error {
	said := proto.CloneOf(w.records[id])
	said.Incarnation++
	r, err := Announce(w.records[id], said, "it has started", int64(w.now)/1000)
	if err != nil {
		return err
	}
	w.records[id], w.down[id], w.epoch[id] = r, false, r.Epoch
	w.tell()
	return nil
}
