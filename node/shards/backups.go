package shards

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/backup"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// backups takes and lists the backups of a copy.
type backups struct {
	copy   *copyState
	runner atomic.Pointer[backupRunner] // nil unless the copy leads, and has a repository or a schedule

	// copy.mu guards these fields.
	policy    *metapb.PlacementPolicy // the group's policy, as of the latest step
	replacing bool                    // a restore or an upgrade is under way, as of the latest step
}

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

// onStep adopts the facts of a new step. copy.mu is held.
func (bk *backups) onStep(f leadership.Facts) {
	bk.policy = f.Policy
	bk.replacing = isReplacing(f.Descriptor)
	bk.update()
}

// update starts, updates or stops the runner of a copy. copy.mu is held.
func (bk *backups) update() {
	c := bk.copy
	right := c.serving.Load()
	if right == nil || bk.replacing || !backup.IsScheduled(bk.policy) && repositoryOf(&c.status) == "" {
		bk.stop()
		return
	}
	r := bk.runner.Load()
	if r == nil {
		ctx, stop := context.WithCancel(c.host.ctx)
		r = &backupRunner{
			epoch:   right.epoch,
			stop:    stop,
			woken:   make(chan struct{}, 1),
			planner: backup.NewPlanner(time.Now()),
		}
		bk.runner.Store(r)
		c.host.wg.Go(func() { bk.run(ctx, r) })
	}
	assert.Debug(r.epoch == right.epoch, "the runner of backups has outlived its epoch")
	r.plan(func(p *backup.Planner, now time.Time) {
		if p.SetPolicy(now, bk.policy) {
			signal(r.woken)
		}
	})
}

// isReplacing reports whether a serving shard is being restored or upgraded. It then takes no backups, because a tool
// that completes one also deletes old backups, perhaps the one that is being restored.
func isReplacing(d *metapb.RangeDescriptor) bool {
	return d.GetShard().GetReplacement().GetState() == desc.Preparing
}

// stop stops the runner of a copy, if it has one, and so abandons its backup.
func (bk *backups) stop() {
	if r := bk.runner.Swap(nil); r != nil {
		r.stop()
	}
}

// request asks for an operator's backup, and returns its progress or its result.
func (bk *backups) request(ctx context.Context, req *clusterpb.BackUpShardRequest) (*nodepb.BackUpResponse, error) {
	c := bk.copy
	repository, err := bk.readRepository(ctx)
	if err != nil {
		return nil, status.Error(codes.Unavailable, reasonOf(err))
	}
	resp := &clusterpb.BackUpShardResponse{NodeId: uint64(c.host.node), Repository: repository}
	if req.GetDryRun() {
		if _, err := bk.list(ctx); err != nil {
			resp.Failure = "cannot read the repository: " + reasonOf(err)
		}
		return &nodepb.BackUpResponse{Response: resp}, nil
	}
	r := bk.runner.Load()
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
			resp.Waiting = fmt.Sprint(p.Progress(now, job), " on ", c.host.node)
		}
	})
	signal(r.woken)
	return &nodepb.BackUpResponse{Response: resp}, nil
}

