package sim

import (
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/ranges"
)

// This file has faults that strike at one step of a merge:
//   - The node that drives the merge stalls until another driver takes over.
//   - A node with a stalled disk crashes right after it has confirmed the final state of the right range.
//   - The leader of the right range does not learn that the range was subsumed, and clients read from it.

// mergeHook is called before each proposal and confirmation of a merge. It returns how long to delay the step, and
// whether it has injected its fault.
type mergeHook struct {
	right      base.RangeID
	beforeStep func(s *change.MergeStep) (wait time.Duration, hit bool)
}

// mergeStepDelay runs the hooks for a step of a merge, and returns the delay of the step.
func (w *world) mergeStepDelay(s *change.MergeStep) (wait time.Duration) {
	for _, a := range slices.Clone(w.mergeHooks) {
		confirms := s.Confirm != nil && s.Confirm.Range == a.right
		merges := s.Propose != nil &&
			base.RangeID(s.Propose.Command.GetMerge().GetRight().GetDescriptor_().GetRangeId()) == a.right
		if confirms || merges {
			more, _ := a.beforeStep(s)
			wait = max(wait, more)
		}
	}
	return wait
}

var mergeStepKinds = []kind{
	{"merge-nap", splitMergeClass, "stall the driver of a merge before its last step, until another driver takes over",
		drawMergeFault, faultAtMergeStep(stallMergeDriver)},
	{"confirm-torn", crashPointClass,
		"stall a disk when a range is frozen for a merge, and crash the node after its confirmation",
		drawMergeFault, faultAtMergeStep(crashAfterConfirm)},
	{"merge-read", splitMergeClass, "block the applies of the subsumed range's leader, and read from it",
		drawMergeFault, faultAtMergeStep(readDuringMerge)},
}

func drawMergeFault(r *base.Rand, p *Plan, f *Fault) {
	drawMerge(r, p, f)
	f.For = between(r, 8*time.Second, 12*time.Second)
}

// mergeFaultDuration limits the duration of a fault at a merge step.
const mergeFaultDuration = 2 * time.Second

// faultAtMergeStep merges two ranges with different leaders, and injects a fault at a step. newHook returns the hook
// that injects the fault, and a function that ends it. The right range must be the last of its keyspace, so that it has
// a key that no workload uses.
func faultAtMergeStep(
	newHook func(in *injector, f *Fault, left, right *rangeInfo) (hook *mergeHook, undo func()),
) func(in *injector, f *Fault) (func(), bool) {
	return func(in *injector, f *Fault) (func(), bool) {
		w := in.world
		pairs := slices.DeleteFunc(w.adjacentRanges(), func(p [2]*rangeInfo) bool {
			return len(w.newestDescriptor(p[1]).End) > 0
		})
		if len(pairs) == 0 {
			return nil, false
		}
		left, right := pairs[f.Range%len(pairs)][0], pairs[f.Range%len(pairs)][1]
		hook, undo := newHook(in, f, left, right)
		w.mergeHooks = append(w.mergeHooks, hook)
		ended, injected := false, false
		end := func() {
			if !ended {
				ended = true
				w.mergeHooks = slices.DeleteFunc(w.mergeHooks, func(o *mergeHook) bool { return o == hook })
				undo()
			}
		}
		inject := hook.beforeStep
		hook.beforeStep = func(s *change.MergeStep) (time.Duration, bool) {
			wait, injectedNow := inject(s)
			if injectedNow {
				injected = true
				w.queue.put(w.now+wait+mergeFaultDuration, end)
			}
			return wait, injectedNow
		}
		w.retry(func() bool {
			if ended || in.healed || w.merged[left.id] || w.merged[right.id] {
				return true
			}
			if !injected && in.ensureDifferentLeaders(left, right) {
				in.mergeNow(left, right)
			}
			return injected
		}, 300 /* retries */)
		return end, true
	}
}

// ensureDifferentLeaders reports whether two ranges have different leaders. If not, it transfers the leadership of the
// right one.
func (in *injector) ensureDifferentLeaders(left, right *rangeInfo) bool {
	l, r := in.world.leader(left), in.world.leader(right)
	if l == nil || r == nil || r.pauses > 0 || l.pauses > 0 {
		return false
	}
	if l != r {
		return true
	}
	st, _ := r.process.driver.Status(right.id)
	for _, n := range change.Voters(st.Descriptor) {
		if n != r.id {
			r.process.do(func() {
				r.process.store.Transfer(right.id, base.ReplicaID(desc.ReplicaOn(st.Descriptor, n).ReplicaId))
			})
			break
		}
	}
	return false
}

