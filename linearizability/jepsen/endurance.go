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
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// An endurance run (Config.Endurance) repeats short stages. After each stage, it removes the data of the previous stage
// from the cluster and from the harness, and measures the nodes. A quantity that keeps growing nevertheless is a leak.

const (
	// enduranceStage is the length of a stage, and so the time between two measurements.
	enduranceStage = 20 * time.Second
	// enduranceSplits is how long ranges are split at the start of a stage, so that its transactions cross ranges.
	enduranceSplits = time.Second
)

// planEndurance returns enough stages to fill length; endure stops when the time is over. The nemeses take turns in a
// fixed order, so that all parts of the run are alike.
func planEndurance(nemeses []nemesis.Nemesis, length time.Duration, seed uint64) (stages []stage) {
	r := base.NewRand(seed)
	nemeses = shuffled(r, nemesis.ForEndurance(nemeses))
	for i := range int(length/enduranceStage) + 1 {
		s := stage{Name: nemesisNone, Length: enduranceStage}
		if len(nemeses) > 0 {
			s = drawStage(r, nemeses[i%len(nemeses):][:1], enduranceStage)
		}
		s.Number = i
		s.Rounds = slices.Insert(s.Rounds, 0, round{
			Quiet:        time.Second,
			Nemeses:      nemesis.OfRanges()[:1],
			Hold:         enduranceSplits,
			SkipRecovery: true,
		})
		stages = append(stages, s)
	}
	return stages
}

// endure runs stages until the time is over or the cluster fails to recover. It returns the numbers of completed and of
// started stages.
func (r *run) endure(ctx context.Context, stages []stage) (ran, started int) {
	r.gauges = newGauges()
	r.report.Growth = r.gauges.all()
	for _, s := range stages {
		if time.Since(r.start) >= r.Length {
			break
		}
		earlier := r.unknownWrites
		if !r.runStage(ctx, s) {
			return ran, ran + 1
		}
		err := r.withinRecoveryLimit(ctx, func(ctx context.Context) error { return r.cleanUp(ctx, s.Number, earlier) })
		if err == nil {
			err = r.withinRecoveryLimit(ctx, r.measure)
		}
		if err != nil {
			r.report.fail(s.Number, "endurance", "%v", err)
			return ran, ran + 1
		}
		ran++
	}
	for _, q := range r.report.Growth {
		if err := q.Check(); err != nil {
			r.report.fail(wholeRun, "growth is bounded", "%v", err)
		}
	}
	return ran, ran
}

// cleanUp runs after the stage with the given number. It checks and deletes the data of the previous stage, and merges
// that stage's ranges. It also forgets earlier, the previous stage's writes with an unknown outcome. If the given stage
// has passed, cleanUp deletes its history file and pictures.
func (r *run) cleanUp(ctx context.Context, number int, earlier []*linearizability.Op) error {
	r.unknownWrites = slices.DeleteFunc(r.unknownWrites, func(op *linearizability.Op) bool {
		return slices.ContainsFunc(earlier, func(e *linearizability.Op) bool { return e.Request == op.Request })
	})
	for _, data := range r.savedData {
		if data.stage == number {
			r.allowCompaction(data)
			continue
		}
		if err := data.checkUnchanged(ctx, r); err != nil {
			r.report.fail(data.stage, "data of earlier stages", "%v", err)
		}
		remove := func(ctx context.Context) error { return data.remove(ctx, r.endpoints()[0]) }
		if err := cluster.Eventually(ctx, remove); err != nil {
			return fmt.Errorf("deleting the data of stage %d: %w", data.stage, err)
		}
	}
	r.savedData = slices.DeleteFunc(r.savedData, func(data stageData) bool { return data.stage != number })
	if rep := &r.report.Stages[number]; !r.report.failed(number) {
		for _, name := range append(rep.Pictures, rep.History) {
			if err := os.Remove(filepath.Join(r.Dir, name)); err != nil {
				return err
			}
		}
		rep.Pictures, rep.History = nil, ""
	}
	return cluster.Eventually(ctx, func(ctx context.Context) error { return r.mergeExcept(ctx, stagePrefix(number)) })
}

// allowCompaction tells the checkers of the next stage that automatic compaction may reach the last revision of the
// given stage. It does so by adding a compaction with an unknown outcome to the history.
func (r *run) allowCompaction(data stageData) {
	if data.keyspace.Group == nil {
		compact := &pb.CompactionRequest{Revision: data.content.Revision}
		r.unknownWrites = append(r.unknownWrites, &linearizability.Op{
			Keyspace: uint64(data.keyspace.ID),
			Request:  compact,
		})
	}
}

// remove deletes the data of a stage.
func (data stageData) remove(ctx context.Context, address string) error {
	from, to := []byte(data.prefix), cluster.PrefixEnd(data.prefix)
	g := data.keyspace.Group
	if g == nil {
		conn, err := cluster.Dialer{}.Dial(ctx, address, data.keyspace)
		if err != nil {
			return err
		}
		defer conn.Close()
		_, err = conn.Call(ctx, &pb.DeleteRangeRequest{Key: from, RangeEnd: to})
		return err
	}
	for _, id := range g.Shards {
		found, err := g.KV.Do(ctx, id, &kvpb.Txn{ReadFrom: from, ReadTo: to})
		if err != nil {
			return err
		}
		txn := &kvpb.Txn{}
		for _, item := range found.Items {
			txn.Deletes = append(txn.Deletes, item.Key)
		}
		if _, err := g.KV.Do(ctx, id, txn); err != nil {
			return err
		}
	}
	return nil
}

// mergeExcept merges the ranges of ManyRangesKeyspace, and keeps only the boundaries that start with prefix.
func (r *run) mergeExcept(ctx context.Context, prefix string) error {
	all, err := r.waitIndexComplete(ctx)
	// Go backward, so that each range still has its listed end key when it is merged.
	for _, rg := range slices.Backward(all) {
		d := rg.Descriptor_
		if rg.Keyspace != cluster.ManyRangesKeyspace || len(d.End) == 0 || strings.HasPrefix(string(d.End), prefix) {
			continue
		}
		mergeWithNext := func(ctx context.Context, cl clusterpb.ClusterClient) error {
			outcome, err := nemesis.MergeRanges(ctx, cl, d.Start)
			if err == nil {
				r.report.Stages[len(r.report.Stages)-1].Changes.Add(outcome)
			}
			return err
		}
		err = errors.Join(err, r.cluster.CallNode(ctx, 0 /* node */, cluster.ChangeTimeout, mergeWithNext))
	}
	return err
}
