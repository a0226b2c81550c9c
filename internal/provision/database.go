package provision

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/shard"
)

// A group always starts with an empty database. Until that is known to be the right one, or was replaced by a restore,
// the group is a placeholder. It has no objects, so that no client can log in, and no schedule, so that nothing backs
// it up. A document in the cluster marks it, from before its creation until the restore has succeeded. Only a group
// with that mark is ever restored. Only the removal of the mark counts as success: neither the group nor a backup does.

// placeholderSuffix follows the name of a group in the name of the document that marks it.
const placeholderSuffix = ".placeholder"

const placeholderText = "note: the group waits for its data; repeat the setup or the Helm command to finish it\n"

// Database is a group with one shard, and says where its first data comes from.
type Database struct {
	Group   string
	File    *declaration.File // declares the group, with its objects and its schedules
	Secrets map[string]string // of the group, by name; they replace the present values

	// HasRepository is set if the agents write backups. A new database needs a repository that no other has used.
	HasRepository bool
	// Restore is nil for a database that starts empty. It has no effect once the database exists.
	Restore *Restore

	// Reached, if it is set, is called after each stage. The next stage waits for it, and an error stops the call.
	Reached func(Stage) error
}

// Restore creates a database from the backups of another one. By default the result is a clone: the agents only read
// the repository of the original, and have none of their own.
type Restore struct {
	// Time is the time of the last commit to keep. The zero value keeps everything that the repository has.
	Time time.Time
	// TakeOver makes the database the successor of the original, which continues to write to its repository. Only the
	// user can know that the original will never run again, so no caller may set this by default.
	TakeOver bool
}

// Stage is a point in a call of Provision.
type Stage int

// The stages, in their order. Only the first backup follows them.
const (
	Created Stage = iota + 1 // the group has the right data, and will never be restored by Provision
	Applied                  // the cluster matches the declaration, so clients can log in
)

// Provision creates or restores a database unless it exists, applies its declaration, and takes a backup if it has
// none. It reports whether it has changed more than the secrets. Its errors are those of Apply. It also returns an
// *InvalidError if the repository does not suit the request, and a *FailedError if the restore has failed.
func (p *Provisioner) Provision(ctx context.Context, db Database) (changed bool, _ error) {
	if db.Reached == nil {
		db.Reached = func(Stage) error { return nil }
	}
	if db.Restore != nil && db.Restore.TakeOver != db.HasRepository {
		return false, invalidf("a clone must have no repository for backups, and a take-over needs the original's")
	}
	if err := p.storeSecrets(ctx, db); err != nil {
		return false, err
	}
	created, err := p.create(ctx, db)
	if err != nil {
		return false, err
	}
	if err := db.Reached(Created); err != nil {
		return false, err
	}
	changes, err := p.Apply(ctx, db.File, ApplyOptions{})
	if err != nil {
		return false, err
	}
	if err := db.Reached(Applied); err != nil {
		return false, err
	}
	backedUp, err := p.ensureBackup(ctx, db)
	return created || len(changes) > 0 || backedUp, err
}

func invalidf(format string, args ...any) error {
	return &InvalidError{[]error{fmt.Errorf(format, args...)}}
}

func (p *Provisioner) storeSecrets(ctx context.Context, db Database) error {
	for _, name := range slices.Sorted(maps.Keys(db.Secrets)) {
		req := &clusterpb.SetSecretRequest{Group: db.Group, Name: name, Value: db.Secrets[name]}
		if _, err := clusterpb.NewVaultClient(p.cfg.Conn).SetSecret(ctx, req); err != nil {
			return fmt.Errorf("store the secret %s: %s", name, status.Convert(err).Message())
		}
	}
	return nil
}

// create gives the group its first data. It reports false if the group had it already.
func (p *Provisioner) create(ctx context.Context, db Database) (created bool, _ error) {
	if isPlaceholder, err := p.markIfNew(ctx, db.Group); err != nil || !isPlaceholder {
		return false, err
	}
	if _, err := p.Apply(ctx, placeholderOf(db), ApplyOptions{}); err != nil {
		return false, err
	}
	if err := p.fill(ctx, db); err != nil {
		return false, err
	}
	if err := p.AwaitComplete(ctx, db.Group); err != nil {
		return false, err
	}
	_, err := p.cluster.DeleteConfig(ctx, &clusterpb.DeleteConfigRequest{Name: db.Group + placeholderSuffix})
	return true, err
}

