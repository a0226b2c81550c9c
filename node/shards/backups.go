package shards

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/backup"
	"github.com/cairndb/cairn/shard"
)

// backupRunner takes the backups of a copy for as long as the copy serves. meta/shards/backup decides when. Only a
// shard with a repository or a schedule has a runner.
type backupRunner struct {
	epoch uint64
	stop  context.CancelFunc
	woken chan struct{} // capacity 1: an input of the planner has changed

	mu      sync.Mutex
	planner *backup.Planner
}

var errNoRepository = errors.New("the storage has no repository for backups")

// plan calls f with the locked planner.
func (r *backupRunner) plan(f func(p *backup.Planner, now time.Time)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	f(r.planner, time.Now())
}

// updateBackups starts, updates or stops the runner of a copy. c.mu is held.
func (s *Shards) updateBackups(c *localCopy) {
	right := c.serving.Load()
	if right == nil || c.replacing || !backup.IsScheduled(c.policy) && repositoryOf(&c.status) == "" {
		c.stopBackups()
		return
	}
	r := c.backups.Load()
	if r == nil {
		ctx, stop := context.WithCancel(s.ctx)
		r = &backupRunner{
			epoch:   right.epoch,
			stop:    stop,
			woken:   make(chan struct{}, 1),
			planner: backup.NewPlanner(time.Now()),
		}
		c.backups.Store(r)
		s.wg.Go(func() { s.runBackups(ctx, c, r) })
	}
	r.plan(func(p *backup.Planner, now time.Time) {
		if p.SetPolicy(now, c.policy) {
			signal(r.woken)
		}
	})
}

// isReplacing reports whether a serving shard is being restored or upgraded. It then takes no backups, because a tool
// that completes one also deletes old backups, perhaps the one that is being restored.
func isReplacing(d *metapb.RangeDescriptor) bool {
	return d.GetShard().GetReplacement().GetState() == desc.Preparing
}

// stopBackups stops the runner of a copy, if it has one, and so abandons its backup.
func (c *localCopy) stopBackups() {
	if r := c.backups.Swap(nil); r != nil {
		r.stop()
	}
}

// BackUp implements nodepb.ShardsServer.
func (s *Shards) BackUp(ctx context.Context, in *nodepb.BackUpRequest) (*nodepb.BackUpResponse, error) {
	c, req := s.findCopy(base.RangeID(in.RangeId)), in.Request
	repository, err := s.readRepository(ctx, c)
	if err != nil {
		return nil, status.Error(codes.Unavailable, reasonOf(err))
	}
	resp := &clusterpb.BackUpShardResponse{NodeId: uint64(s.cfg.Node), Repository: repository}
	if req.GetDryRun() {
		if _, err := s.listBackups(ctx, c); err != nil {
			resp.Failure = "cannot read the repository: " + reasonOf(err)
		}
		return &nodepb.BackUpResponse{Response: resp}, nil
	}
	r := c.backups.Load()
	if r == nil {
		return nil, status.Errorf(codes.Unavailable, "the leader of %s is changing: try again", c.shardName)
	}
	job := backup.Job{Incremental: req.GetIncremental()}
	if req.GetSinceUnixMicros() != 0 {
		job.Since = time.UnixMicro(req.SinceUnixMicros)
	}
	r.plan(func(p *backup.Planner, now time.Time) {
		job = p.Request(now, job)
		resp.SinceUnixMicros = job.Since.UnixMicro()
		resp.Backup, resp.Failure = p.Result(now, job)
		if resp.Backup == nil && resp.Failure == "" {
			resp.Waiting = fmt.Sprint(p.Progress(now, job), " on ", s.cfg.Node)
		}
	})
	signal(r.woken)
	return &nodepb.BackUpResponse{Response: resp}, nil
}

func (s *Shards) runBackups(ctx context.Context, c *localCopy, r *backupRunner) {
	for ctx.Err() == nil {
		var wait time.Duration
		var isDue bool
		r.plan(func(p *backup.Planner, now time.Time) { wait, isDue = p.WakeAt().Sub(now), p.IsDue(now) })
		switch {
		case isDue:
			s.backUpIfDue(ctx, c, r)
		case wait <= 0:
			s.refreshBackups(ctx, c, r)
		default:
			select {
			case <-time.After(wait):
			case <-r.woken:
			case <-ctx.Done():
			}
		}
	}
}

