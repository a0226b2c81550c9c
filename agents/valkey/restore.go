package valkey

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/valkey/internal/repository"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Restores
//
// Each copy downloads the same snapshot beside its data, and the kit switches to it. The snapshot has a replication ID
// and an offset, so the copies continue from there without a full synchronization.

// restoredEpoch is the epoch in the position of restored data. It is below that of each later leader.
const restoredEpoch = 1

// restoreOptions are the options of "cairn shard restore".
type restoreOptions struct {
	target   repository.Target
	takeOver bool
}

// restorePlan is the result of the source's check, which all copies follow.
type restorePlan struct {
	Backup    string `json:"backup"`
	Continues string `json:"continues,omitempty"` // see record.Continues
}

// restoreStep is one step of a restore on this node.
type restoreStep struct {
	shard.Replacement
	backups *backups
	staging string // has the new data directory
	report  func(shard.Progress)
}

// Replace implements shard.Replacer.
func (b *backups) Replace(ctx context.Context, r shard.Replacement) (shard.Progress, error) {
	if ctx.Err() != nil {
		return shard.Progress{}, ctx.Err()
	}
	if r.Step == shard.StepStop { // the module keeps the clients out, and Switch saves the data
		return shard.Progress{Done: true}, nil
	}
	key := jobKey{shard: r.Shard, id: r.ID, step: int(r.Step)}
	return b.restores.poll(key, func(ctx context.Context, report func(shard.Progress)) shard.Progress {
		s := restoreStep{Replacement: r, backups: b, report: report}
		p, err := s.run(ctx)
		if err != nil {
			return shard.Progress{Failure: err.Error()}
		}
		p.Done = true
		return p
	}), nil
}

// Discard implements shard.Replacer.
func (a *Agent) Discard(ctx context.Context, id shard.ID, replacement uint64) error {
	if err := a.stopBuilding(ctx, id, replacement); err != nil {
		return err
	}
	return a.Storage.Discard(ctx, id, replacement)
}

// Switch implements shard.Replacer.
func (a *Agent) Switch(ctx context.Context, id shard.ID, e shard.Epoch, l shard.Lineage) error {
	if err := a.stopBuilding(ctx, id, l.ID); err != nil {
		return err
	}
	return a.Storage.Switch(ctx, id, e, l)
}

// Drop implements shard.Storage.
func (a *Agent) Drop(ctx context.Context, id shard.ID) error {
	if err := a.stopJobs(ctx, ofShard(id)); err != nil {
		return err
	}
	if err := a.Storage.Drop(ctx, id); err != nil {
		return err
	}
	a.machine.slotMap.forget(id)
	a.machine.budget.forget(id)
	return nil
}

// stopBuilding ends those steps of a replacement that use its staging directory.
func (b *backups) stopBuilding(ctx context.Context, id shard.ID, replacement uint64) error {
	return b.restores.stop(ctx, func(key jobKey) bool {
		return key.shard == id && key.id == replacement && key.step != int(shard.StepFinish)
	})
}

func (b *backups) stopJobs(ctx context.Context, matches func(jobKey) bool) error {
	return errors.Join(b.restores.stop(ctx, matches), b.drills.stop(ctx, matches))
}

func (s *restoreStep) run(ctx context.Context) (_ shard.Progress, err error) {
	if s.Kind != shard.Restore {
		return shard.Progress{}, errors.New("a new version of Valkey needs no conversion: install it, and restart " +
			"one machine after the other")
	}
	s.staging, err = s.backups.storage.StagingDir(s.Shard, s.ID)
	if err != nil {
		return shard.Progress{}, err
	}
	switch s.Step {
	case shard.StepCheck:
		return s.check(ctx)
	case shard.StepPrepare:
		return s.prepare(ctx)
	case shard.StepComplete:
		if !s.isPrepared() {
			return shard.Progress{}, fmt.Errorf("the restored data in %s has disappeared", s.staging)
		}
		return shard.Progress{}, s.checkRoom(ctx, 0 /* bytes */)
	default:
		return s.finish(ctx)
	}
}

func (s *restoreStep) check(ctx context.Context) (p shard.Progress, _ error) {
	s.report(shard.Progress{Activity: "reading the repository"})
	options, err := parseRestoreOptions(s.Options)
	if err != nil {
		return p, err
	}
	r, catalog, backup, err := s.findBackup(ctx, options.target)
	if err != nil {
		return p, err
	}
	plan := restorePlan{Backup: backup.Name}
	switch ownsRepository := s.backups.machine.cfg.Backup != nil; {
	case options.takeOver && !ownsRepository:
		return p, errors.New("take-over-repository: the agent only reads this repository: " +
			"name it in the section backup")
	case options.takeOver:
		plan.Continues = catalog.Newest().Name
	case ownsRepository && s.backups.isForeign(catalog, s.Shard):
		return p, fmt.Errorf("%s belongs to another group: if that will never run again, add "+
			"--option take-over-repository=true, and otherwise name the repository in the section restore_from", r)
	}
	if larger := catalog.BeforeCollapse(backup); larger != nil && options.target == (repository.Target{}) {
		return p, fmt.Errorf("backup %s has far fewer keys than %s: choose one by passing its end to --to-time",
			backup, larger)
	} else if larger != nil {
		p.Notes = append(p.Notes, fmt.Sprintf("Backup %s has far more keys.", larger))
	}
	err = errors.Join(s.backups.storage.CheckSwitch(s.Shard), s.checkRoom(ctx, backup.Bytes), s.checkMemory(backup),
		s.checkShards(backup))
	if err != nil {
		return p, err
	}
	p.Notes = append(p.Notes, fmt.Sprintf("The shard returns to backup %s, and loses all later writes.", backup))
	result, err := json.Marshal(plan)
	p.Result = string(result)
	return p, err
}

