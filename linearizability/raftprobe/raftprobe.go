// Package raftprobe is a database on etcd's Raft library, with which tests check how Cairn manages a shard.Raft. It
// speaks the client protocol of examples/shardkv, so the same workloads and checkers apply.
//
// It is a test instrument: it keeps all items in memory, never shortens a log, and passes reads through that log. In
// return it asserts the promises that shard.Raft lists (see Ledger). For a model of a database, see examples/raftkv.
package raftprobe

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard"
)

// Config configures the database of one node.
type Config struct {
	Dir        string // for the logs
	Endpoint   string // HOST:PORT for clients and peers
	Ledger     Ledger
	Repository string // directory for backups, which all nodes share; empty: none
	Logger     *slog.Logger
}

// DB runs the members of one node. It implements shard.Raft, and is safe for concurrent use.
type DB struct {
	kvpb.UnimplementedShardKVServer
	cfg       Config
	server    *grpc.Server
	transport *transport
	ctx       context.Context // ends with Close
	cancel    context.CancelFunc
	workers   sync.WaitGroup

	commitDelay  atomic.Int64              // a time.Duration: see Configure
	syncingSince atomic.Pointer[time.Time] // nil unless probeDisk waits for the disk

	lifecycles sync.Map // has a *sync.Mutex for each shard.ID, which orders Start, SetAside and Delete
	// failedStarts has a shard.Identity for each shard.ID whose latest creation has failed. Cairn cannot know whether
	// that member exists.
	failedStarts sync.Map

	mu      sync.Mutex
	members map[shard.ID]*member
}

var errNoMember = errors.New("the node has no member of the shard")

// Open runs all members that a directory has, and serves clients and peers until Close.
func Open(cfg Config) (*DB, error) {
	if err := errors.Join(makeDir(cfg.Dir), makeDir(string(cfg.Ledger))); err != nil {
		return nil, err
	}
	listener, err := net.Listen("tcp", cfg.Endpoint)
	if err != nil {
		return nil, err
	}
	d := &DB{cfg: cfg, members: map[shard.ID]*member{}}
	d.ctx, d.cancel = context.WithCancel(context.Background())
	d.transport = newTransport(d.ctx, cfg.Endpoint, d.deliver)
	d.server = d.transport.newServer()
	kvpb.RegisterShardKVServer(d.server, d)
	logs, _ := filepath.Glob(filepath.Join(cfg.Dir, "*.log")) // the pattern is valid
	for _, path := range logs {
		if err := d.run(path); err != nil {
			d.Close()
			return nil, errors.Join(err, listener.Close())
		}
	}
	d.workers.Go(func() { _ = d.server.Serve(listener) }) // until Close
	d.workers.Go(d.tick)
	d.workers.Go(d.probeDisk)
	return d, nil
}

// Close lets the running requests end, and stops all members.
func (d *DB) Close() {
	impatient := time.AfterFunc(closeTimeout, d.server.Stop) // the streams of peers never end
	d.server.GracefulStop()
	impatient.Stop()
	d.cancel()
	for _, m := range d.list() {
		m.stop()
	}
	d.workers.Wait()
	d.transport.wait()
}

// Start implements shard.Raft.
func (d *DB) Start(ctx context.Context, args shard.RaftMember) error {
	defer d.lockShard(args.Shard)()
	if err := ctx.Err(); err != nil {
		return err
	}
	switch m := d.member(args.Shard); {
	case m != nil && m.id == args.Identity:
		if err := d.checkStamp(m, args.Stamp); err != nil {
			return err
		}
	case m != nil && args.Mode != shard.Recover:
		return fmt.Errorf("the node has the member %+v", m.id)
	default:
		if err := d.create(args); err != nil {
			d.failedStarts.Store(args.Shard, args.Identity)
			return err
		}
		d.failedStarts.Delete(args.Shard)
	}
	d.member(args.Shard).adopt(args)
	return nil
}

// AddLearner implements shard.Raft.
func (d *DB) AddLearner(ctx context.Context, id shard.ID, p shard.Peer) error {
	return d.change(ctx, id, raftpb.ConfChangeAddLearnerNode, p)
}

// Promote implements shard.Raft.
func (d *DB) Promote(ctx context.Context, id shard.ID, p shard.Peer) error {
	return d.change(ctx, id, raftpb.ConfChangeAddNode, p)
}

// Remove implements shard.Raft.
func (d *DB) Remove(ctx context.Context, id shard.ID, member uint64) error {
	return d.change(ctx, id, raftpb.ConfChangeRemoveNode, shard.Peer{Member: member})
}