// markIfNew marks a group that does not exist yet, and reports whether the group has the mark.
func (p *Provisioner) markIfNew(ctx context.Context, group string) (isPlaceholder bool, _ error) {
	groups, err := fetchGroups(ctx, p.cluster)
	if err != nil {
		return false, err
	}
	name := group + placeholderSuffix
	if groups[group] == nil {
		req := &clusterpb.SetConfigRequest{Name: name, Text: placeholderText, Author: p.cfg.Author}
		_, err := p.cluster.SetConfig(ctx, req)
		return true, err
	}
	_, err = p.cluster.GetConfig(ctx, &clusterpb.GetConfigRequest{Name: name})
	if status.Code(err) == codes.NotFound {
		return false, nil
	}
	return true, err
}

// placeholderOf returns the declaration without the objects of the database, and without its schedules of backups.
func placeholderOf(db Database) *declaration.File {
	withoutSchedules := func(p declaration.Policy) declaration.Policy {
		p = maps.Clone(p)
		delete(p, "full_backups")
		delete(p, "incremental_backups")
		return p
	}
	file := *db.File
	file.Policy = withoutSchedules(file.Policy) // the group would inherit them
	file.Groups = slices.Clone(file.Groups)
	for i := range file.Groups {
		if g := &file.Groups[i]; g.Name == db.Group {
			g.Objects, g.Policy = nil, withoutSchedules(g.Policy)
		}
	}
	return &file
}

// fill restores the placeholder, or makes sure that it may stay empty.
func (p *Provisioner) fill(ctx context.Context, db Database) error {
	if isRestored, err := p.resumeRestore(ctx, db); err != nil || isRestored {
		return err
	}
	if err := p.AwaitComplete(ctx, db.Group); err != nil { // a copy without data takes any backup for its own
		return err
	}
	if db.Restore != nil {
		return p.restore(ctx, db)
	} else if !db.HasRepository {
		return nil
	}
	backups, err := p.listBackups(ctx, db.Group)
	if slices.ContainsFunc(backups, (*metapb.ShardBackup).GetOutdated) {
		return invalidf("the repository has the backups of another database: choose another path, " +
			"or restore that database")
	}
	return err
}

// resumeRestore waits for a restore that an earlier call has started, and reports whether it was the one that db asks
// for. A restore that has ended before this call does not count: repeating it only costs time.
func (p *Provisioner) resumeRestore(ctx context.Context, db Database) (isRestored bool, _ error) {
	active, err := p.cluster.ListOperations(ctx, &clusterpb.ListOperationsRequest{})
	for _, op := range active.GetOperations() {
		if op.Replacement.GetGroup() != db.Group {
			continue
		}
		if db.Restore == nil || !maps.Equal(op.Replacement.Options, db.Restore.options()) {
			return false, invalidf("operation %d restores %s in another way: repeat the earlier request, "+
				"or first run cairn op cancel %[1]d", op.OpId, db.Group)
		}
		return true, p.awaitOperation(ctx, op.OpId)
	}
	return false, err
}

func (p *Provisioner) restore(ctx context.Context, db Database) error {
	p.reportf("restoring %s from the backups", db.Group)
	checking, cancel := context.WithTimeout(ctx, restoreCheckTimeout)
	defer cancel()
	resp, err := p.cluster.ReplaceShardData(checking,
		&clusterpb.ReplaceShardDataRequest{Group: db.Group, Kind: string(shard.Restore), Options: db.Restore.options()})
	if err != nil {
		return fmt.Errorf("restore %s: %s", db.Group, p.cfg.Names(status.Convert(err).Message()))
	}
	return p.awaitOperation(ctx, resp.Operation.OpId)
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

// ensureBackup takes a backup, unless the repository has one from which the present data can be restored.
func (p *Provisioner) ensureBackup(ctx context.Context, db Database) (backedUp bool, _ error) {
	if !db.HasRepository {
		return false, nil
	}
	backups, err := p.listBackups(ctx, db.Group)
	isUsable := func(b *metapb.ShardBackup) bool { return !b.Outdated && !b.Damaged }
	if err != nil || slices.ContainsFunc(backups, isUsable) {
		return false, err
	}
	p.reportf("taking a backup of %s", db.Group)
	resp, err := p.shardWait().Backup(ctx, &clusterpb.BackUpShardRequest{Group: db.Group}, 0 /* limit */)
	if failure := resp.GetFailure(); failure != "" {
		return false, fmt.Errorf("the backup of %s has failed: %s: check the repository (%s), and repeat the command",
			db.Group, failure, resp.Repository)
	}
	return err == nil, err
}

func (p *Provisioner) listBackups(ctx context.Context, group string) ([]*metapb.ShardBackup, error) {
	resp, err := p.cluster.ListBackups(ctx, &clusterpb.ListBackupsRequest{Group: group})
	if err != nil {
		return nil, fmt.Errorf("cannot read the repository: %s", p.cfg.Names(status.Convert(err).Message()))
	}
	return resp.Backups, nil
}
