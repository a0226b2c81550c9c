package drills

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/meta/shards/drill"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// run is one drill.
type run struct {
	began    base.Instant
	cfg      *Config
	req      *clusterpb.RunDrillRequest
	stream   clusterpb.Drills_RunDrillServer
	copies   copies
	activity string // the last one that was sent

	// Set by makePlan. A part that the request leaves out is nil.
	descriptor *metapb.RangeDescriptor
	plan       drill.Plan

	// Set by writeRows.
	ledger *drill.Ledger
	target string
}

// perform runs the drill, and stores the result of each part when that part ends. An interrupted part has no result.
func (r *run) perform(ctx context.Context) error {
	unlock, err := r.lock(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	if err := r.makePlan(ctx); err != nil {
		return err
	}
	if isPlanned(r.plan.Switchover) || isPlanned(r.plan.Restore) {
		err = r.withScratchArea(ctx, r.writeRows)
	}
	unlock() // a restore may take hours, and must not delay an apply
	if err := cmp.Or(r.store(ctx, r.plan.Switchover), err); err != nil {
		return err
	}
	if isPlanned(r.plan.Restore) {
		r.restore(ctx, r.plan.Restore)
	}
	assert.Debug(!slices.ContainsFunc(r.results(), isPlanned), "a part of a drill ends without an outcome")
	return r.store(ctx, r.plan.Restore)
}

func (r *run) results() []*metapb.DrillResult {
	all := []*metapb.DrillResult{r.plan.Switchover, r.plan.Restore}
	return slices.DeleteFunc(all, func(result *metapb.DrillResult) bool { return result == nil })
}

func isPlanned(result *metapb.DrillResult) bool { return result.GetOutcome() == drill.Planned }

// lock waits until no apply and no other drill runs, and keeps them waiting until unlock is first called.
func (r *run) lock(ctx context.Context) (unlock func(), _ error) {
	req := &clusterpb.LockDeclarationsRequest{Id: fmt.Sprint(r.copies.drill), Holder: "cairn drill"}
	resp, err := r.cfg.Lock(ctx, req)
	for err == nil && !resp.Held && pause(ctx, pollInterval) {
		r.reportf("waiting for another drill, or for an apply")
		resp, err = r.cfg.Lock(ctx, req)
	}
	if err := cmp.Or(err, ctx.Err()); err != nil {
		return nil, err
	}
	renewing, stop := context.WithCancel(ctx)
	var renewer sync.WaitGroup
	renewer.Go(func() {
		for pause(renewing, time.Duration(resp.TtlMicros)*time.Microsecond/5) {
			_, _ = r.cfg.Lock(renewing, req) // the lock is advisory
		}
	})
	return sync.OnceFunc(func() {
		stop()
		renewer.Wait()
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanUpTimeout)
		defer cancel()
		req.Release = true
		_, _ = r.cfg.Lock(ctx, req) // otherwise the lock expires
	}), nil
}

// makePlan sets r.plan. It changes nothing.
func (r *run) makePlan(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	st, err := r.copies.status(ctx)
	if err != nil {
		return err
	}
	if err := drill.Check(st); err != nil {
		return err
	}
	r.descriptor = st.Descriptor_
	facts := drill.Facts{Status: st, CannotLead: map[base.NodeID]string{}, CannotRestore: map[base.NodeID]string{}}
	facts.Last, _, err = r.readRecord(ctx)
	if err != nil {
		return err
	}
	facts.Operations, err = sysrecords.Operations(ctx, r.cfg.Sys)
	if err != nil {
		return err
	}
	if err := r.askCopies(ctx, &facts); err != nil {
		return refuse(err)
	}
	r.plan = drill.NewPlan(facts)
	switch r.req.Only {
	case drill.Switchover:
		r.plan.Restore = nil
	case drill.Restore:
		r.plan.Switchover = nil
	}
	return nil
}

// askCopies adds the objections of the copies to the facts.
func (r *run) askCopies(ctx context.Context, facts *drill.Facts) error {
	for _, node := range drill.CopiesOf(facts.Status).Current() {
		answer, err := r.copies.call(ctx, node, shard.DrillCall{Step: shard.DrillCheck})
		if err != nil {
			return err
		}
		facts.CannotRestore[node] = answer.Refusal
		if answer.Loss != "" && !r.req.AcceptDataLoss {
			facts.Losses = append(facts.Losses, answer.Loss)
		}
		req := &clusterpb.TransferRangeRequest{RangeId: r.descriptor.RangeId, ToNode: uint64(node), DryRun: true}
		if _, err := r.cfg.Admin.TransferRange(ctx, req); err != nil {
			facts.CannotLead[node] = reasonOf(err)
		}
	}
	return nil
}

