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
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/provision/declaration"
)

// A group always starts with an empty database. Until that is known to be the right one, or was replaced by a restore,
// the group is a placeholder. It has neither objects nor users, so that no client can log in, and no schedule, so that
// nothing backs it up. A document in the cluster marks it, from before its creation until the restore has succeeded.
// Only a group with that mark is ever restored. Only the removal of the mark counts as success: neither the group nor a
// backup does. An operator can put a marked group to use by hand, so a restore also needs a group that has neither
// objects nor users, and whose data was never replaced. The shards are restored in the order of their IDs, so the
// latest restore tells which shards are done.

// usersSetting has the users of applications, if a database does not store them with its data.
const usersSetting = "users"

// placeholderSuffix follows the name of a group in the name of the document that marks it.
const placeholderSuffix = ".placeholder"

// placeholderText is the text of the mark. It names the latest restore that Provision has started, or 0.
const placeholderText = "restore_operation: %d\nnote: the group waits for its data; repeat the command that made it\n"

// Database is a shard group, and says where its first data comes from.
type Database struct {
	Group   string
	File    *declaration.File // declares the group, with its objects and its schedules
	Secrets map[string]string // of the group, by name; they replace the present values

	// HasRepository is set if the agents write backups. A new database needs a repository that no other has used.
	HasRepository bool
	// Restore is nil for a database that starts empty. It has no effect once the database exists.
	Restore *Restore

	// MayWeaken is that of ApplyOptions.
	MayWeaken bool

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

// Provision creates or restores a database unless it exists, applies its declaration, and takes a backup of each shard
// that has none. It reports whether it has changed more than the secrets. Its errors are those of Apply. It also
// returns an *InvalidError if the repository does not suit the request, and a *FailedError if a restore has failed.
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
	changes, err := p.Apply(ctx, db.File, ApplyOptions{MayWeaken: db.MayWeaken, hasNoClients: created})
	if err != nil {
		return false, err
	}
	shards, err := listShardIDs(ctx, p.cluster, db.Group)
	if err != nil {
		return false, err
	}
	for _, id := range shards {
		if err := p.awaitSecrets(ctx, db, id); err != nil {
			return false, err
		}
	}
	if err := db.Reached(Applied); err != nil {
		return false, err
	}
	backedUp, err := p.ensureBackups(ctx, db, shards)
	return created || len(changes) > 0 || backedUp, err
}

