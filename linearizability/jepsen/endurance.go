package jepsen

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
)

// An endurance run (Config.Endurance) repeats short stages. After each it removes what the stage before has left, in
// the cluster and in the harness, and measures the nodes. Whatever grows nevertheless is a leak.

const (
	// survivors is the number of nodes whose processes are never ended, since a restart would hide their leaks. They
	// are the first ones.
	survivors = 2
	// enduranceStage is the length of a stage, and so the time between two measurements.
	enduranceStage = 20 * time.Second
	// enduranceHistory is the retention of automatic compaction. It exceeds a stage with a slow recovery, because
	// checkers need its revisions.
	enduranceHistory = 3 * time.Minute
	// enduranceSplits is how long ranges are split at the start of a stage, so that its transactions cross ranges.
	enduranceSplits = time.Second
	profilePort     = "7600"
)

// addEnduranceFlags makes all nodes compact their history, serve profiles, and keep their leaderships on a busy
// machine.
func (c *Cluster) addEnduranceFlags() error {
	addresses, err := c.otherAddresses(profilePort)
	if err != nil {
		return err
	}
	for i, n := range c.allNodes() {
		n.pprof = addresses[i]
		n.args = append(n.args, "--pprof", n.pprof, "--auto-compaction-retention", enduranceHistory.String(),
			"--support-interval", "250ms", "--support-duration", "1s")
	}
	return nil
}

// enduranceNemeses returns those of the given nemeses that end no node, and variants of the others that spare the
// survivors. Planned changes run without their limit on the latency of each call, which a long run on a shared machine
// would exceed by chance.
func enduranceNemeses(asked []Nemesis) (out []Nemesis) {
	mortal := func(_ context.Context, c *Cluster, r *base.Rand) ([]int, error) {
		return []int{survivors + int(r.Int63n(int64(c.Len()-survivors)))}, nil
	}
	variants := map[string]beginFunc{
		"kill-one": kill(mortal), "stop-one": stop(mortal), "replace-one": replace(mortal),
		"join-one": joinOne, "decommission-one": decommission("decommission-one", mortal),
	}
	harmless := []string{
		"pause-one", "pause-leader", "isolate-leader", "halves", "deaf-one", "clients-unanswered",
		"clock-step", "disk-slow", "moves", "kill-agent",
	}
	for _, n := range asked {
		if begin, ok := variants[n.Name]; ok {
			n.Begin = begin
		} else if !slices.Contains(harmless, n.Name) {
			continue
		}
		out = append(out, n)
	}
	return out
}

// planEndurance returns more stages than fit into length. The nemeses take turns in a fixed order, so that all parts of
// the run are alike.
func planEndurance(nemeses []Nemesis, length time.Duration, seed uint64) (stages []stage) {
	r := base.NewRand(seed)
	nemeses = shuffled(r, enduranceNemeses(nemeses))
	for i := range int(length/enduranceStage) + 1 {
		s := stage{Name: nemesisNone, Length: enduranceStage}
		if len(nemeses) > 0 {
			s = draw(r, nemeses[i%len(nemeses):][:1], enduranceStage)
		}
		s.Number = i
		s.Rounds = slices.Insert(s.Rounds, 0, round{
			Quiet:   time.Second,
			Nemeses: rangeNemeses()[:1],
			Hold:    enduranceSplits,
			Prelude: true,
		})
		stages = append(stages, s)
	}
	return stages
}

// endure runs stages until the time is over or one fails to recover. It returns the number of completed stages, and of
// those that were started.
func (r *run) endure(ctx context.Context, stages []stage) (ran, started int) {
	r.gauges = newGauges()
	r.report.Growth = r.gauges.all()
	for _, s := range stages {
		if time.Since(r.start) >= r.Length {
			break
		}
		earlier := r.unknown
		if !r.stage(ctx, s) {
			return ran, ran + 1
		}
		err := r.within(ctx, func(ctx context.Context) error { return r.forget(ctx, s.Number, earlier) })
		if err == nil {
			err = r.within(ctx, r.measure)
		}
		if err != nil {
			r.report.fail(s.Number, "endurance", "%v", err)
			return ran, ran + 1
		}
		ran++
	}
	for _, q := range r.report.Growth {
		if err := q.Check(); err != nil {
			r.report.fail(-1, "growth is bounded", "%v", err)
		}
	}
	return ran, ran
}