// withScratchArea creates the scratch area, calls f, and removes the area again, even after an interruption.
func (r *run) withScratchArea(ctx context.Context, f func(context.Context) error) error {
	r.reportf("creating the scratch area")
	answer, err := r.copies.callLeader(ctx, stepTimeout, shard.DrillBegin)
	if answer.Refusal != "" {
		return refuse(errors.New(answer.Refusal))
	}
	if err == nil {
		err = f(ctx)
	}
	r.reportf("removing the scratch area")
	_, endErr := r.copies.callLeader(ctx, stepTimeout, shard.DrillEnd)
	if ctx.Err() != nil {
		_, endErr = r.copies.callLeader(context.WithoutCancel(ctx), cleanUpTimeout, shard.DrillEnd)
	}
	if endErr != nil {
		r.reportf("warning: the scratch area stays until the next drill: %s", reasonOf(endErr))
	}
	if err != nil {
		return refuse(err)
	}
	return nil
}

// writeRows writes the rows of the drill, and runs the switchover meanwhile if that is planned. A failure becomes the
// result of the switchover once that has started.
func (r *run) writeRows(ctx context.Context) error {
	w := startWriter(ctx, r.copies, r.plan.Current())
	defer w.stop()
	if err := w.awaitRows(ctx, r.plan.Leader); err != nil {
		return err
	}
	part := r.plan.Switchover
	if !isPlanned(part) {
		_, err := r.readRows(ctx, w)
		return err
	}
	if err := r.switchOverAndBack(ctx, w, part); err != nil {
		drill.Conclude(part, drill.Failed, "%s", reasonOf(err))
	}
	if part.Outcome == drill.Failed && isPlanned(r.plan.Restore) {
		drill.Conclude(r.plan.Restore, drill.Skipped, "the switchover has failed")
	}
	return nil
}

// readRows stops the writer, and returns the rows that the leader has.
func (r *run) readRows(ctx context.Context, w *writer) ([]uint64, error) {
	r.ledger = w.stop()
	answer, err := r.copies.callLeader(ctx, stepTimeout, shard.DrillRead)
	if err != nil {
		return nil, fmt.Errorf("cannot read the rows of the drill: %s", reasonOf(err))
	}
	r.target = answer.Target
	return answer.Rows, nil
}

func (r *run) switchOverAndBack(ctx context.Context, w *writer, part *metapb.DrillResult) error {
	follower := base.NodeID(part.NodeId)
	if err := r.handOver(ctx, w, follower); err != nil {
		// The follower may lead without serving. The drill has caused that outage, and must try to end it.
		return errors.Join(err, r.handOver(ctx, w, r.plan.Leader))
	}
	if err := r.awaitCaughtUp(ctx); err != nil {
		return err
	}
	if err := r.handOver(ctx, w, r.plan.Leader); err != nil {
		return errors.Join(err, r.handOver(ctx, w, follower))
	}
	if err := r.awaitCaughtUp(ctx); err != nil {
		return err
	}
	found, err := r.readRows(ctx, w)
	if err != nil {
		return err
	}
	part.DurationMicros = r.ledger.LongestPause().Microseconds()
	r.ledger.Judge(part, found, fmt.Sprintf("handed over from %s to %s and back", r.plan.Leader, follower))
	return nil
}

// handOver returns when a node leads, and has acknowledged rows. It waits for obstacles, such as a follower that has
// just restarted. But it tries the hand-over itself only once, because each attempt may interrupt the clients.
func (r *run) handOver(ctx context.Context, w *writer, to base.NodeID) error {
	r.reportf("handing over to %s", to)
	req := &clusterpb.TransferRangeRequest{RangeId: r.descriptor.RangeId, ToNode: uint64(to), DryRun: true}
	transfer := func(ctx context.Context) error {
		if _, err := r.cfg.Admin.TransferRange(ctx, req); err != nil {
			return fmt.Errorf("cannot hand over to %s: %s", to, reasonOf(err))
		}
		return nil
	}
	if err := cmp.Or(retry(ctx, stepTimeout, transfer), ctx.Err()); err != nil {
		return err
	}
	limited, cancel := r.copies.withStallTimeout(ctx, stepTimeout)
	defer cancel()
	req.DryRun = false
	if err := transfer(limited); err != nil {
		return stall.Explain(limited, err)
	}
	return w.awaitRows(ctx, to)
}

func (r *run) awaitCaughtUp(ctx context.Context) error {
	ctx, cancel := r.copies.withStallTimeout(ctx, catchUpTimeout)
	defer cancel()
	return repeat(ctx, r.checkCaughtUp)
}

func (r *run) checkCaughtUp(ctx context.Context) error {
	st, err := r.copies.status(ctx)
	if err != nil {
		return err
	}
	if behind := drill.CopiesOf(st).Behind; len(behind) > 0 {
		r.reportf("waiting for the other copies to catch up")
		return fmt.Errorf("%s does not catch up after a hand-over", behind[0])
	}
	return nil
}

