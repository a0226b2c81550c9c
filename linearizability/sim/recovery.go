package sim

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/raftgroup"
)

// Time limits without faults, in simulated time. An election takes one to two seconds. A replica that is far behind may
// need a second snapshot after a timeout.
const (
	firstElectionLimit = 20 * time.Second
	recoverLimit       = 60 * time.Second
	quiesceLimit       = 10 * time.Second
)

// allHaveLeaders reports whether every range has a leader.
func (w *world) allHaveLeaders() bool {
	for _, r := range w.ranges {
		if w.leader(r) == nil {
			return false
		}
	}
	return true
}

// leader returns the node that leads a range in the highest term, or nil.
func (w *world) leader(r *rangeInfo) *node {
	var found *node
	var term uint64
	for _, n := range w.nodes {
		if n.process == nil {
			continue
		}
		if st, ok := n.process.driver.Status(r.id); ok && st.Role == raftgroup.Leader && st.Term > term {
			found, term = n, st.Term
		}
	}
	return found
}

// setup executes the setup requests of the workloads.
func (w *world) setup() bool {
	for _, r := range w.ranges {
		if r.workload == nil {
			continue
		}
		c := w.newClient(r, w.plan.Clients)
		for _, req := range r.workload.Setup() {
			op := w.doSync(c, req, false /* final */)
			if op == nil || op.Outcome != linearizability.OK {
				w.violate("liveness", "setup without faults: %v on %s failed: %s", req, r.id, errText(op))
				return false
			}
		}
	}
	return true
}

func errText(op *linearizability.Op) string {
	if op == nil {
		return "no response"
	}
	return op.Outcome.String() + ": " + op.Err
}

// checkRecovery runs after all faults were healed. Within recoverLimit each range must have a leader and identical
// replicas on the right nodes, and each node must serve clients.
func (w *world) checkRecovery() {
	w.clientsStopped = true
	if !w.await("end the clients' requests", 2*clientTimeout+10*w.plan.Think, w.clientsIdle) ||
		!w.await("converge after the faults", recoverLimit, w.converged) {
		return
	}
	for _, r := range slices.Clone(w.ranges) { // a merge may still complete
		if r.workload == nil {
			continue
		}
		for i := range w.nodes {
			c := w.newClient(r, w.plan.Clients+1+i)
			c.nodeIndex = i
			// No workload uses this key.
			req := &pb.PutRequest{Key: fmt.Appendf(nil, "\xffprobe%d", i), Value: []byte("x")}
			op := w.doSync(c, req, true /* final */)
			if op == nil || op.Outcome != linearizability.OK {
				w.violate("liveness", "after recovery: put on %s through node %d failed: %s", r.id, i+1, errText(op))
			}
		}
		c := w.newClient(r, w.plan.Clients)
		for _, req := range r.workload.Final() {
			op := w.doSync(c, req, true /* final */)
			if op == nil || op.Outcome != linearizability.OK {
				w.violate("liveness", "after recovery: %v on %s failed: %s", req, r.id, errText(op))
			}
		}
	}
	w.await("converge after the final requests", recoverLimit, w.converged)
	w.await("quiesce all ranges", quiesceLimit, w.quiescent)
}

// quiescent reports whether all leaders hold their leases and are quiescent.
func (w *world) quiescent() bool {
	for _, r := range w.ranges {
		l := w.leader(r)
		if l == nil {
			return false
		}
		st, _ := l.process.driver.Status(r.id)
		if !st.Quiescent || st.LeaseLeft <= 0 && !st.LeasePermanent {
			return false
		}
	}
	return true
}

// converged reports whether every range has a leader and exactly the wanted replicas, all up to date.
func (w *world) converged() bool { return w.whyNotConverged() == "" }

// whyNotConverged describes the first obstacle to convergence. It returns "" if there is none.
func (w *world) whyNotConverged() string {
	for _, n := range w.nodes {
		for i, o := range w.nodes {
			if p := n.process; p != nil && o.process != nil && i != n.index &&
				(p.peers.down[i] || w.now-p.peers.lastFrame[i] > 2*keepaliveInterval) {
				return fmt.Sprintf("%s has no connection to %s", n.id, o.id)
			}
		}
	}
	for _, r := range w.ranges {
		if what := w.whyRangeNotConverged(r); what != "" {
			return fmt.Sprintf("%s: %s", r.id, what)
		}
	}
	for _, r := range w.subsumed {
		for _, n := range w.nodes {
			if n.process == nil {
				return fmt.Sprintf("%s is down", n.id)
			}
			// An uninitialized replica is harmless.
			if _, err := n.process.eng.Get(keys.RangeDescriptor(r.id)); err == nil {
				return fmt.Sprintf("%s still has a replica of the subsumed range %s", n.id, r.id)
			}
		}
	}
	return ""
}