func (s *restoreStep) prepare(ctx context.Context) (p shard.Progress, _ error) {
	if s.isPrepared() { // the agent has restarted
		return p, nil
	}
	if err := s.backups.drills.stop(ctx, ofShard(s.Shard)); err != nil {
		return p, err
	}
	r, _, backup, err := s.findBackup(ctx, repository.Target{})
	if err != nil {
		return p, err
	}
	if err := errors.Join(datadir.RemoveScratch(s.staging), disk.MkdirAll(s.staging)); err != nil {
		return p, err
	}
	found, notLoaded, err := s.backups.fetchAndVerify(ctx, r, backup, s.staging, s.report)
	if err != nil {
		return p, fmt.Errorf("%w: if the backup is damaged, name another one with --option backup=NAME", err)
	}
	if notLoaded != "" {
		p.Notes = []string{"A copy has verified the snapshot without loading it, because " + notLoaded + "."}
	}
	at := shard.Position{Epoch: restoredEpoch, Offset: found.offset}
	text, err := json.Marshal(record{
		History:   history{{ID: found.replicationID, Epoch: restoredEpoch, Start: found.offset, After: at}},
		Continues: s.plan().Continues,
		Shards:    backup.Shards,
	})
	if err != nil {
		return p, err
	}
	_, err = disk.WriteFile(filepath.Join(s.staging, recordFile), string(text)+"\n")
	return p, err
}

// finish takes a backup, so that the newest one has the present data again. It deletes no backup, because the operator
// may have to restore another one.
func (s *restoreStep) finish(ctx context.Context) (p shard.Progress, _ error) {
	section := s.backups.machine.cfg.Backup
	if section == nil {
		return p, nil
	}
	s.report(shard.Progress{Activity: "serving, and taking a backup of the restored data"})
	r, err := s.backups.open(ctx, section, s.Shard)
	name := ""
	if err == nil {
		name, err = s.backups.backUp(ctx, r, s.Shard, s.Epoch)
	}
	if err != nil {
		return p, fmt.Errorf("the backup of that data has failed: %w: run cairn shard backup create", err)
	}
	p.Notes = []string{fmt.Sprintf("Backup %s has the restored data.", name)}
	return p, nil
}

// findBackup returns the backup that the source has chosen, or else the one that fits a target.
func (s *restoreStep) findBackup(
	ctx context.Context, target repository.Target,
) (r *repository.Repository, catalog repository.Catalog, backup repository.Backup, err error) {
	if chosen := s.plan().Backup; chosen != "" {
		target = repository.Target{Name: chosen}
	}
	if r, err = s.backups.open(ctx, s.backups.machine.cfg.source(), s.Shard); err != nil {
		return nil, catalog, backup, err
	}
	if catalog, err = r.List(ctx); err != nil {
		return nil, catalog, backup, err
	}
	if backup, err = catalog.Choose(target); err != nil && len(catalog.Backups) > 0 {
		err = fmt.Errorf("%w: see cairn shard backup ls, and name a backup with --option backup=NAME", err)
	}
	return r, catalog, backup, err
}

// plan returns the zero value until the source has finished its check.
func (s *restoreStep) plan() (p restorePlan) {
	_ = json.Unmarshal([]byte(s.Result), &p) // only an empty result is invalid
	return p
}

// isPrepared reports whether prepare has written its last file.
func (s *restoreStep) isPrepared() bool { return disk.Exists(filepath.Join(s.staging, recordFile)) }

// checkRoom returns an error unless the disk has room for some bytes, and for the snapshot with which the present data
// is set aside. A server that cannot save its data does not exit, and so would keep the shard stopped.
func (s *restoreStep) checkRoom(ctx context.Context, bytes int64) error {
	all, err := s.backups.storage.Status(ctx, s.Shard)
	for _, st := range all {
		bytes += st.Bytes
	}
	return errors.Join(err, checkFreeSpace(filepath.Dir(s.staging), bytes))
}

// checkShards returns an error unless the keys of a backup belong to this shard.
func (s *restoreStep) checkShards(backup repository.Backup) error {
	d := s.backups.driverOf(s.Shard)
	if d == nil {
		return errors.New("the server has not started")
	}
	describe := func(shards int) string {
		if shards == 0 {
			return "a group without the setting cluster"
		}
		return fmt.Sprintf("a cluster with %d shards", shards)
	}
	if own := d.record.Load().Shards; own != backup.Shards {
		return fmt.Errorf("backup %s belongs to %s, but this is %s: restore it into a group of the same kind",
			backup.Name, describe(backup.Shards), describe(own))
	}
	return nil
}

