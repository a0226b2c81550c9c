package sim

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/raftgroup"
)

// Rollouts: the product's Driver (meta/rollout) runs on the leader of the index, beside the health table. This file replaces node/ops, and delivery.go replaces
// node/delivery. The world stores the records, but reading and writing them each need a quorum of the index.

// rollouts holds what an operator has rolled out. The operations are in the systemTable.
type rollouts struct {
	w        *world
	rand     *base.Rand
	document *metapb.Document
	binaries []string         // installed on all nodes
	flaws    map[string]flaw  // by version
	canaries map[string]*node // the first node that tried a version
	last     *rollout.State
	spared   int // number of nodes, from the first, that are never restarted
}

// flaw is what is wrong with a version.
type flaw int

const (
	flawless    flaw = iota
	refused          // by the database, or the launcher
	unhealthy        // the database reports a problem
	halfApplied      // the database reads other settings back; only for documents
)

const (
	firstBinary     = "0.2.0"
	rolloutInterval = 500 * time.Millisecond
	surveyTimeout   = time.Second
	// rolloutStretch makes plans longer, because a batch takes about 20 s.
	rolloutStretch = 3
)

// drawRollouts adds rollouts to a plan with schedulers. It draws nothing, so the seed keeps its faults.
func drawRollouts(p *Plan, only Only) {
	if p.Rollouts = only.Rollouts; !p.Rollouts {
		return
	}
	p.Length, p.Think = rolloutStretch*p.Length, rolloutStretch*p.Think
	for i := range p.Faults {
		p.Faults[i].At *= rolloutStretch
	}
}

func newRollouts(w *world) *rollouts {
	return &rollouts{w: w, rand: w.stream("rollouts"), document: &metapb.Document{Name: "storage", Stable: 1}, binaries: []string{firstBinary},
		flaws: map[string]flaw{}, canaries: map[string]*node{}, last: &rollout.State{}}
}

// state returns the current records. It returns the same pointer until one of them changes.
func (r *rollouts) state() *rollout.State {
	s := r.w.sys
	if !slices.Equal(r.last.Nodes, s.records) || !slices.Equal(r.last.Operations, s.ops) {
		r.last = &rollout.State{Revision: r.last.Revision + 1, Version: base.VersionRollouts, Operations: slices.Clone(s.ops), Nodes: slices.Clone(s.records),
			Documents: []*metapb.Document{r.document}}
	}
	return r.last
}

// put stores an operation, unless it is nil.
func (r *rollouts) put(op *metapb.Operation, what string) {
	if op == nil {
		return
	}
	w, s := r.w, r.w.sys
	if int(op.OpId) > len(s.ops) {
		s.ops = append(s.ops, nil)
	}
	s.ops[op.OpId-1], s.lastChange = op, w.now
	w.tracef("operation %d (%s): %s", op.OpId, operation.Describe(op), what)
	r.checkDomains()
}

// operate starts, pauses, resumes and cancels rollouts at random. When the faults are over, it only resumes them.
func (r *rollouts) operate() {
	w, active := r.w, r.state().Rollouts()
	micros := w.now.Microseconds()
	for _, op := range active {
		switch x := r.rand.Int63n(200); {
		case op.State == metapb.OperationState_OPERATION_STATE_PAUSED && (x < 40 || w.clientsStopped):
			r.put(rollout.Resume(op, micros), "resumed")
		case w.clientsStopped:
		case x == 0:
			r.put(rollout.Pause(op, micros), "paused")
		case x == 1:
			r.put(rollout.Cancel(op, micros), "cancelled")
		}
	}
	if !w.clientsStopped && (len(active) == 0 || r.rand.Int63n(40) == 0) {
		r.start()
	}
	w.queue.put(w.now+time.Second, r.operate)
}

