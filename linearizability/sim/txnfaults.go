package sim

import (
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
)

// Faults that aim at transactions over several ranges.

var txnKinds = []kind{
	{"split-txn", splitMergeClass, "split a range between the keys of a recent transaction",
		drawSplit, func(in *injector, f *Fault) (func(), bool) {
			return nil, in.splitTxn(f)
		}},
	{"crash-coordinator", crashPointClass, "crash nodes at a step of a transaction that they coordinate or recover",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawSplit(r, p, f)
			f.For = between(r, 500*time.Millisecond, 4*time.Second)
		}, func(in *injector, f *Fault) (func(), bool) {
			disarm := in.armCrashes(txnStep, f.Amount)
			for _, n := range in.world.nodes {
				if p := n.process; p != nil && p.crashPoint == txnStep {
					p.crashCountdown = 1 + in.rand.Int63n(16)
				}
			}
			return disarm, true
		}},
}

// drawTxns adds a workload with cross-range transactions to some of the plans that have faults. It also adds splits,
// merges and crashes of coordinators. It uses a separate random stream.
func drawTxns(p *Plan, only Filter) {
	r := base.NewRand(mix(p.Seed + 2<<40))
	if !only.Txns && (r.Int63n(4) > 0 || p.Ranges < 2 || len(p.Faults) == 0) || !only.allows(splitMergeClass) {
		return
	}
	names := []string{"cross-append", "cross-bank", "cross-snapshot", "cross-snapshot"}
	p.Workload[p.Ranges-1] = names[r.Int63n(int64(len(names)))]
	add := func(n int64, k *kind, from, to time.Duration) {
		for range n {
			f := Fault{Kind: k.Kind, At: between(r, from, to)}
			k.draw(r, p, &f)
			if only.allows(k.Class) {
				p.Faults = append(p.Faults, f)
			}
		}
	}
	add(4, &txnKinds[0], p.Length/50, p.Length/8)
	add(r.Int63n(10), &txnKinds[0], 0, p.Length)
	add(r.Int63n(8), &mergeKinds[0], p.Length/8, p.Length)
	add(r.Int63n(4), &txnKinds[1], p.Length/8, p.Length)
}

// splitTxn picks a key that a recent transaction has written, and splits its range directly after that key.
func (in *injector) splitTxn(f *Fault) (proposed bool) {
	w := in.world
	at := slices.IndexFunc(w.ranges, func(r *rangeInfo) bool { return r.crossesRanges })
	if at < 0 {
		return false
	}
	var keys [][]byte
	ops := w.ranges[at].history.Ops
	for _, op := range ops[max(0, len(ops)-20):] {
		t, _ := op.Request.(*pb.TxnRequest)
		for _, o := range t.GetSuccess() {
			if put := o.GetRequestPut(); put != nil {
				keys = append(keys, append(slices.Clip(put.Key), 0))
			}
		}
	}
	if len(keys) == 0 {
		return false
	}
	key := keys[f.Amount%int64(len(keys))]
	r := w.byID[base.RangeID(w.descriptor(w.ranges[at].keyspace, key).GetRangeId())]
	if r == nil {
		return false
	}
	if l := w.leader(r); l != nil && l.pauses == 0 {
		l.process.do(func() { proposed = l.process.ranges.splitAt(r, key) })
	}
	return proposed
}