// checkMemory returns an error if the restored server would run out of memory, or would evict keys at once.
func (s *restoreStep) checkMemory(backup repository.Backup) error {
	limit, _ := strconv.ParseInt(s.backups.machine.settings.Load().normal.parameters["maxmemory"], 10, 64)
	available := s.backups.machine.budget.available(s.Shard, s.backups.machine.memory)
	needs := fmt.Sprintf("backup %s needs %d MiB of memory", backup.Name, backup.MemoryBytes>>20)
	switch {
	case backup.MemoryBytes > s.backups.machine.memory:
		return fmt.Errorf("%s, but the machine has %d MiB for servers", needs, s.backups.machine.memory>>20)
	case s.backups.machine.settings.Load().sharesMemory() && backup.MemoryBytes > available:
		return fmt.Errorf("%s, but the other copies on this machine leave %d MiB: %s",
			needs, max(available, 0)>>20, addMemory)
	case limit > 0 && backup.MemoryBytes > limit+limit/memoryToleranceDivisor:
		return fmt.Errorf("%s, but maxmemory is %d MiB: raise it", needs, limit>>20)
	}
	return nil
}

// fetchAndVerify downloads the snapshot of a backup into an empty directory, checks it, and lets a trial server load
// it. If the machine lacks the memory for that server, notLoaded has the reason.
func (b *backups) fetchAndVerify(
	ctx context.Context, r *repository.Repository, backup repository.Backup, dir string, report func(shard.Progress),
) (found snapshotFacts, notLoaded string, _ error) {
	path := filepath.Join(dir, snapshotFile)
	reportDownload := func() error {
		done := sizeOfFiles(dir, "*")
		report(shard.Progress{Activity: "downloading " + backup.Name, BytesDone: done, BytesTotal: backup.Bytes})
		return nil
	}
	err := tasks.RunWatched(ctx, tasks.Tick, reportDownload, func(ctx context.Context) error {
		return keepDiskFree(ctx, dir, func(ctx context.Context) error { return r.Fetch(ctx, backup, path) })
	})
	if err != nil {
		return found, "", fmt.Errorf("download backup %s: %w", backup.Name, err)
	}
	report(shard.Progress{Activity: "checking " + backup.Name})
	if found, err = b.machine.checkSnapshot(ctx, path); err != nil {
		return found, "", err
	}
	needed := backup.MemoryBytes + backup.MemoryBytes/forkDivisor
	if spare := b.machine.spareMemory(b.usedMemory(ctx)); spare < needed {
		notLoaded = fmt.Sprintf("a second server needs %d MiB of memory, and %d MiB are free",
			needed>>20, max(spare, 0)>>20)
		return found, notLoaded, b.machine.checkRequirements(ctx, backup.Manifest)
	}
	report(shard.Progress{Activity: "loading " + backup.Name})
	return found, "", b.machine.loadSnapshot(ctx, dir, backup.Manifest)
}

// usedMemory returns the bytes that the servers of this agent use, with room for their forks.
func (b *backups) usedMemory(ctx context.Context) (bytes int64) {
	ctx, cancel := context.WithTimeout(ctx, updateTimeout)
	defer cancel()
	all, _ := b.storage.Status(ctx) // it does not fail
	for _, st := range all {
		used := st.Bytes
		if d := b.driverOf(st.ID); d != nil {
			i, _ := d.local.info(ctx, "memory") // a silent server counts with its last known data
			used = max(used, int64(i.number("used_memory_rss")))
		}
		bytes += used + used/forkDivisor
	}
	return bytes
}

// checkFreeSpace returns an error if some bytes would almost fill the disk on which a directory is, or would be.
func checkFreeSpace(dir string, bytes int64) error {
	for !disk.Exists(dir) {
		dir = filepath.Dir(dir)
	}
	for _, space := range disk.Measure([]string{dir}, disk.Reserve) {
		if needed := uint64(bytes) + space.Reserve; space.Free < needed {
			return fmt.Errorf("the disk of %s needs %d MiB of free space, and has %d MiB: make room",
				dir, needed>>20, space.Free>>20)
		}
	}
	return nil
}

func parseRestoreOptions(options map[string]string) (o restoreOptions, _ error) {
	var errs []error
	for _, key := range slices.Sorted(maps.Keys(options)) {
		var err error
		switch value := options[key]; key {
		case "latest":
		case "backup":
			o.target.Name = strings.TrimSpace(value)
		case "to-time":
			o.target.Time, err = time.Parse(time.RFC3339Nano, value)
		case "take-over-repository":
			o.takeOver, err = strconv.ParseBool(value)
		case "to-lsn":
			err = errors.New("the backups of Valkey are snapshots: use --to-time or --latest")
		default:
			err = errors.New("unknown option (valid options: backup, take-over-repository)")
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", key, err))
		}
	}
	return o, errors.Join(errs...)
}