func (bk *backups) run(ctx context.Context, r *backupRunner) {
	for ctx.Err() == nil {
		var wait time.Duration
		var isDue bool
		r.plan(func(p *backup.Planner, now time.Time) { wait, isDue = p.WakeAt().Sub(now), p.IsDue(now) })
		switch {
		case isDue:
			bk.backUpIfDue(ctx, r)
		case wait <= 0:
			bk.refresh(ctx, r)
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
func (bk *backups) backUpIfDue(ctx context.Context, r *backupRunner) {
	slots := bk.copy.group.backupSlots
	if slots.Acquire(ctx, 1) != nil {
		return
	}
	defer slots.Release(1)
	bk.refresh(ctx, r)
	if bk.copy.lease(r.epoch) == nil { // another copy may lead already
		sleep(ctx, backupEpochGrace)
		return
	}
	var job *backup.Job
	r.plan(func(p *backup.Planner, now time.Time) { job = p.Start(now) })
	if job != nil {
		bk.backUp(ctx, r, job)
	}
}

func (bk *backups) backUp(ctx context.Context, r *backupRunner, job *backup.Job) {
	c := bk.copy
	began := time.Now()
	record := func(detail clusterpb.Detail, format string, args ...any) {
		message := fmt.Sprintf(format, args...)
		c.host.recordEvent(c.shardName, &clusterpb.Event{
			Detail:         detail,
			DurationMicros: time.Since(began).Microseconds(),
			Kind:           clusterpb.Kind_KIND_BACKUP,
			Epoch:          r.epoch,
			Message:        message,
		})
	}
	c.host.observer.OnShardBackingUp(c.id, true)
	defer c.host.observer.OnShardBackingUp(c.id, false)
	record(clusterpb.Detail_DETAIL_BEGUN, "the %s backup has started", backup.KindName(job.Incremental))
	err := c.group.database().(shard.Archiver).BackUp(ctx, c.shard, shard.Epoch(r.epoch), job.Incremental)
	if err != nil {
		sleep(ctx, backupEpochGrace)
	}
	bk.refresh(ctx, r)
	if ctx.Err() != nil {
		record(clusterpb.Detail_DETAIL_FAILED,
			"the backup was interrupted by a change of the leader, a restore or an upgrade")
		return
	}
	var b *metapb.ShardBackup
	var failure string
	r.plan(func(p *backup.Planner, now time.Time) { b, failure = p.OnFinished(now, reasonOf(err)) })
	switch {
	case b == nil:
		record(clusterpb.Detail_DETAIL_FAILED, "%s", failure)
	case err != nil:
		record(clusterpb.Detail_DETAIL_DONE, "the backup %s is complete, despite an error: %s", b.Name, reasonOf(err))
	default:
		record(clusterpb.Detail_DETAIL_DONE, "the %s backup %s is complete", backup.KindName(b.Incremental), b.Name)
	}
}

// refresh tells the planner what the repository contains.
func (bk *backups) refresh(ctx context.Context, r *backupRunner) {
	backups, err := bk.list(ctx)
	r.plan(func(p *backup.Planner, now time.Time) { p.OnListed(now, backups, reasonOf(err)) })
}

func (bk *backups) list(ctx context.Context) ([]*metapb.ShardBackup, error) {
	c := bk.copy
	if _, err := bk.readRepository(ctx); err != nil {
		return nil, err
	}
	slots := c.group.listingSlots
	if err := slots.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer slots.Release(1)
	ctx, cancel := c.group.withStallTimeout(ctx, listBackupsTimeout, c.shard)
	defer cancel()
	backups, err := c.group.database().(shard.Archiver).ListBackups(ctx, c.shard)
	return agentwire.ConvertAll(backups, agentwire.EncodeBackup), stall.Explain(ctx, err)
}

// readRepository asks the storage for the name of a copy's repository. If it succeeds, the storage is a shard.Archiver.
func (bk *backups) readRepository(ctx context.Context) (string, error) {
	c := bk.copy
	if c.group == nil {
		return "", errNoStorage
	}
	all, err := c.group.monitor.read(ctx, c.shard)
	if err != nil {
		return "", fmt.Errorf("the database does not report its copy: %s", reasonOf(err))
	}
	if _, ok := c.group.database().(shard.Archiver); !ok || len(all) == 0 || repositoryOf(&all[0]) == "" {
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

// inspect adds the state of a copy's backups, and of its archive as the storage reported it at readAt.
func (bk *backups) inspect(out *clusterpb.CopyStatus, archive *shard.Archive, readAt time.Time) {
	out.Archive = agentwire.EncodeArchive(archive)
	out.BackupProblems = backup.ArchiveProblems(readAt, out.Archive)
	if r := bk.runner.Load(); r != nil {
		r.plan(func(p *backup.Planner, now time.Time) {
			out.Backups, out.BackupProblems = p.Status(out.Archive), append(out.BackupProblems, p.Problems(now)...)
		})
	}
	for _, p := range out.BackupProblems {
		p.Shard, p.Shards = uint32(bk.copy.shard), 1
	}
}
