package supervisor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/routing"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// managedCopy is the copy of one shard in a Storage. This file runs its server, leader.go and follower.go have its
// roles, copy_data.go deletes or keeps its data, and status.go reports on it.
type managedCopy struct {
	cfg     *Config
	opts    *Options
	id      shard.ID
	name    string // such as cache/0
	server  Server
	logFile string // of the server
	log     *slog.Logger

	calls    *tasks.Calls
	store    *disk.Store[ledger]
	data     *datadir.Dir
	view     tasks.Guarded[view]
	warnings *health.Warnings
	traffic  *health.Traffic // of the whole storage
	disks    disk.Watch
	notified tasks.Guarded[shard.Conditions] // as of the latest call of notifyOfChanges
	router   *routing.Router
	// defersRestarts belongs to the whole storage (see Storage.DeferRestarts).
	defersRestarts *atomic.Bool
	// runningLeads counts the calls of Storage.Lead that have not returned. The first lease arrives only after them.
	runningLeads atomic.Int32
	// watching lasts until the copy is closed. It bounds the goroutine that watches a silent server.
	watching     context.Context
	stopWatching context.CancelFunc

	// These fields belong to the task, or to the running call if there is no task.
	launcher   launcher
	detachedAt shard.Epoch // the present server was detached when this was the accepted epoch
	answered   shard.Epoch // of the latest answer to Fence
	answer     shard.Held  // the first at that epoch, because Cairn may have elected the copy for that
	restart    restartRemedy
}

// view is the state of a copy in memory. Reading it never waits for the server or the disk.
type view struct {
	ledger  ledger
	process serverProcess // nil before the first start
	driver  Driver        // of process

	seen        Observation
	seenAt      time.Time // when the request for seen was sent; zero if process has never answered
	silentSince time.Time // when the first request was sent that process has not answered
	idleUntil   time.Time // until then, a probe can confirm seen; see idle.go

	silence  silence
	outage   outage
	findings shard.Conditions // of the latest inspection of process
	work     shard.Condition  // what the running call of the driver, or the exit of the server, waits for

	role       role
	assignment shard.Copy // of the latest Lead, Confirm or Follow
	failure    string     // why the copy has stopped leading or following
	resigned   bool       // a promotion has failed because of seen.Fault, which still lasts

	followers    []shard.Follower // of a leader
	hadFollower  bool             // a follower had caught up when process was last observed as the leader
	promotedAt   uint64           // the offset of the latest promotion
	sentBytes    int64            // by the child of a leader that sends all data; see sender.go
	generation   uint64           // of the members that a leader counted before it was last observed
	leaderAt     shard.Position   // of a follower's leader
	leaderSeenAt time.Time        // when the leader has last answered; zero if the latest request has failed
}

type role int

const (
	fenced role = iota
	following
	leading
)

// The topics of a copy's warnings.
const (
	topicFollow  health.Topic = "not-replicating"
	topicStop    health.Topic = "slow-exit"
	topicSpace   health.Topic = "disk-space"
	topicState   health.Topic = "state-not-stored"
	topicAddress health.Topic = "virtual-ip"
	topicHook    health.Topic = "hook"
	topicPacing  health.Topic = "not-paced"
)

// checkDirectory ends each warning about a file that the agent cannot write.
const checkDirectory = ": check the disk, and the permissions of that directory"

var errPaused = errors.New("the server is stopped, and the shard is paused")

