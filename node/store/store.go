package store

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/histogram"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/segments"
	"github.com/cairndb/cairn/kv/versioncache"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/raftgroup/support"
	"github.com/cairndb/cairn/transport"
)

var (
	errDeadline  = fmt.Errorf("request timed out: %w", context.DeadlineExceeded)
	errNoReplica = errors.New("cannot apply entries: this node has no replica of the range")
)

// Config configures a Store. Zero durations and sizes get defaults.
type Config struct {
	Engine      engine.Engine
	Disk        *Disk // on Engine; if nil, peers cannot recognize a copy that was taken while the node ran
	Node        base.NodeID
	Incarnation base.Incarnation
	Seed        uint64 // chosen at random at each start
	Loops       int    // event loops; 0: one per core
	Logger      *slog.Logger
	// Clock is the node's monotonic clock, used for deadlines and timers. The default is Now.
	Clock func() base.Instant
	// LockedAt is a time on Clock at which this process held the engine's file lock, so that all earlier processes had
	// exited. The leases that they lent to storage agents end by LockedAt + leadership.MaxLoan. The default is the time
	// at which New is called.
	LockedAt base.Instant
	// HibernateAfter is the time without activity after which a replica hibernates.
	HibernateAfter time.Duration
	// This node requests support from its peers every SupportInterval, for SupportDuration.
	SupportInterval, SupportDuration time.Duration
	// DeleteBytes limits the bytes that one log entry of a bulk deletion deletes.
	DeleteBytes uint64
	// LogKeepEntries and LogKeepBytes limit the part of a log that is kept for slow followers.
	LogKeepEntries, LogKeepBytes uint64
	// Memory is the memory of the node, for which caches and buffers are sized.
	Memory memory.Limit
	// SegmentBytes is the size of a log segment.
	SegmentBytes int
	// ClusterVersion is the finalized version that is stored durably on this node. See SetClusterVersion.
	ClusterVersion base.Version

	// OnFatal is called once, with the error that stopped the store.
	OnFatal func(error)
}