func (r *rollouts) start() {
	id := uint64(len(r.w.sys.ops) + 1)
	asked := &metapb.Rollout{Policy: &metapb.RolloutPolicy{BakeMillis: 3000, DeadlineMillis: 20_000}}
	for _, n := range r.state().Members() { // half of the nodes, to keep runs short; rollouts of settings have no scope
		if r.rand.Int63n(2) == 0 && int(n.NodeId) > r.spared {
			asked.Scope = append(asked.Scope, n.NodeId)
		}
	}
	if r.spared > 0 && len(asked.Scope) == 0 { // it would mean all nodes
		return
	}
	switch bad := flaw(max(0, r.rand.Int63n(8)-4)); r.rand.Int63n(3) {
	case 0:
		asked.Kind, asked.Document, asked.To = metapb.RolloutKind_ROLLOUT_KIND_CONFIG, r.document.Name, id+1
		r.flaws[settingsVersion(asked.To)] = bad
	case 1:
		asked.Kind = metapb.RolloutKind_ROLLOUT_KIND_RESTART
	default:
		asked.Kind, asked.Binary = metapb.RolloutKind_ROLLOUT_KIND_UPGRADE, fmt.Sprint("0.2.", len(r.binaries))
		r.binaries, r.flaws[asked.Binary] = append(r.binaries, asked.Binary), min(bad, unhealthy)
	}
	if op, err := rollout.Start(asked, id, r.state(), r.w.now.Microseconds()); err == nil { // otherwise another one is in its way
		r.put(op, "started")
	}
}

func settingsVersion(number uint64) string { return fmt.Sprint("v", number) }

// rolloutDriver steps the rollouts while its process leads the index. A deposed leader answers heartbeats until it notices.
type rolloutDriver struct {
	p      *process
	driver *rollout.Driver
	term   uint64
}

// current returns the driver of this term, or nil.
func (d *rolloutDriver) current() *rollout.Driver {
	st, ok := d.p.driver.Status(d.p.n.w.meta.id)
	if !ok || st.Role != raftgroup.Leader {
		d.driver = nil
	} else if d.driver == nil || d.term != st.Term {
		d.driver, d.term = rollout.NewDriver(d.p.store.Now()), st.Term
		d.p.n.w.count("rollout drivers started")
	}
	return d.driver
}

func (d *rolloutDriver) onHeartbeat(h *metapb.HeartbeatRequest) *metapb.Targets {
	if d == nil || d.current() == nil {
		return nil
	}
	return d.driver.OnHeartbeat(d.p.store.Now(), h)
}

// tick reads the records, surveys the ranges, and commits a step. Faults can hit between any two of these.
func (d *rolloutDriver) tick() {
	p, r, driver := d.p, d.p.n.w.rollouts, d.current()
	if driver == nil {
		d.again()
		return
	}
	d.withQuorum(func() {
		if d.current() != driver {
			d.again()
			return
		}
		read := r.state()
		driver.SetState(p.store.Now(), read)
		p.survey(driver.NeedsSurvey(p.store.Now()), func(s *survey) {
			c := driver.Step(p.store.Now(), p.n.wall.read(r.w.now).Sub(0).Microseconds(), s)
			if c == nil {
				d.again()
				return
			}
			d.withQuorum(func() {
				r.commit(read, c)
				d.again()
			})
		})
	})
}

func (d *rolloutDriver) again() { d.p.later(rolloutInterval, d.tick) }

// withQuorum calls f when a quorum of the index has answered. If none does, it starts the next tick instead.
func (d *rolloutDriver) withQuorum(f func()) {
	p := d.p
	p.store.ReadIndex(p.n.w.meta.id, p.store.Now().Add(surveyTimeout), func(_ proto.Message, err error) {
		if err != nil {
			f = d.again
		}
		p.callbacks = append(p.callbacks, f)
	})
}

func (r *rollouts) commit(read *rollout.State, c *rollout.Change) {
	if r.state() != read {
		r.w.count("rollout steps outdated")
		return
	}
	if c.Document != nil {
		r.document = c.Document
	}
	r.put(c.Op, c.What)
	r.checkStep(c.Op)
}