// Transfer implements shard.Raft.
func (d *DB) Transfer(ctx context.Context, id shard.ID, to shard.Peer) error {
	m := d.member(id)
	if m == nil {
		return errNoMember
	}
	return m.transfer(ctx, to.Member)
}

// Delete implements shard.Raft.
func (d *DB) Delete(ctx context.Context, id shard.ID) error {
	defer d.lockShard(id)()
	if err := ctx.Err(); err != nil {
		return err
	}
	failed, hasFailed := d.failedStarts.LoadAndDelete(id)
	m := d.member(id)
	if m == nil {
		assert.That(!hasFailed || d.cfg.Ledger.mayDelete(failed.(shard.Identity)),
			"Cairn deletes a member that may have started, and whose removal has not committed")
		return nil
	}
	assert.That(d.cfg.Ledger.mayDelete(m.id), "Cairn deletes a member whose removal has not committed")
	return d.retire(m, os.Remove)
}

// Status implements shard.Raft.
func (d *DB) Status(_ context.Context, ids ...shard.ID) (all []shard.RaftStatus, _ error) {
	for _, m := range d.list() {
		if len(ids) > 0 && !slices.Contains(ids, m.id.Shard) {
			continue
		}
		st := m.status()
		if d.cfg.Repository != "" {
			st.Archive = &shard.Archive{Repository: d.cfg.Repository}
		}
		all = append(all, st)
	}
	return all, nil
}

// create writes the log of a new member, and runs it. In a recovery, it replaces the member that the node has.
func (d *DB) create(args shard.RaftMember) error {
	assert.That(!d.cfg.Ledger.hasStarted(args.Identity), "Cairn starts a member again that has lost its data")
	path, former := d.logPath(args.Shard), &stored{}
	if m := d.member(args.Shard); m != nil {
		m.stop()
		log, err := readLog(path)
		if err != nil {
			return err
		}
		former = log
	}
	if err := createLog(path, firstRecord(args, former)); err != nil {
		return err
	}
	return d.run(path)
}

// checkStamp stops a member for good if its log lacks a stamp.
func (d *DB) checkStamp(m *member, stamp shard.Stamp) error {
	if st := m.status(); st.Lost || st.RolledBack || shard.Stamp(m.stamp.Load()).Includes(stamp) {
		return nil
	}
	m.stop()
	log := m.loop.log
	next := log.header
	next.RolledBack = true
	if err := log.append(&raftpb.Message{Context: next.encode()}); err != nil {
		return err
	}
	return d.run(log.path)
}

// run starts the member that has a log.
func (d *DB) run(path string) error {
	log, err := readLog(path)
	if err == nil {
		err = d.cfg.Ledger.recordStart(log.Identity, log.Mode)
	}
	if err != nil {
		return err
	}
	m, err := startMember(log, d.transport, d.cfg.Logger)
	if err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.members[m.id.Shard] = m
	return nil
}

// retire stops a member, and lets dispose take its log away.
func (d *DB) retire(m *member, dispose func(path string) error) error {
	m.stop()
	if err := errors.Join(dispose(d.logPath(m.id.Shard)), syncDir(d.cfg.Dir)); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.members, m.id.Shard)
	return nil
}

func (d *DB) change(ctx context.Context, id shard.ID, kind raftpb.ConfChangeType, p shard.Peer) error {
	m := d.member(id)
	if m == nil {
		return errNoMember
	}
	if err := m.change(ctx, kind, p); err != nil || kind != raftpb.ConfChangeRemoveNode {
		return err
	}
	return d.cfg.Ledger.recordRemoval(shard.Identity{Shard: id, Cluster: m.id.Cluster, Member: p.Member})
}

// deliver passes a message to its member, and ignores it if the node has another one.
func (d *DB) deliver(e envelope) {
	if m := d.member(e.shard); m != nil && m.id.Cluster == e.cluster && m.id.Member == e.message.GetTo() {
		m.receive(e)
	}
}

// tick advances the clocks of all members together, so that their heartbeats share messages.
func (d *DB) tick() {
	for sleep(d.ctx, tickInterval) {
		for _, m := range d.list() {
			m.enqueue(m.tick)
		}
	}
}

func (d *DB) member(id shard.ID) *member {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.members[id]
}

func (d *DB) list() (all []*member) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(d.members)) {
		all = append(all, d.members[id])
	}
	return all
}

func (d *DB) lockShard(id shard.ID) (unlock func()) {
	entry, _ := d.lifecycles.LoadOrStore(id, &sync.Mutex{})
	lock := entry.(*sync.Mutex)
	lock.Lock()
	return lock.Unlock
}

func (d *DB) logPath(id shard.ID) string { return filepath.Join(d.cfg.Dir, fmt.Sprint(id, ".log")) }

// sleep reports whether the time has passed before ctx has ended.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