// EnsureDefaults sets fields that are zero.
func (c *Config) EnsureDefaults() {
	if c.Loops == 0 {
		c.Loops = runtime.GOMAXPROCS(0)
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.DeleteBytes == 0 {
		c.DeleteBytes = uint64(apply.DeleteBytes)
	}
	if c.HibernateAfter == 0 {
		c.HibernateAfter = HibernateAfter
	}
	if c.SupportInterval == 0 {
		c.SupportInterval = support.SupportInterval
	}
	if c.SupportDuration == 0 {
		c.SupportDuration = support.SupportDuration
	}
	if c.Clock == nil {
		c.Clock = Now
	}
	if c.LockedAt == 0 {
		c.LockedAt = c.Clock()
	}
	if c.OnFatal == nil {
		c.OnFatal = func(error) {}
	}
}

// Validate returns all invalid fields as one error.
func (c *Config) Validate() error {
	var errs []error
	if c.Engine == nil {
		errs = append(errs, errors.New("no engine"))
	}
	if c.Node == 0 {
		errs = append(errs, errors.New("no node ID"))
	}
	if c.Incarnation == 0 {
		errs = append(errs, errors.New("no incarnation"))
	}
	if c.Loops < 0 || c.Loops > 1024 {
		errs = append(errs, fmt.Errorf("invalid number of loops %d: must be 1 to 1024", c.Loops))
	}
	return errors.Join(errs...)
}

// Store runs the replicas of one node. It is safe for concurrent use.
type Store struct {
	cfg   Config
	eng   engine.Engine
	node  base.NodeID
	clock *steadyClock

	log          *segments.Log // nil before Start
	cache        *entryCache
	versions     *versioncache.Cache
	waiters      *waiters
	workers      []*worker
	snapshots    *snapshots
	compactor    *compactor
	supports     *supports
	watchdog     *watchdog
	stamps       stamps
	loads        allLoadStats
	polls        polls
	bulk         bulkDeletes
	txns         unfinishedTxns
	parked       parked
	quarantine   Quarantine
	changesCache changesCache
	tallies      tallyCache
	syncs        histogram.Histogram // latency from the commit of a batch until it is durable
	commits      histogram.Histogram // latency of committing applied entries to the engine
	writes       histogram.Histogram // latency from a proposal until it is applied
	proposals    proposalCounts
	transport    transport.Transport
	observers    Observers

	failovers     failoverLog
	failoverAfter atomic.Pointer[map[base.KeyspaceID]time.Duration]
	version       atomic.Pointer[base.Version] // see ClusterVersion

	segmentsEmptied atomic.Int64  // how often a worker has emptied an expired segment
	inUse           atomic.Bool   // see SetInUse
	hibernated      atomic.Int64  // replicas hibernated since memory was last released
	nextID          atomic.Uint64 // source of request IDs; see FirstID

	// lifecycleMu is held while a replica is created or destroyed: from reading its replica ID and tombstone until the
	// change is visible. Appliers hold it for splits and merges, workers for other changes. It is locked before mu.
	lifecycleMu sync.Mutex

	mu       sync.RWMutex
	replicas map[base.RangeID]*replica
	subsumed map[base.RangeID]struct{}              // merged into their neighbors, and not yet destroyed by their loops
	statuses map[base.RangeID]raftgroup.StateChange // latest state of each local replica
	handover atomic.Pointer[handover]               // nil unless leadership is being handed over

	fatalOnce sync.Once
	exec      executor
	stopped   chan struct{} // closed by Stop
	stopOnce  sync.Once
}

// New returns a Store on an engine that holds an initialized node. Start runs it.
func New(cfg Config) (*Store, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	cache, err := newEntryCache(int64(entryCacheBytes))
	if err != nil {
		return nil, err
	}
	s := &Store{
		cfg:      cfg,
		eng:      cfg.Engine,
		node:     cfg.Node,
		clock:    &steadyClock{read: cfg.Clock},
		cache:    cache,
		waiters:  newWaiters(),
		replicas: make(map[base.RangeID]*replica),
		subsumed: make(map[base.RangeID]struct{}),
		statuses: make(map[base.RangeID]raftgroup.StateChange),
		stopped:  make(chan struct{}),
		loads:    allLoadStats{byRange: make(map[base.RangeID]*loadStats)},
	}
	s.nextID.Store(s.FirstID())
	s.versions = versioncache.New(cfg.Memory.ScaleCache(versionCacheBytes), cfg.Seed)
	s.SetClusterVersion(cfg.ClusterVersion)
	s.exec = &goroutineExecutor{store: s}
	s.quarantine.store = s
	s.stamps = stamps{store: s, disk: cfg.Disk, wake: make(chan struct{}, 1)}
	s.snapshots, s.compactor = newSnapshots(s), newCompactor(s)
	s.bulk = bulkDeletes{store: s, wake: make(chan struct{}, 1), byRange: make(map[base.RangeID]*bulkDeleteStep)}
	s.txns = unfinishedTxns{byRange: make(map[base.RangeID][]*unfinishedTxn), appeared: make(chan struct{}, 1)}
	s.parked.byRange = make(map[base.RangeID]*lockQueue)
	s.supports, err = newSupports(s)
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	for i := range cfg.Loops {
		w, err := s.newWorker(i)
		if err != nil {
			return nil, err
		}
		s.workers = append(s.workers, w)
	}
	s.watchdog = newWatchdog(s)
	return s, nil
}

// SetClusterVersion enables the features of a finalized version. The caller must first store the version durably, and
// pass it in the Config at all later starts.
func (s *Store) SetClusterVersion(v base.Version) {
	if s.ClusterVersion().Less(v) {
		s.version.Store(&v)
	}
}

// ClusterVersion returns the latest finalized version that this node knows.
func (s *Store) ClusterVersion() base.Version {
	if v := s.version.Load(); v != nil {
		return *v
	}
	return base.VersionOldest
}

// SyncLatency returns the latency from the commit of a batch until it is durable.
func (s *Store) SyncLatency() *histogram.Histogram { return &s.syncs }

// FirstID returns the first ID for this process's requests and proposals. IDs are unique across restarts of the node,
// because their upper 24 bits are the incarnation. A copy of the store may start with the same incarnation, so the
// lower bits start at a random value.
func (s *Store) FirstID() uint64 { return uint64(s.cfg.Incarnation)<<40 | s.cfg.Seed>>25 }

// Incarnation returns how often the node has started, including this time.
func (s *Store) Incarnation() base.Incarnation { return s.cfg.Incarnation }

func (s *Store) newWorker(i int) (*worker, error) {
	var silenceLimit time.Duration
	if s.cfg.Incarnation > 1 { // before its first start the node cannot have promised support
		silenceLimit = support.SupportMaxDuration
	}
	tails := &Tails{byRange: make(map[base.RangeID]*tail)}
	loop, err := raftgroup.NewLoop(raftgroup.Config{
		Node:            s.node,
		Incarnation:     s.cfg.Incarnation,
		Seed:            s.cfg.Seed + uint64(i),
		Store:           &logStore{eng: s.eng, tails: tails, cache: s.cache},
		LogKeepEntries:  s.cfg.LogKeepEntries,
		LogKeepBytes:    s.cfg.LogKeepBytes,
		Supports:        s.supports,
		SupportDuration: s.cfg.SupportDuration,
		SilenceLimit:    silenceLimit,
		HibernateAfter:  s.cfg.HibernateAfter,
	}, s.Now())
	if err != nil {
		return nil, err
	}
	w := &worker{store: s, loop: loop, mailbox: newMailbox(), tails: tails}
	w.appender = appender{eng: s.eng, hardStates: make(map[base.RangeID]termVote), tails: tails}
	w.syncer, w.applier = newSyncer(s, w.mailbox), newApplier(s, w.mailbox)
	return w, nil
}

// Start loads the stored replicas and starts the loops. The store sends its messages through t.
func (s *Store) Start(t transport.Transport) error {
	ids, err := s.open(t)
	if err != nil {
		return err
	}
	s.exec.start()
	s.startReplicas(ids)
	return nil
}

// open loads the stored replicas.
func (s *Store) open(t transport.Transport) ([]base.RangeID, error) {
	s.transport = t
	all, err := openTails(segments.Config{Engine: s.eng, Seed: s.cfg.Seed, SegmentBytes: s.cfg.SegmentBytes})
	if err != nil {
		return nil, err
	}
	s.log = all.log
	for _, w := range s.workers {
		w.tails.log = s.log
	}
	for id, t := range all.byRange {
		s.worker(id).tails.byRange[id] = t
	}
	ids, err := localRanges(s.eng)
	if err != nil {
		return nil, err
	}
	for _, id := range ids {
		if err := s.load(id); err != nil {
			return nil, err
		}
	}
	return ids, nil
}

// startReplicas starts replicas in their loops. A replica that is its range's only voter campaigns at once.
func (s *Store) startReplicas(ids []base.RangeID) {
	for _, id := range ids {
		alone := s.isSoleVoter(id)
		s.sendAdmin(id, raftgroup.Admin{Range: id, Start: true})
		if alone {
			s.sendAdmin(id, raftgroup.Admin{Range: id, Campaign: true})
		}
	}
}

// runHousekeeping is the goroutine that does the periodic work.
func (s *Store) runHousekeeping() {
	tick := periodic.After(s.node, ExpireInterval)
	for {
		select {
		case <-tick:
			tick = periodic.After(s.node, ExpireInterval)
			s.expireAll()
			s.quarantine.yieldLeadership()
			s.releaseMemory()
		case <-s.bulk.wake:
			s.bulk.retry()
		case <-s.stopped:
			return
		}
	}
}

// expireAll ends requests whose deadline has passed, drops unused cached changes and partial snapshots, and continues
// bulk deletions.
func (s *Store) expireAll() {
	now := s.Now()
	s.waiters.expire(now)
	s.unparkAll()
	s.changesCache.expire(now)
	s.tallies.expire(now)
	s.bulk.retry()
	s.snapshots.expire(now)
}

// Stop ends the loops and waits for them. Pending requests fail, writes with base.Ambiguous. The engine stays open.
func (s *Store) Stop() {
	s.stopOnce.Do(func() {
		close(s.stopped)
		s.snapshots.stop()
		s.compactor.cancel()
		for _, w := range s.workers {
			w.mailbox.close()
			w.syncer.stop()
			w.applier.stop()
		}
		s.exec.wait()
		s.waiters.stop()
		s.unparkAll()
		assert.Debug(s.waiters.len() == 0, "a request still waits after the store has stopped")
		s.close()
	})
}

func (s *Store) close() {
	s.cache.close()
	if s.log != nil {
		_ = s.log.Close() // everything that was acknowledged is synced
	}
}

// fatal stops the store after an engine error or corruption of stored data.
func (s *Store) fatal(err error) {
	s.fatalOnce.Do(func() {
		for _, w := range s.workers {
			w.mailbox.close()
			w.syncer.stop()
			w.applier.stop()
		}
		s.cfg.OnFatal(err)
	})
}

func (s *Store) worker(id base.RangeID) *worker { return s.workers[uint64(id)%uint64(len(s.workers))] }

func (s *Store) sendAdmin(id base.RangeID, a raftgroup.Admin) {
	s.worker(id).mailbox.put(func(ev *raftgroup.Events) { ev.Admin = append(ev.Admin, a) })
}

// Enqueue is like Propose, but returns at once. done gets the outcome.
func (s *Store) Enqueue(p raftgroup.Proposal, deadline base.Instant, done Done) {
	if err := s.quarantine.check(p.Range); err != nil && p.Term == 0 && p.Barrier == nil {
		done(nil, err) // the response would come from the replica's own data
		return
	}
	w := waiter{done: s.withMetrics(done), deadline: deadline, write: true, proposal: p}
	if s.parked.count.Load() == 0 || !s.yieldToParked(w) {
		s.enqueue(w)
	}
}

func (s *Store) enqueue(w waiter) {
	seq, p := s.nextID.Add(1), w.proposal
	if !s.waiters.add(seq, w) {
		w.done(nil, base.ErrStopped)
		return
	}
	p.ID = raftgroup.ProposalID{Node: s.node, Seq: seq}
	if err := s.worker(p.Range).mailbox.propose(p); err != nil {
		s.waiters.resolve(seq, nil, err)
	}
}

// ReadIndex calls done when the local replica is up to date for a linearizable read that starts now.
func (s *Store) ReadIndex(id base.RangeID, deadline base.Instant, done Done) {
	seq := s.nextID.Add(1)
	if !s.waiters.add(seq, waiter{done: done, deadline: deadline}) {
		done(nil, base.ErrStopped)
		return
	}
	full := false
	ok := s.worker(id).mailbox.put(func(ev *raftgroup.Events) {
		full = len(ev.Reads) >= maxMailboxReads
		if !full {
			ev.Reads = append(ev.Reads, raftgroup.Read{Range: id, ID: raftgroup.ReadID(seq)})
		}
	})
	switch {
	case !ok:
		s.waiters.resolve(seq, nil, base.ErrStopped)
	case full:
		s.waiters.resolve(seq, nil, &base.Throttled{What: "reads", RetryAfter: base.ThrottleRetry})
	}
}

// Leaders returns the number of ranges that this node leads, and how many of those are quiescent.
func (s *Store) Leaders() (leaders, quiescent int) {
	for _, w := range s.workers {
		n := int(w.leaders.Load())
		leaders, quiescent = leaders+n, quiescent+n-int(w.awakeLeaders.Load())
	}
	return leaders, quiescent
}

// Passes returns the number of loop steps since the start.
func (s *Store) Passes() (n uint64) {
	for _, w := range s.workers {
		n += w.passes.Load()
	}
	return n
}

// Transfer transfers leadership of a range to another replica, if the leader is local. See raftgroup.Admin.Transfer. It
// does nothing if the target's disk is known to be stalled.
func (s *Store) Transfer(id base.RangeID, to base.ReplicaID) {
	if st, _ := s.State(id); s.PeerDiskStalled(base.NodeID(desc.Replica(st.Descriptor, to).GetNodeId())) {
		return
	}
	if o := s.observers.Transfers; o != nil {
		o.BeforeTransfer(id)
	}
	s.sendAdmin(id, raftgroup.Admin{Range: id, Transfer: to})
}

// KeepAwake keeps a local replica from hibernating for a while, and wakes it if it is hibernated.
func (s *Store) KeepAwake(id base.RangeID) {
	s.sendAdmin(id, raftgroup.Admin{Range: id, KeepAwake: true})
}

// Removed destroys a local replica that the range index no longer lists. Replicas with IDs below tombstone can then
// never be created here. Removed has no effect if the local replica has a different ID.
func (s *Store) Removed(id base.RangeID, replica, tombstone base.ReplicaID) {
	m := raftgroup.Message{Range: id, FromNode: s.node, ToNode: s.node, ToReplica: replica, StaleReplica: tombstone}
	s.worker(id).mailbox.put(func(ev *raftgroup.Events) { ev.Messages = append(ev.Messages, m) })
}

// Unreachable tells all loops that a node cannot be reached.
func (s *Store) Unreachable(node base.NodeID) {
	for _, w := range s.workers {
		w.mailbox.put(func(ev *raftgroup.Events) { ev.Unreachable = append(ev.Unreachable, node) })
	}
}

// PeerDown implements transport.PeerObserver.
func (s *Store) PeerDown(node base.NodeID, _ error) { s.Unreachable(node) }

// PeerUp implements transport.PeerObserver.
func (s *Store) PeerUp(base.NodeID) {}

// HandleRaft delivers a frame of Raft messages from another node.
func (s *Store) HandleRaft(from base.NodeID, frame []byte) error {
	ms, err := decodeRaftFrame(frame, from, s.node)
	if err != nil {
		return err
	}
	if len(ms) == 0 {
		return nil
	}
	// A frame comes from one loop of the sender. If the nodes have different numbers of loops, its ranges may belong to
	// several loops here.
	first := s.worker(ms[0].Range)
	if !slices.ContainsFunc(ms, func(m raftgroup.Message) bool { return s.worker(m.Range) != first }) {
		first.mailbox.receive(ms, len(frame))
		return nil
	}
	for i, w := range s.workers {
		var batch []raftgroup.Message
		for j := range ms {
			if int(uint64(ms[j].Range)%uint64(len(s.workers))) == i {
				batch = append(batch, ms[j])
			}
		}
		if len(batch) > 0 {
			w.mailbox.receive(batch, len(frame))
		}
	}
	return nil
}

func (s *Store) sendFrame(to base.NodeID, frame []byte) {
	// Raft tolerates lost messages. The transport counts them and reports the peer as down.
	_ = s.transport.Send(to, transport.Raft, frame)
}

// Status returns the current status of a range's local replica, or false if there is none.
func (s *Store) Status(ctx context.Context, id base.RangeID) (raftgroup.Status, bool, error) {
	type answer struct {
		st raftgroup.Status
		ok bool
	}
	ch := make(chan answer, 1)
	query := func(l *raftgroup.Loop) {
		st, ok := l.Status(id)
		ch <- answer{st, ok}
	}
	if !s.worker(id).mailbox.call(query) {
		return raftgroup.Status{}, false, base.ErrStopped
	}
	select {
	case a := <-ch:
		return a.st, a.ok, nil
	case <-ctx.Done():
		return raftgroup.Status{}, false, ctx.Err()
	}
}