// Exists reports whether a group has its data: it was created, and is no placeholder.
func (p *Provisioner) Exists(ctx context.Context, group string) (bool, error) {
	groups, err := fetchGroups(ctx, p.cluster)
	if err != nil || groups[group] == nil {
		return false, err
	}
	_, err = p.cluster.GetConfig(ctx, &clusterpb.GetConfigRequest{Name: group + placeholderSuffix})
	if status.Code(err) == codes.NotFound {
		return true, nil
	}
	return false, err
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

// awaitSecrets waits until the settings of a shard's primary have the new secrets, because the caller is about to hand
// them to clients. A changed secret changes no declaration, so Apply has not waited for it.
func (p *Provisioner) awaitSecrets(ctx context.Context, db Database, id uint32) error {
	if len(db.Secrets) == 0 {
		return nil
	}
	return p.Await(ctx, func(ctx context.Context) (string, error) {
		req := &clusterpb.DeclareObjectsRequest{Group: db.Group, Shard: id, CheckSecrets: true}
		_, err := p.declarations.DeclareObjects(ctx, req)
		if status.Code(err) == codes.FailedPrecondition {
			return status.Convert(err).Message(), nil
		}
		return "", err
	})
}

// create gives the group its first data. It reports false if the group had it already.
func (p *Provisioner) create(ctx context.Context, db Database) (created bool, _ error) {
	groups, err := fetchGroups(ctx, p.cluster)
	if err != nil {
		return false, err
	}
	isNew := groups[db.Group] == nil
	isPlaceholder, lastRestore, err := p.markIfNew(ctx, db.Group, isNew)
	if err != nil || !isPlaceholder {
		return false, err
	}
	if _, err := p.Apply(ctx, placeholderOf(db, isNew), ApplyOptions{}); err != nil {
		return false, err
	}
	if err := p.fill(ctx, db, lastRestore); err != nil {
		return false, err
	}
	if err := p.AwaitComplete(ctx, db.Group); err != nil {
		return false, err
	}
	_, err = p.cluster.DeleteConfig(ctx, &clusterpb.DeleteConfigRequest{Name: db.Group + placeholderSuffix})
	return true, err
}

// markIfNew marks a group that does not exist yet. It reports whether the group has the mark, and what that names.
func (p *Provisioner) markIfNew(
	ctx context.Context, group string, isNew bool,
) (isPlaceholder bool, lastRestore uint64, _ error) {
	if isNew {
		if err := p.checkNotRestored(ctx, group); err != nil {
			return false, 0, err
		}
		return true, 0, p.mark(ctx, group, 0 /* restore */)
	}
	resp, err := p.cluster.GetConfig(ctx, &clusterpb.GetConfigRequest{Name: group + placeholderSuffix})
	if status.Code(err) == codes.NotFound {
		return false, 0, nil
	}
	_, _ = fmt.Sscanf(resp.GetVersion().GetText(), placeholderText, &lastRestore) // another text names no restore
	return true, lastRestore, err
}

// checkNotRestored returns an *InvalidError if a group waits for the rediscovery of its copies. Those have data, so the
// group must not be marked as a placeholder, which a restore may replace.
func (p *Provisioner) checkNotRestored(ctx context.Context, group string) error {
	resp, err := p.cluster.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
	for _, k := range resp.GetKeyspaces() {
		if k.Name == group && k.Rediscovery != nil {
			return invalidf("%s was restored from a snapshot: first run cairn shard-group rediscover %[1]s", group)
		}
	}
	return err
}

func (p *Provisioner) mark(ctx context.Context, group string, restore uint64) error {
	_, err := p.cluster.SetConfig(ctx, &clusterpb.SetConfigRequest{
		Name:   group + placeholderSuffix,
		Text:   fmt.Sprintf(placeholderText, restore),
		Author: p.cfg.Author,
	})
	return err
}

// placeholderOf returns the declaration without the database's objects, its users, and the schedules of backups and
// snapshots. The first snapshot is saved at once, and would bring the mark back for a database that is in use.
func placeholderOf(db Database, isNew bool) *declaration.File {
	withoutSchedules := func(p declaration.Policy) declaration.Policy {
		p = maps.Clone(p)
		delete(p, "full_backups")
		delete(p, "incremental_backups")
		delete(p, "snapshots")
		return p
	}
	file := *db.File
	file.Policy = withoutSchedules(file.Policy) // the group would inherit them
	file.Groups = slices.Clone(file.Groups)
	for i := range file.Groups {
		if g := &file.Groups[i]; g.Name == db.Group {
			g.Objects, g.Policy = nil, withoutSchedules(g.Policy)
			if db.Restore != nil || db.HasRepository { // otherwise the empty database is known to be the right one
				g.Settings = withoutUsers(g.Settings, isNew)
			}
		}
	}
	return &file
}

// withoutUsers returns settings that add no user. For a new group, they also remove the users that a former group of
// that name has left in the document. In an existing group, users come from an operator, and may have clients.
func withoutUsers(settings map[string]any, isNew bool) map[string]any {
	if settings[usersSetting] == nil {
		return settings
	}
	settings = maps.Clone(settings)
	if isNew {
		settings[usersSetting] = nil // see declaration.Merge
	} else {
		delete(settings, usersSetting)
	}
	return settings
}

// fill restores the placeholder, or makes sure that it may stay empty.
func (p *Provisioner) fill(ctx context.Context, db Database, lastRestore uint64) error {
	restored, err := p.resumeRestore(ctx, db, lastRestore)
	if err != nil {
		return err
	}
	if err := p.AwaitComplete(ctx, db.Group); err != nil { // a copy without data takes any backup for its own
		return err
	}
	shards, err := listShards(ctx, p.cluster, db.Group)
	if err != nil {
		return err
	}
	if db.Restore != nil {
		return p.restore(ctx, db, shards[restored:])
	}
	isEmpty := func(st *clusterpb.ShardStatus) bool { return !wasReplaced(st) }
	if slices.ContainsFunc(shards, wasReplaced) && slices.ContainsFunc(shards, isEmpty) {
		return invalidf("only some shards of %s have been restored: repeat the request for that restore", db.Group)
	}
	if !db.HasRepository {
		return nil
	}
	for _, st := range shards {
		backups, err := p.listBackups(ctx, db.Group, st.Shard)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(backups, (*metapb.ShardBackup).GetOutdated) {
			return invalidf("the repository has the backups of another database: choose another path, " +
				"or restore that database")
		}
	}
	return nil
}

// ensureBackups takes a backup of each shard, unless the repository has one from which its present data can be
// restored. It requests all before it waits for any, so that the leaders work at the same time.
func (p *Provisioner) ensureBackups(ctx context.Context, db Database, shards []uint32) (backedUp bool, _ error) {
	if !db.HasRepository {
		return false, nil
	}
	var requests []*clusterpb.BackUpShardRequest
	for _, id := range shards {
		backups, err := p.listBackups(ctx, db.Group, id)
		if err != nil {
			return false, err
		}
		if slices.ContainsFunc(backups, func(b *metapb.ShardBackup) bool { return !b.Outdated && !b.Damaged }) {
			continue
		}
		p.reportf("taking a backup of %s/%d", db.Group, id)
		req := &clusterpb.BackUpShardRequest{Group: db.Group, Shard: id}
		resp, _ := await.RequestBackup(ctx, p.cluster, req) // after an error, the wait makes a new request
		req.SinceUnixMicros = resp.GetSinceUnixMicros()
		requests = append(requests, req)
	}
	for _, req := range requests {
		resp, err := p.shardWait().Backup(ctx, req, 0 /* limit */)
		if err != nil {
			return false, err
		}
		if resp.Failure != "" {
			return false, fmt.Errorf("the backup of %s/%d has failed: %s: check the repository (%s), "+
				"and repeat the command", db.Group, req.Shard, resp.Failure, resp.Repository)
		}
	}
	return len(requests) > 0, nil
}

func (p *Provisioner) listBackups(ctx context.Context, group string, id uint32) ([]*metapb.ShardBackup, error) {
	resp, err := p.cluster.ListBackups(ctx, &clusterpb.ListBackupsRequest{Group: group, Shard: id})
	if err != nil {
		return nil, fmt.Errorf("cannot read the repository: %s", p.cfg.Names(status.Convert(err).Message()))
	}
	return resp.Backups, nil
}