// mergeNow starts a merge at the leader of the left range. If the ranges have replicas on different nodes, it moves
// them instead.
func (in *injector) mergeNow(left, right *rangeInfo) {
	w := in.world
	l, r := w.newestDescriptor(left), w.newestDescriptor(right)
	if desc.Mergeable(l, r) != nil {
		if on := change.Voters(l); !desc.SameNodes(l, r) && !desc.IsFrozen(r) && len(on) == 3 {
			left.relocate(on...)
			right.relocate(on...)
		}
		return
	}
	n := w.leader(left)
	n.process.do(func() { n.process.ranges.merge(change.BeginMerge(l, r), func(*change.MergeDone) {}) })
}

// stallMergeDriver delays the last step of a merge until another driver has had time to finish it.
func stallMergeDriver(in *injector, f *Fault, _, right *rangeInfo) (*mergeHook, func()) {
	stalled := false
	return &mergeHook{right.id, func(s *change.MergeStep) (time.Duration, bool) {
		if s.Propose == nil || stalled {
			return 0, false
		}
		stalled = true
		in.world.count("merges with a stalled driver")
		return ranges.MergeFreezeTimeout + time.Duration(f.Amount>>12%3000)*time.Millisecond, true
	}}, func() {}
}

// crashAfterConfirm stalls the disk of a follower as soon as it has applied the freeze, and crashes the node after its
// confirmation. The confirmed state must survive.
func crashAfterConfirm(in *injector, _ *Fault, left, right *rangeInfo) (*mergeHook, func()) {
	w := in.world
	stalled, ended := (*node)(nil), false
	a := &mergeHook{right.id, func(s *change.MergeStep) (time.Duration, bool) {
		if s.Confirm == nil || stalled != nil || s.Confirm.Need != len(s.Confirm.Nodes) {
			return 0, false
		}
		for _, id := range s.Confirm.Nodes {
			n := w.node(id)
			if n == w.leader(left) || n == w.leader(right) || n.process == nil || n.process.crashPoint != "" {
				continue
			}
			w.retryEvery(50*time.Microsecond, func() bool {
				if ended || n.process == nil || n.process.crashPoint != "" {
					return true
				}
				v := n.process.store.View(right.id)
				if v == nil || desc.Generation(v.Descriptor) < s.Confirm.Generation {
					return false
				}
				w.count("disks stalled before a merge confirmation")
				stalled = n
				n.slow.stall(w.now)
				n.process.crashPoint, n.process.crashCountdown, n.process.crashLoss = afterConfirm, 1, 100
				return true
			}, 1000 /* retries */)
			return 0, true
		}
		return 0, false
	}}
	return a, func() {
		ended = true
		if stalled == nil {
			return
		}
		stalled.slow.resume(stalled.world.now)
		if p := stalled.process; p != nil {
			if p.crashPoint == afterConfirm {
				p.crashPoint = ""
			}
			p.wake()
			return
		}
		restart(stalled)
	}
}

// afterConfirm is the crash point after a node has confirmed that it has the final state of a frozen range.
const afterConfirm = "after confirm"

// readDuringMerge blocks the applies of the right range's leader during the merge. Then a client writes a key at the
// left range's leader, and another reads it from the blocked node.
func readDuringMerge(in *injector, f *Fault, left, right *rangeInfo) (*mergeHook, func()) {
	w := in.world
	var stalled *node
	a := &mergeHook{right.id, func(s *change.MergeStep) (time.Duration, bool) {
		l, r := w.leader(left), w.leader(right)
		if s.Propose == nil || stalled != nil || l == nil || r == nil || l == r {
			return 0, false
		}
		stalled = r
		stalled.slow.applyStalls++
		w.onSubsumed = append(w.onSubsumed, func(*rangeInfo, []byte) bool {
			if w.merged[right.id] {
				w.writeThenRead(left, l, r, f)
			}
			return w.merged[right.id]
		})
		return 0, true
	}}
	return a, func() {
		if stalled == nil {
			return
		}
		stalled.slow.applyStalls--
		if p := stalled.process; p != nil {
			p.wake()
		}
	}
}

// writeThenRead writes an unused key at one node, and reads it at another.
func (w *world) writeThenRead(r *rangeInfo, writeNode, readNode *node, f *Fault) {
	key := []byte("\xffprobed")
	value := []byte{byte(f.Amount)}
	w.requestAt(r, writeNode, &pb.PutRequest{Key: key, Value: value}, func(op *linearizability.Op) {
		if op.Outcome != linearizability.OK {
			return
		}
		written := op.Response.(*pb.PutResponse).Header.Revision
		w.requestAt(r, readNode, &pb.RangeRequest{Key: key}, func(op *linearizability.Op) {
			w.count("reads at a node unaware of a merge")
			if resp, ok := op.Response.(*pb.RangeResponse); ok &&
				(len(resp.Kvs) == 0 || resp.Kvs[0].ModRevision < written) {
				w.violate("reads are linearizable", "read %q at %s: missed the write at revision %d: %v",
					key, readNode.id, written, proto.Message(resp))
			}
		})
	})
}