func (w *world) whyRangeNotConverged(r *rangeInfo) string {
	l := w.leader(r)
	if l == nil {
		return "no leader"
	}
	st, _ := l.process.driver.Status(r.id)
	switch {
	case st.Descriptor == nil || st.Applied != st.Last:
		return fmt.Sprintf("leader %s has applied %d of %d entries", l.id, st.Applied, st.Last)
	case desc.Joint(st.Descriptor):
		return "joint configuration: " + desc.Format(st.Descriptor)
	case desc.IsFrozen(st.Descriptor) || st.Descriptor.Absorbing != 0:
		return "unfinished merge: " + desc.Format(st.Descriptor)
	}
	if len(r.goal.Voters) > 0 {
		if step, done := change.Next(st.Descriptor, change.Observe(&st, nil), r.goal); !done {
			return fmt.Sprintf("voters must move to %v: %s", r.goal.Voters, step.Reason)
		}
	}
	for _, n := range w.nodes {
		if n.process == nil {
			return fmt.Sprintf("%s is down", n.id)
		}
		wanted := desc.ReplicaOn(st.Descriptor, n.id) != nil
		v := n.process.store.View(r.id)
		switch {
		case wanted && v == nil:
			return fmt.Sprintf("%s has no replica", n.id)
		case !wanted && v != nil:
			return fmt.Sprintf("%s still has a removed replica", n.id)
		case wanted && v.AppliedIndex != st.Last:
			return fmt.Sprintf("%s has applied %d of %d entries", n.id, v.AppliedIndex, st.Last)
		}
	}
	if !w.isPublished(st.Descriptor) {
		return "the index has an old descriptor, want " + desc.Format(st.Descriptor)
	}
	return ""
}

// isPublished reports whether the index has the current descriptor of a range.
func (w *world) isPublished(d *metapb.RangeDescriptor) bool { return desc.Equal(w.indexEntry(d), d) }

// indexEntry returns the index entry for the range that starts where d does, as applied by the index's leader; nil if
// there is none. The entry of the index range itself would be in root, which is not simulated: its newest descriptor is
// returned instead.
func (w *world) indexEntry(d *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	if base.KeyspaceID(d.KeyspaceId) == base.KeyspaceMeta {
		return w.newestDescriptor(w.indexRange)
	}
	l := w.leader(w.indexRange)
	if l == nil {
		return nil
	}
	out := &pb.RangeResponse{}
	start, end := route.IndexSpan(base.KeyspaceID(d.KeyspaceId), d.Start)
	err := l.process.store.Read(w.indexRange.id, &pb.RangeRequest{Key: start, RangeEnd: end, Limit: 1}, out)
	if err != nil || len(out.Kvs) != 1 {
		return nil
	}
	got := &metapb.RangeDescriptor{}
	if err := proto.Unmarshal(out.Kvs[0].Value, got); err != nil {
		w.violate("index", "%s: decode the index entry: %v", base.RangeID(d.RangeId), err)
		return nil
	}
	return got
}

// check runs the final checks on the cluster and the histories.
func (w *world) check() {
	for _, r := range w.ranges {
		for _, n := range w.nodes {
			if n.process != nil && n.process.store.View(r.id) != nil {
				w.rules.compareChecksum(n, n.process.eng, r.id)
			}
		}
		if r.workload == nil {
			continue
		}
		w.setLogPositions(r)
		for _, c := range r.workload.Checkers() {
			for _, v := range c.Check(r.history) {
				w.violate(v.Checker, "%s: %s%s", r.id, v.What, describeOps(v.Ops))
			}
		}
	}
}

// setLogPositions records the log position of each write, which only speeds up the checkers.
func (w *world) setLogPositions(r *rangeInfo) {
	for _, op := range r.history.Ops {
		sum, sent := w.commands[op]
		place, applied := w.rules.position(r.keyspace, sum)
		switch {
		case sent && applied:
			op.Position = place
		case op.Outcome == linearizability.Unknown:
			op.Position = -1
		}
	}
}

// describeOps formats some operations of a violation.
func describeOps(ops []*linearizability.Op) (s string) {
	for i, op := range ops {
		if i == 8 {
			return s + fmt.Sprintf("; %d more", len(ops)-i)
		}
		s += fmt.Sprintf("\n    client %d [%d, %d] %s: %T %v -> %v %s",
			op.Client, op.Invoked, op.Returned, op.Outcome, op.Request, op.Request, op.Response, op.Err)
	}
	return s
}