// survey implements rollout.Survey with the reports of the leaders.
type survey struct {
	began    base.Instant
	ranges   []base.RangeID
	reports  map[base.RangeID]rangeReport
	answered map[base.NodeID]bool
}

type rangeReport struct {
	descriptor *metapb.RangeDescriptor
	leader     base.NodeID
	term       uint64
	behind     []base.NodeID
}

// survey asks all nodes, if that is needed, and calls done.
func (p *process) survey(needed bool, done func(*survey)) {
	w := p.n.w
	s := &survey{began: p.store.Now(), reports: map[base.RangeID]rangeReport{}, answered: map[base.NodeID]bool{}}
	if !needed {
		done(s)
		return
	}
	for _, r := range w.ranges {
		s.ranges = append(s.ranges, r.id)
	}
	left := len(w.nodes)
	for _, n := range w.nodes {
		p.rpc(n.id, surveyTimeout, func(q *process) (any, error) { return q.rangeReports(), nil }, func(a any, err error) {
			s.answered[n.id] = err == nil
			for _, r := range as[[]rangeReport](a) {
				if id := base.RangeID(r.descriptor.RangeId); r.term > s.reports[id].term {
					s.reports[id] = r
				}
			}
			if left--; left == 0 {
				done(s)
			}
		})
	}
}

func (p *process) rangeReports() (out []rangeReport) {
	for _, id := range p.store.Ranges() {
		if st, ok := p.driver.Status(id); ok && st.Role == raftgroup.Leader && st.Descriptor != nil {
			r, seen := rangeReport{descriptor: st.Descriptor, leader: p.n.id, term: st.Term}, p.ranges.observe(&st)
			for _, rep := range st.Descriptor.Replicas {
				node, replica := base.NodeID(rep.NodeId), base.ReplicaID(rep.ReplicaId)
				caughtUp := slices.ContainsFunc(st.Progress, func(p raftgroup.Progress) bool {
					return p.Replica == replica && p.Match+change.CaughtUpEntries >= st.Last
				})
				if node != p.n.id && (!caughtUp || slices.Contains(seen.Down, node) || slices.Contains(seen.Lagging, replica)) {
					r.behind = append(r.behind, node)
				}
			}
			out = append(out, r)
		}
	}
	return out
}

// Began implements rollout.Survey.
func (s *survey) Began() base.Instant { return s.began }

// Unsafe implements rollout.Survey.
func (s *survey) Unsafe(nodes []uint64, _ bool) string {
	for _, id := range s.ranges {
		r, ok := s.reports[id]
		if !ok {
			return fmt.Sprintf("%s has no leader", id)
		}
		affected := slices.ContainsFunc(r.descriptor.Replicas, func(p *metapb.Replica) bool { return slices.Contains(nodes, p.NodeId) })
		if affected && !hasQuorum(r.descriptor, func(n base.NodeID) bool {
			return s.answered[n] && !slices.Contains(r.behind, n) && !slices.Contains(nodes, uint64(n))
		}) {
			return desc.Format(r.descriptor) + " would lose its quorum"
		}
	}
	return ""
}

// Behind implements rollout.Survey.
func (s *survey) Behind(node uint64) string {
	for _, id := range s.ranges {
		if r := s.reports[id]; slices.Contains(r.behind, base.NodeID(node)) && slices.Contains(change.Voters(r.descriptor), base.NodeID(node)) {
			return id.String()
		}
	}
	return ""
}

// Leaders implements rollout.Survey.
func (s *survey) Leaders(node uint64) (n uint64) {
	for _, id := range s.ranges {
		if s.reports[id].leader == base.NodeID(node) {
			n++
		}
	}
	return n
}

// Holders implements rollout.Survey. Every simulated node tries the documents, whatever it holds.
func (s *survey) Holders(string) []uint64 { return nil }

// ShardLeaders implements rollout.Survey. The order of the nodes does not matter to the simulator's rules.
func (s *survey) ShardLeaders() []uint64 { return nil }