// backUpIfDue waits for the backups of the storage's other shards, and takes a backup if it is still missing then.
func (s *Shards) backUpIfDue(ctx context.Context, c *localCopy, r *backupRunner) {
	slots := s.monitors[c.group].backupSlots
	if slots.Acquire(ctx, 1) != nil {
		return
	}
	defer slots.Release(1)
	s.refreshBackups(ctx, c, r)
	if s.lease(c, r.epoch) == nil { // another copy may lead already
		sleep(ctx, backupEpochGrace)
		return
	}
	var job *backup.Job
	r.plan(func(p *backup.Planner, now time.Time) { job = p.Start(now) })
	if job != nil {
		s.backUp(ctx, c, r, job)
	}
}

func (s *Shards) backUp(ctx context.Context, c *localCopy, r *backupRunner, job *backup.Job) {
	record := func(format string, args ...any) {
		message := fmt.Sprintf(format, args...)
		s.recordEvent(c.shardName, &clusterpb.Event{Kind: clusterpb.Kind_KIND_BACKUP, Epoch: r.epoch, Message: message})
	}
	s.observer.OnShardBackingUp(c.id, true)
	defer s.observer.OnShardBackingUp(c.id, false)
	record("the %s backup has started", backup.KindName(job.Incremental))
	err := c.group.Storage.(shard.Archiver).BackUp(ctx, c.shard, shard.Epoch(r.epoch), job.Incremental)
	if err != nil {
		sleep(ctx, backupEpochGrace)
	}
	s.refreshBackups(ctx, c, r)
	if ctx.Err() != nil {
		record("the backup was interrupted by a change of the leader, a restore or an upgrade")
		return
	}
	var b *metapb.ShardBackup
	var failure string
	r.plan(func(p *backup.Planner, now time.Time) { b, failure = p.OnFinished(now, reasonOf(err)) })
	switch {
	case b == nil:
		record("%s", failure)
	case err != nil:
		record("the backup %s is complete, despite an error: %s", b.Name, reasonOf(err))
	default:
		record("the %s backup %s is complete", backup.KindName(b.Incremental), b.Name)
	}
}

// refreshBackups tells the planner what the repository contains.
func (s *Shards) refreshBackups(ctx context.Context, c *localCopy, r *backupRunner) {
	backups, err := s.listBackups(ctx, c)
	r.plan(func(p *backup.Planner, now time.Time) { p.OnListed(now, backups, reasonOf(err)) })
}

func (s *Shards) listBackups(ctx context.Context, c *localCopy) ([]*metapb.ShardBackup, error) {
	if _, err := s.readRepository(ctx, c); err != nil {
		return nil, err
	}
	slots := s.monitors[c.group].listingSlots
	if err := slots.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer slots.Release(1)
	ctx, cancel := context.WithTimeout(ctx, listBackupsTimeout)
	defer cancel()
	backups, err := c.group.Storage.(shard.Archiver).ListBackups(ctx, c.shard)
	return agentwire.ConvertAll(backups, agentwire.EncodeBackup), err
}

// readRepository asks the storage for the name of a copy's repository. If it succeeds, the storage is a shard.Archiver.
func (s *Shards) readRepository(ctx context.Context, c *localCopy) (string, error) {
	if c == nil || c.group == nil {
		return "", errNoStorage
	}
	all, err := s.monitors[c.group].read(ctx, c.shard)
	if err != nil {
		return "", err
	}
	if _, ok := c.group.Storage.(shard.Archiver); !ok || len(all) == 0 || repositoryOf(&all[0]) == "" {
		return "", errNoRepository
	}
	return repositoryOf(&all[0]), nil
}

func repositoryOf(st *shard.Status) string {
	if st.Archive == nil {
		return ""
	}
	return st.Archive.Repository
}

// inspectBackups adds the state of a copy's backups, and of its archive as the storage reported it at readAt.
func (c *localCopy) inspectBackups(out *clusterpb.CopyStatus, archive *shard.Archive, readAt time.Time) {
	out.Archive = agentwire.EncodeArchive(archive)
	out.BackupProblems = backup.ArchiveProblems(readAt, out.Archive)
	if r := c.backups.Load(); r != nil {
		r.plan(func(p *backup.Planner, now time.Time) {
			out.Backups, out.BackupProblems = p.Status(out.Archive), append(out.BackupProblems, p.Problems(now)...)
		})
	}
	for _, p := range out.BackupProblems {
		p.Shard, p.Shards = uint32(c.shard), 1
	}
}