func (s *Storage) openCopy(id shard.ID) (*managedCopy, error) {
	cfg := &s.cfg
	host, port, err := Address(cfg.Listen, id)
	if err != nil {
		return nil, err
	}
	dir := filepath.Join(cfg.Directory, strconv.FormatUint(uint64(id), 10))
	store, err := disk.OpenStore[ledger](dir, new(sync.Mutex))
	if err != nil {
		return nil, err
	}
	m := &managedCopy{
		cfg:     cfg,
		opts:    &s.opts,
		id:      id,
		name:    fmt.Sprintf("%s/%d", cfg.Group, id),
		calls:   tasks.NewCalls(),
		store:   store,
		traffic: &s.traffic,
		logFile: filepath.Join(dir, "server.log"),

		defersRestarts: &s.defersRestarts,
	}
	m.launcher = s.newLauncher(&process.Launcher{LogFile: m.logFile, PIDFile: filepath.Join(dir, "server.pid")})
	m.watching, m.stopWatching = context.WithCancel(context.Background())
	m.log = s.log.With("shard", m.name)
	m.warnings = health.NewWarnings(m.log, m.notify)
	m.server = Server{
		Shard:    id,
		Host:     host,
		Port:     port,
		Bind:     cfg.bindHost(id),
		Dir:      dir,
		DataDir:  filepath.Join(dir, "data"),
		LogFile:  m.logFile,
		Log:      m.log,
		SetAside: m.setRecordsAside,
		Report:   m.reportWork,
		LastPosition: func() (shard.Position, string) {
			l := m.view.Load().ledger
			return l.Reached, l.Bookmark
		},
	}
	m.data = dataDirOf(cfg, m.server)
	m.view.Update(func(v *view) { v.ledger = *store.Load() })
	m.disks.Start(disk.WatchConfig{
		Essential:    func() []string { return []string{dir} },
		HasFiles:     func() bool { return m.view.Load().ledger.Exists },
		OverdueAfter: cfg.UnresponsiveAfter,
		Notify:       m.notify,
		Log:          m.log,
	})
	m.router = routing.Start(routing.Config{
		Copy:         routedCopy{m},
		Name:         m.name,
		Addresses:    cfg.VirtualIPs[id],
		Hook:         cfg.OnRoleChange,
		HookTimeout:  cfg.OnRoleChangeTimeout,
		Warnings:     m.warnings,
		AddressTopic: topicAddress,
		HookTopic:    topicHook,
		Log:          m.log,
	})
	return m, nil
}

// resume continues with the server of a former agent, if that still runs. The epoch of a primary has ended with that
// agent. A follower keeps streaming until Cairn calls the copy.
func (m *managedCopy) resume() error {
	p, err := m.launcher.Find()
	if p == nil {
		return err
	}
	driver, err := m.opts.NewDriver(m.server)
	if err != nil {
		return err
	}
	m.log.Info("found the server of a former agent", "pid", p.PID())
	m.resumeSenders(p)
	m.attach(p, driver)
	m.calls.StartTask(0 /* epoch */, func(ctx context.Context) error {
		asking, cancel := context.WithTimeout(ctx, detachTimeout)
		defer cancel()
		if o, err := m.observe(asking); err != nil || o.Primary {
			m.stopServing(ctx)
		}
		return nil
	}, m.fail)
	return nil
}

// fence is shard.Storage.Fence. A call that arrives after the Lead or Follow of its epoch changes nothing.
func (m *managedCopy) fence(ctx context.Context, e shard.Epoch) (shard.Held, error) {
	if v := m.view.Load(); v.role != fenced && m.calls.TaskRuns(e) {
		return v.ledger.held()
	}
	m.endRole()
	if err := m.record(func(l *ledger) { l.accept(e) }); err != nil {
		return shard.Held{}, err
	}
	if err := m.restartIfAlone(ctx); err != nil {
		return shard.Held{}, err
	}
	if m.view.Load().ledger.Exists {
		if err := m.awaitDetached(ctx); err != nil {
			return shard.Held{}, err
		}
	}
	v := m.view.Load()
	if v.resigned { // otherwise this copy would be elected again, because it has the most data
		return shard.Held{}, errors.New(v.seen.Fault)
	}
	held, err := v.ledger.held()
	if m.answered != e {
		m.answered, m.answer = e, held
	}
	if v.ledger.Led != e { // a late call must not hide the failure of this epoch's leader
		m.view.Update(func(v *view) { v.failure, v.outage = "", outage{} })
	}
	return held, err
}

// close stops the copy because the agent exits.
func (m *managedCopy) close(ctx context.Context) error {
	defer m.stopWatching()
	defer m.disks.Stop()
	defer m.router.Close()
	return m.calls.RunExclusive(ctx, func() error {
		before := m.view.Load()
		m.endRole()
		if before.ledger.Paused && before.role != leading {
			return nil
		}
		if err := m.stop(ctx); err != nil {
			return fmt.Errorf("%s: the server has not exited, see %s: %w", m.name, m.logFile, err)
		}
		return nil
	})
}