// forget checks and deletes the data of the stage before the given one, merges its ranges, and drops earlier, its
// writes with an unknown outcome. It deletes the files of the given stage if that has passed.
func (r *run) forget(ctx context.Context, number int, earlier []*linearizability.Op) error {
	r.unknown = slices.DeleteFunc(r.unknown, func(op *linearizability.Op) bool {
		return slices.ContainsFunc(earlier, func(e *linearizability.Op) bool { return e.Request == op.Request })
	})
	for _, k := range r.savedData {
		if k.stage == number {
			r.allowCompaction(k)
			continue
		}
		if err := k.checkUnchanged(ctx, r); err != nil {
			r.report.fail(k.stage, "data of earlier stages", "%v", err)
		}
		if err := eventually(ctx, func(ctx context.Context) error {
			return k.remove(ctx, r.endpoints()[0])
		}); err != nil {
			return fmt.Errorf("deleting the data of stage %d: %w", k.stage, err)
		}
	}
	r.savedData = slices.DeleteFunc(r.savedData, func(k stageData) bool { return k.stage != number })
	if rep := &r.report.Stages[number]; !r.report.failed(number) {
		for _, name := range append(rep.Pictures, rep.History) {
			if err := os.Remove(filepath.Join(r.Dir, name)); err != nil {
				return err
			}
		}
		rep.Pictures, rep.History = nil, ""
	}
	return eventually(ctx, func(ctx context.Context) error { return r.mergeExcept(ctx, stagePrefix(number)) })
}

// allowCompaction tells the checkers of the next stage that automatic compaction may reach the end of this one.
func (r *run) allowCompaction(k stageData) {
	if k.keyspace.group == nil {
		compact := &pb.CompactionRequest{Revision: k.content.revision}
		r.unknown = append(r.unknown, &linearizability.Op{Keyspace: uint64(k.keyspace.id), Request: compact})
	}
}

// remove deletes the data of a stage.
func (k stageData) remove(ctx context.Context, address string) error {
	from, to := []byte(k.prefix), prefixEnd(k.prefix)
	g := k.keyspace.group
	if g == nil {
		conn, err := dialer{}.dial(ctx, address, k.keyspace)
		if err != nil {
			return err
		}
		defer conn.close()
		_, err = conn.call(ctx, &pb.DeleteRangeRequest{Key: from, RangeEnd: to})
		return err
	}
	for _, id := range g.shards {
		found, err := g.kv.Do(ctx, id, &kvpb.Txn{ReadFrom: from, ReadTo: to})
		if err != nil {
			return err
		}
		txn := &kvpb.Txn{}
		for _, item := range found.Items {
			txn.Deletes = append(txn.Deletes, item.Key)
		}
		if _, err := g.kv.Do(ctx, id, txn); err != nil {
			return err
		}
	}
	return nil
}

// mergeExcept removes the boundaries in the keyspace with many ranges, except those with a prefix.
func (r *run) mergeExcept(ctx context.Context, prefix string) error {
	all, err := r.waitCovered(ctx)
	for _, rg := range slices.Backward(all) { // so that each range still has the end that was listed
		d := rg.Descriptor_
		if rg.Keyspace != manyRangesKeyspace || len(d.End) == 0 || strings.HasPrefix(string(d.End), prefix) {
			continue
		}
		err = errors.Join(err, r.cluster.callNode(ctx,
			0, changeTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
				did, err := merge(ctx, cl, d.Start)
				if err == nil {
					r.report.Stages[len(r.report.Stages)-1].Changes.add(did)
				}
				return err
			}))
	}
	return err
}
