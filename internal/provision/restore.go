package provision

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/shard"
)

// This file restores a placeholder (see database.go). It restores one shard at a time, because each copy checks its
// free memory and disk as if its restore were the only one.

// CheckRestored returns an *InvalidError unless the group's present data comes from the given restore. Provision
// accepts any database that exists, so a command that promises a restore must also call this. It fails too once the
// cluster has forgotten the operations of all shards.
func (p *Provisioner) CheckRestored(ctx context.Context, group string, r Restore) error {
	ops, err := p.listReplacements(ctx, group)
	if err != nil {
		return err
	}
	shards, err := listShards(ctx, p.cluster, group)
	if err != nil {
		return err
	}
	if !comesFrom(shards, ops, r) {
		return invalidf("%s exists, and is not known to come from the restore that you ask for: to replace its data, "+
			"use cairn shard restore %[1]s", group)
	}
	return nil
}

// comesFrom reports whether the data of all shards was replaced, and each latest replacement that ops still has is r. A
// group can have more shards than the cluster keeps operations.
func comesFrom(shards []*clusterpb.ShardStatus, ops []*metapb.Operation, r Restore) bool {
	latest := map[uint32]*metapb.Operation{}
	for _, op := range ops {
		if id := op.Replacement.Shard; hasSucceeded(op) && op.OpId > latest[id].GetOpId() {
			latest[id] = op
		}
	}
	return len(latest) > 0 && !slices.ContainsFunc(shards, func(st *clusterpb.ShardStatus) bool {
		if op := latest[st.Shard]; op != nil {
			return !r.matches(op)
		}
		return !wasReplaced(st)
	})
}

// resumeRestore returns the number of shards for which the restore that db asks for has succeeded in earlier calls. It
// waits for a restore that is still running.
func (p *Provisioner) resumeRestore(ctx context.Context, db Database, lastRestore uint64) (restored uint32, _ error) {
	ops, err := p.listReplacements(ctx, db.Group)
	if err != nil {
		return 0, err
	}
	restored, running, err := progressOf(db, ops, lastRestore)
	if err != nil || running == nil {
		return restored, err
	}
	return restored + 1, p.awaitRestore(ctx, db.Group, running.OpId)
}

// progressOf returns the number of shards that are restored as db asks, and the running restore of the next one, or
// nil. It returns an *InvalidError if any other replacement runs.
func progressOf(
	db Database, ops []*metapb.Operation, lastRestore uint64,
) (restored uint32, running *metapb.Operation, _ error) {
	for _, op := range ops {
		if op.OpId == lastRestore && db.Restore.matches(op) {
			restored = op.Replacement.Shard
			if hasSucceeded(op) {
				restored++
			}
		}
	}
	for _, op := range ops {
		if !operation.Active(op) {
			continue
		}
		if !db.Restore.matches(op) || op.Replacement.Shard != restored {
			return 0, nil, invalidf("operation %d restores %s in another way: repeat the earlier request, "+
				"or first run cairn op cancel %[1]d", op.OpId, db.Group)
		}
		running = op
	}
	return restored, running, nil
}

// restore restores some shards of a placeholder. It changes none of them unless the copies of all accept the request.
func (p *Provisioner) restore(ctx context.Context, db Database, shards []*clusterpb.ShardStatus) error {
	for _, st := range shards {
		if err := p.checkUnused(ctx, db.Group, st); err != nil {
			return err
		}
	}
	for _, st := range shards[min(1, len(shards)):] { // the restore of the first shard starts with the same check
		if _, err := p.requestRestore(ctx, db, st.Shard, true /* dryRun */); err != nil {
			return err
		}
	}
	for _, st := range shards {
		p.reportf("restoring %s/%d from the backups", db.Group, st.Shard)
		op, err := p.requestRestore(ctx, db, st.Shard, false /* dryRun */)
		if err != nil {
			return err
		}
		if err := p.awaitRestore(ctx, db.Group, op.OpId); err != nil {
			return err
		}
	}
	return nil
}

// checkUnused refuses a shard of a placeholder that an operator has restored, or has given objects or users.
func (p *Provisioner) checkUnused(ctx context.Context, group string, st *clusterpb.ShardStatus) error {
	req := &clusterpb.DeclareObjectsRequest{Group: group, Shard: st.Shard, DryRun: true}
	resp, err := p.declarations.DeclareObjects(ctx, req)
	if err != nil {
		return err
	}
	document, err := stableDocument(ctx, p.cluster, group)
	if err != nil {
		return err
	}
	settings, err := declaration.ParseSettings(document)
	if err != nil {
		return err
	}
	users, _ := settings[usersSetting].(map[string]any)
	present := declaration.Group{Objects: resp.Result.GetPresent()}
	if present.HasObjects() || len(users) > 0 || wasReplaced(st) {
		return invalidf("%s may be in use, because it has objects or users, or was restored since its creation: make "+
			"sure that it has the right data, if necessary with cairn shard restore, then run cairn config rm "+
			"%[1]s%s, and repeat this command", group, placeholderSuffix)
	}
	return nil
}

func (p *Provisioner) requestRestore(
	ctx context.Context, db Database, id uint32, dryRun bool,
) (*metapb.Operation, error) {
	ctx, cancel := context.WithTimeout(ctx, restoreCheckTimeout)
	defer cancel()
	resp, err := p.cluster.ReplaceShardData(ctx, &clusterpb.ReplaceShardDataRequest{
		Group:   db.Group,
		Shard:   id,
		Kind:    string(shard.Restore),
		Options: db.Restore.options(),
		DryRun:  dryRun,
	})
	if err != nil {
		return nil, fmt.Errorf("restore %s/%d: %s", db.Group, id, p.cfg.Names(status.Convert(err).Message()))
	}
	return resp.Operation, nil
}

func (p *Provisioner) awaitRestore(ctx context.Context, group string, id uint64) error {
	if err := p.mark(ctx, group, id); err != nil {
		return err
	}
	return p.awaitOperation(ctx, id)
}

// listReplacements returns the restores and upgrades of a group's shards that the cluster remembers.
func (p *Provisioner) listReplacements(ctx context.Context, group string) ([]*metapb.Operation, error) {
	all, err := p.cluster.ListOperations(ctx, &clusterpb.ListOperationsRequest{Ended: true})
	isOther := func(op *metapb.Operation) bool { return op.Replacement.GetGroup() != group }
	return slices.DeleteFunc(all.GetOperations(), isOther), err
}

// matches reports whether a replacement has the options of r. It reports false if r is nil.
func (r *Restore) matches(op *metapb.Operation) bool {
	return r != nil && maps.Equal(op.Replacement.Options, r.options())
}

// options returns the value of shard.Replacement.Options.
func (r *Restore) options() map[string]string {
	options := map[string]string{"latest": "true"}
	if !r.Time.IsZero() {
		options = map[string]string{"to-time": r.Time.UTC().Format(time.RFC3339Nano)}
	}
	if r.TakeOver {
		options["take-over-repository"] = "true"
	}
	return options
}

func hasSucceeded(op *metapb.Operation) bool {
	return op.State == metapb.OperationState_OPERATION_STATE_DONE
}

func wasReplaced(st *clusterpb.ShardStatus) bool {
	return st.Descriptor_.GetShard().GetLineage() != nil
}