// startRole starts the task of a leader or a follower. The task stores the ledger about once a second, in a goroutine
// that nothing waits for, because the disk may hang.
func (m *managedCopy) startRole(r role, c shard.Copy, run func(context.Context) error) {
	before := m.view.Load()
	assert.Debug(before.role == fenced, "a copy takes a role before its former role has ended")
	assert.That(m.store.Load().Epoch == c.Epoch, "a copy takes a role at an epoch that it has not stored")
	m.view.Update(func(v *view) {
		v.role = r
		v.assignment = c
		v.failure = ""
		v.idleUntil = time.Time{}
		if r == leading {
			v.outage = outage{}
			v.findings = nil
		}
	})
	m.calls.StartTask(c.Epoch, func(ctx context.Context) error {
		go m.watchConditions(ctx)
		go m.inspectRegularly(ctx)
		go func() {
			for tasks.Wait(ctx, tasks.UntilMultiple(tasks.UpkeepInterval)) == nil {
				m.warnings.Set(topicSpace, disk.CheckSpace(m.server.Dir))
				if err := m.save(); err != nil {
					m.warnings.Setf(topicState, "cannot store the state of the copy: %v"+checkDirectory, err)
				} else {
					m.warnings.Clear(topicState)
				}
			}
		}()
		if err := run(ctx); ctx.Err() == nil {
			return err
		}
		return nil
	}, m.fail)
}

// endRole ends the task. It leaves the server as it is, unless that is a primary which only the task has fenced.
func (m *managedCopy) endRole() {
	m.calls.StopTask()
	m.warnings.Clear(topicFollow)
	m.view.Update(func(v *view) {
		v.role = fenced
		v.followers = nil
		v.outage.isStuck = false
		v.outage.cannotSave = false
		v.generation = 0
		v.leaderAt = shard.Position{}
		v.leaderSeenAt = time.Time{}
	})
}

// fail reports that the copy no longer leads or follows.
func (m *managedCopy) fail(err error) {
	m.log.Warn("the copy has failed", "error", err)
	m.view.Update(func(v *view) { v.failure = err.Error() })
	m.notify()
}

func (m *managedCopy) notify() {
	if notify := m.view.Load().assignment.Notify; notify != nil {
		notify()
	}
}

// record changes the ledger durably.
func (m *managedCopy) record(change func(*ledger)) error {
	m.view.Update(func(v *view) { change(&v.ledger) })
	return m.save()
}

func (m *managedCopy) save() error {
	return m.store.Update(func(stored *ledger) {
		next := m.view.Load().ledger
		next.checkSuccessorOf(stored)
		if next.Exists && next.Reached != stored.Reached {
			m.storePosition(next.Reached)
		}
		*stored = next
	})
}

// forget replaces all that is known about a copy whose server has exited.
func (m *managedCopy) forget(next ledger) error {
	assert.Debug(!m.view.Load().running(), "a copy forgets a server that runs")
	m.attach(nil /* process */, nil /* driver */)
	m.view.Update(func(v *view) { *v = view{ledger: next} })
	m.warnings.ClearAll()
	m.answered = 0
	return m.save()
}

// awaitDetached returns when the server runs, has been detached in the accepted epoch, and has been observed since. It
// starts at most one server, and fails if that exits.
func (m *managedCopy) awaitDetached(ctx context.Context) error {
	if err := m.ensureRunning(ctx); err != nil {
		return err
	}
	var last error
	err := tasks.Poll(ctx, func() (bool, error) {
		last = m.ensureDetached(ctx)
		if last == nil {
			_, last = m.observe(ctx)
		}
		return last == nil, m.exitError()
	})
	if err != nil && last != nil && m.exitError() == nil {
		return fmt.Errorf("the server does not answer yet: %w", last)
	}
	return err
}

// ensureRunning starts a server unless one runs. It does not wait until the server answers.
func (m *managedCopy) ensureRunning(ctx context.Context) error {
	v := m.view.Load()
	switch {
	case v.running():
		return nil
	case v.ledger.Paused && v.ledger.hasRecords():
		return m.pausedError()
	}
	if err := platform.MkdirAll(m.server.DataDir, 0o700); err != nil {
		return err
	}
	driver, err := m.opts.NewDriver(m.server)
	if err != nil {
		return err
	}
	p, err := m.launch(ctx, driver)
	if err != nil {
		driver.Close()
		return fmt.Errorf("start the server: %w", err)
	}
	m.log.Info("started the server", "pid", p.PID())
	m.attach(p, driver)
	return nil
}

func (m *managedCopy) launch(ctx context.Context, driver Driver) (serverProcess, error) {
	wasEmpty := !m.data.HasFiles()
	if !wasEmpty {
		if err := m.checkData(); err != nil {
			return nil, err
		}
	}
	cmd, err := driver.Command(m.view.Load().ledger.Orderly)
	if err != nil {
		return nil, err
	}
	if err := tasks.Wait(ctx, m.launcher.Delay()); err != nil {
		return nil, err
	}
	if err := m.record(func(l *ledger) { l.start(m.opts.Guarantees.Volatile) }); err != nil {
		return nil, err
	}
	m.data.Claim(m.view.Load().ledger.Epoch, wasEmpty)
	m.storePosition(m.store.Load().Reached) // so that no snapshot lacks the file
	return m.launcher.Start(context.WithoutCancel(ctx), cmd)
}

