package shardkv

import (
	"context"
	"maps"
	"slices"

	"github.com/cairndb/cairn/shard"
)

// This file has the methods that Cairn calls for a copy. An operation that a failed disk blocks may hold the lock of a
// copy, but Cairn needs answers to replace the leader. So each method fails as soon as the disk does, and Status
// reports the failure without locking a copy. The work is in storage.go, and in the files of the optional interfaces.

// report is what a copy has last published for the time in which it cannot be locked.
type report struct {
	status shard.Status
	notify func() // may be nil
}

// Fence implements shard.Storage.
func (d *DB) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	return guardResult(ctx, d, func(context.Context) (shard.Held, error) { return d.fence(id, e) })
}

// Follow implements shard.Storage.
func (d *DB) Follow(ctx context.Context, c shard.Copy) error {
	return guard(ctx, d, func(ctx context.Context) error { return d.follow(ctx, c) })
}

// Lead implements shard.Storage.
func (d *DB) Lead(ctx context.Context, c shard.Copy) error {
	return guard(ctx, d, func(ctx context.Context) error { return d.lead(ctx, c) })
}

// Confirm implements shard.Storage.
func (d *DB) Confirm(ctx context.Context, c shard.Copy) error {
	return guard(ctx, d, func(ctx context.Context) error { return d.confirm(ctx, c) })
}

// Yield implements shard.Storage.
func (d *DB) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	return guardResult(ctx, d, func(ctx context.Context) (shard.Position, error) { return d.yield(ctx, id, e, to) })
}

// Drop implements shard.Storage.
func (d *DB) Drop(ctx context.Context, id shard.ID) error {
	return guard(ctx, d, func(context.Context) error { return d.drop(id) })
}

// Status implements shard.Storage. While the disk counts as failed, each copy reports that failure.
func (d *DB) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	ids = slices.Clone(ids) // status may outlive this call
	all, failure := guardResult(ctx, d, func(context.Context) ([]shard.Status, error) { return d.status(ids), nil })
	if failure != nil {
		for _, r := range d.reports(ids...) {
			r.status.Conditions = shard.Failed(failure.Error())
			all = append(all, r.status)
		}
	}
	return all, nil
}

// SplitKey implements shard.Splitter.
func (d *DB) SplitKey(ctx context.Context, id shard.ID, byLoad bool) ([]byte, error) {
	return guardResult(ctx, d, func(context.Context) ([]byte, error) { return d.splitKey(id, byLoad) })
}

// PrepareCut implements shard.Splitter.
func (d *DB) PrepareCut(ctx context.Context, c shard.Cut) error {
	return guard(ctx, d, func(context.Context) error { return d.prepareCut(c) })
}

// Cut implements shard.Splitter.
func (d *DB) Cut(ctx context.Context, c shard.Cut) error {
	return guard(ctx, d, func(context.Context) error { return d.cut(c) })
}

// Replace implements shard.Replacer.
func (d *DB) Replace(ctx context.Context, step shard.Replacement) (shard.Progress, error) {
	return guardResult(ctx, d, func(ctx context.Context) (shard.Progress, error) { return d.replace(ctx, step) })
}

// Discard implements shard.Replacer.
func (d *DB) Discard(ctx context.Context, id shard.ID, replacement uint64) error {
	return guard(ctx, d, func(context.Context) error { return d.discard(id, replacement) })
}

// Switch implements shard.Replacer.
func (d *DB) Switch(ctx context.Context, id shard.ID, e shard.Epoch, l shard.Lineage) error {
	return guard(ctx, d, func(context.Context) error { return d.switchLineage(id, e, l) })
}

// AdvanceStamps implements shard.Stamper.
func (d *DB) AdvanceStamps(ctx context.Context) (map[shard.ID]shard.Stamp, error) {
	return guardResult(ctx, d, func(context.Context) (map[shard.ID]shard.Stamp, error) {
		return d.advanceStamps(), nil
	})
}

// SetAside implements shard.Keeper.
func (d *DB) SetAside(ctx context.Context, id shard.ID, note []byte) error {
	return guard(ctx, d, func(ctx context.Context) error { return d.setAside(ctx, id, note) })
}

// ListKept implements shard.Keeper. It works on a full disk too.
func (d *DB) ListKept(context.Context) ([]shard.Kept, error) { return d.listKept() }

// DeleteKept implements shard.Keeper. It works on a full disk too.
func (d *DB) DeleteKept(_ context.Context, name string) error { return d.deleteKept(name) }

// Salvage implements shard.Salvager.
func (d *DB) Salvage(ctx context.Context, to shard.Part, from []shard.KeptSpan) error {
	return guard(ctx, d, func(ctx context.Context) error { return d.salvage(ctx, to, from) })
}

// guard is guardResult for a call without a result.
func guard(ctx context.Context, d *DB, call func(context.Context) error) error {
	_, err := guardResult(ctx, d, func(ctx context.Context) (struct{}, error) { return struct{}{}, call(ctx) })
	return err
}

// guardResult makes a call, unless the disk has failed. If the disk fails meanwhile, guardResult cancels the call and
// returns at once. The disk then counts as failed until the call has ended, so that no later call can overtake it.
func guardResult[T any](ctx context.Context, d *DB, call func(context.Context) (T, error)) (zero T, _ error) {
	healthy := d.disk.healthy()
	if healthy.Err() != nil {
		return zero, context.Cause(healthy)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var result T
	done := make(chan error, 1)
	go func() {
		var err error
		result, err = call(ctx)
		done <- err
	}()
	select {
	case err := <-done:
		return result, err
	case <-healthy.Done():
		d.disk.fail(context.Cause(healthy))
		go func() {
			<-done
			d.disk.resume()
		}()
		return zero, context.Cause(healthy)
	}
}

// publish updates the copy's report. Call it when Pebble has accepted a change of the metadata.
func (r *replica) publish() {
	if !r.meta.Exists {
		r.report.Store(nil)
		return
	}
	status := shard.Status{ID: r.id, Held: r.held(), Bytes: r.meta.Bytes, Span: r.span()}
	status.Accepted, status.Lineage = shard.Epoch(r.meta.Epoch), r.meta.Lineage
	r.report.Store(&report{status, r.assignment.Notify})
}

// publish updates the reports of several locked copies in one step.
func (d *DB) publish(copies ...*replica) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, r := range copies {
		r.publish()
	}
}

// reports returns the reports of the given copies, or of all copies if ids is empty. It locks no copy.
func (d *DB) reports(ids ...shard.ID) (all []report) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(ids) == 0 {
		ids = slices.Collect(maps.Keys(d.copies))
	}
	for _, id := range ids {
		if r := d.copies[id]; r != nil {
			if latest := r.report.Load(); latest != nil {
				all = append(all, *latest)
			}
		}
	}
	return all
}

// notifyAll makes Cairn read the status of all copies.
func (d *DB) notifyAll() {
	for _, r := range d.reports() {
		if r.notify != nil {
			r.notify()
		}
	}
}