// restore follows the test restore on a copy, and concludes its part. The restore has no time limit, because its
// duration depends on the size of the database.
func (r *run) restore(ctx context.Context, part *metapb.DrillResult) {
	node, started := base.NodeID(part.NodeId), r.cfg.Now()
	answer, err := r.awaitRestore(ctx, node)
	switch {
	case err != nil:
		drill.Conclude(part, drill.Skipped, "the restore was abandoned: %s", reasonOf(err))
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanUpTimeout)
		defer cancel()
		_, _ = r.copies.call(ctx, node, shard.DrillCall{Step: shard.DrillCancel}) // otherwise the storage times out
	case answer.Refusal != "":
		drill.Conclude(part, drill.Skipped, "%s: %s", node, answer.Refusal)
	case answer.Failure != "":
		drill.Conclude(part, drill.Failed, "%s cannot restore the shard: %s", node, answer.Failure)
	default:
		part.DurationMicros = r.cfg.Now().Sub(started).Microseconds()
		if r.target == shard.NoLog {
			drill.Conclude(part, drill.Passed, "restored backup %s on %s", answer.Backup, node)
		} else {
			done := fmt.Sprintf("restored backup %s and the archive on %s", answer.Backup, node)
			r.ledger.Judge(part, answer.Rows, done)
		}
		if part.Outcome == drill.Passed && answer.Unverified != "" {
			drill.Conclude(part, drill.Unverified, "%s, but the data was not verified: %s",
				part.Detail, answer.Unverified)
		}
	}
}

func (r *run) awaitRestore(ctx context.Context, node base.NodeID) (answer shard.DrillAnswer, _ error) {
	ask := func(ctx context.Context) (err error) {
		answer, err = r.copies.call(ctx, node, shard.DrillCall{Step: shard.DrillRestore, Target: r.target})
		return err
	}
	for polls := 0; ; polls++ {
		if err := retry(ctx, stepTimeout, ask); err != nil || answer.Done {
			return answer, err
		}
		if polls%pollsPerReport == 0 {
			r.reportf("%s: %s", node, cmp.Or(answer.Activity, "starting the restore"))
		}
		if !pause(ctx, pollInterval) {
			return answer, ctx.Err()
		}
	}
}

// store adds a result, which may be nil, to the shard's record. It stores nothing after an interruption, which may
// have caused the result.
func (r *run) store(ctx context.Context, result *metapb.DrillResult) error {
	if result == nil || ctx.Err() != nil {
		return ctx.Err()
	}
	result.UnixMicros = r.cfg.UnixMicros()
	r.recordEvent(result)
	return retry(ctx, stepTimeout, func(ctx context.Context) error {
		record, revision, err := r.readRecord(ctx)
		if err != nil {
			return err
		}
		drill.Update(record, result)
		var txn sysrecords.Txn
		txn.IfModRevision(r.recordKey(), revision)
		txn.PutMessage(r.recordKey(), record)
		if stored, err := txn.Commit(ctx, r.cfg.Sys); stored || err != nil {
			return err
		}
		return errors.New("another drill has changed the shard's record")
	})
}

// recordEvent records the result of a part, unless the part was skipped.
func (r *run) recordEvent(result *metapb.DrillResult) {
	e := &clusterpb.Event{
		Kind:           clusterpb.Kind_KIND_OPERATION,
		Group:          r.req.Group,
		Shard:          new(r.req.Shard),
		DurationMicros: r.cfg.Now().Sub(r.began).Microseconds(),
		Message: fmt.Sprintf("the %s drill has %s: %s", drill.PartName(result.Part), drill.OutcomeName(result.Outcome),
			result.Detail),
	}
	switch result.Outcome {
	case drill.Passed:
		e.Detail = clusterpb.Detail_DETAIL_DRILL_PASSED
	case drill.Failed:
		e.Detail = clusterpb.Detail_DETAIL_DRILL_FAILED
	default:
		return
	}
	r.cfg.Events.Record(e)
}

// readRecord returns the shard's record, which has no results if it is not stored.
func (r *run) readRecord(ctx context.Context) (_ *metapb.DrillRecord, revision int64, _ error) {
	kv, err := sysrecords.Get(ctx, r.cfg.Sys, r.recordKey())
	if err != nil {
		return nil, 0, err
	}
	record := &metapb.DrillRecord{}
	err = sysrecords.Decode(kv, record)
	record.KeyspaceId = r.descriptor.GetKeyspaceId()
	record.Shard = r.req.Shard
	return record, kv.ModRevision, err
}

func (r *run) recordKey() []byte {
	return sysrecords.DrillKey(base.KeyspaceID(r.descriptor.GetKeyspaceId()), r.req.Shard)
}

// reportf tells the operator what the drill is doing, if that has changed.
func (r *run) reportf(format string, args ...any) {
	if activity := fmt.Sprintf(format, args...); activity != r.activity {
		r.activity = activity
		_ = r.stream.Send(&clusterpb.RunDrillResponse{Activity: activity}) // a broken stream ends the context
	}
}

func refuse(cause error) error {
	return &base.Refused{For: base.RefusedState, Reason: "the drill cannot run: " + reasonOf(cause)}
}