// attach replaces the process and its driver.
func (m *managedCopy) attach(p serverProcess, driver Driver) {
	if previous := m.view.Load().driver; previous != nil {
		previous.Close()
	}
	m.detachedAt = 0
	m.view.Update(func(v *view) {
		v.process = p
		v.driver = driver
		v.seen = Observation{}
		v.seenAt = time.Time{}
		v.silentSince = time.Time{}
		v.idleUntil = time.Time{}
		v.silence = silence{}
		v.findings = nil
		v.hadFollower = false
		v.outage.onStart(time.Now())
	})
}

// ensureDetached detaches the server, unless it was detached since the copy has accepted its epoch.
func (m *managedCopy) ensureDetached(ctx context.Context) error {
	v := m.view.Load()
	if m.detachedAt == v.ledger.Epoch {
		return nil
	}
	if err := m.ask(func() error { return v.driver.Detach(ctx) }); err != nil {
		return err
	}
	m.detachedAt = v.ledger.Epoch
	return nil
}

// observe asks the server for its state, and publishes the answer. The result has the position that the ledger keeps.
func (m *managedCopy) observe(ctx context.Context) (o Observation, err error) {
	sentAt := time.Now()
	err = m.ask(func() (err error) {
		o, err = m.view.Load().driver.Observe(ctx)
		return err
	})
	if err != nil {
		return o, err
	}
	defer m.notifyOfChanges()
	if o.Traffic != nil {
		m.traffic.Record(m.id, *o.Traffic, o.Primary)
	}
	m.view.Update(func(v *view) {
		v.ledger.observe(o)
		o.Position = v.ledger.Reached
		v.idleUntil = time.Time{}
		if o.isIdleSince(v.seen) {
			v.idleUntil = sentAt.Add(idleInterval)
		}
		v.seen = o
		v.seenAt = sentAt
		v.resigned = v.resigned && o.Fault != ""
	})
	return o, nil
}

// ask runs a request, and keeps track of how long the server has been silent.
func (m *managedCopy) ask(request func() error) error {
	var watch *time.Timer
	m.view.Update(func(v *view) {
		if v.silentSince.IsZero() {
			p, now := v.process, time.Now()
			v.silentSince = now
			watch = time.AfterFunc(silencePoll, func() { m.watchSilence(m.watching, p, now) })
		}
	})
	err := request()
	if err == nil {
		if watch != nil {
			watch.Stop()
		}
		m.view.Update(func(v *view) {
			v.silentSince = time.Time{}
			v.silence = silence{}
			v.outage.onAnswer(time.Now())
		})
	} else if loading, ok := errors.AsType[LoadingError](err); ok {
		m.view.Update(func(v *view) { v.outage.onLoading(loading.Progress) })
		m.notifyOfChanges()
	} else if busy, ok := errors.AsType[BusyError](err); ok {
		advanced := false
		m.view.Update(func(v *view) { advanced = v.silence.onBusy(busy) })
		if advanced {
			m.notify()
		}
	}
	return err
}

// stopServing detaches a primary whose role has ended. If the server does not answer and cannot fence itself, it is
// killed. Otherwise it is left alone, because it may have writes that no other copy has.
func (m *managedCopy) stopServing(ctx context.Context) {
	v := m.view.Load()
	if !v.running() {
		return
	}
	detaching, cancel := context.WithTimeout(context.WithoutCancel(ctx), detachTimeout)
	defer cancel()
	if !m.needsWatchdog() {
		defer context.AfterFunc(ctx, cancel)()
		_ = v.driver.Detach(detaching) // the next call repeats it
	} else if err := v.driver.Detach(detaching); err != nil {
		m.log.Warn("killing a former primary that cannot be detached", "error", err)
		v.process.Kill()
	}
}

// exitError returns why the server has exited, or nil if it runs.
func (m *managedCopy) exitError() error {
	if err := m.view.Load().process.Err(); err != nil {
		return fmt.Errorf("the server has exited: %w", err)
	}
	return nil
}

// pause waits for a duration. It returns early if the server exits, and with an error if ctx ends.
func (m *managedCopy) pause(ctx context.Context, d time.Duration) error {
	var exited <-chan struct{}
	if v := m.view.Load(); v.running() {
		exited = v.process.Exited()
	}
	select {
	case <-time.After(d):
	case <-exited:
	case <-ctx.Done():
	}
	return ctx.Err()
}

func (v view) running() bool { return v.process != nil && v.process.Running() }
