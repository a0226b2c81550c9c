package raftprobe

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard"
)

// member is a member of one Raft cluster. This file has the methods that any goroutine may call. They pass their work
// to the goroutine of loop.go.
type member struct {
	id       shard.Identity
	loop     *loop
	calls    chan func()   // for the goroutine of the loop
	restart  chan struct{} // lets the loop repeat a write that has failed
	ctx      context.Context
	cancel   context.CancelFunc
	stopped  chan struct{}
	requests atomic.Uint64

	started    context.Context // ends with the first Start of this process
	endWait    context.CancelFunc
	stamp      atomic.Uint64 // the latest durable one
	runs       atomic.Bool   // the wait for Start is over
	needsStamp atomic.Bool   // Start was called after that stamp

	mu        sync.Mutex
	reported  shard.RaftStatus
	notify    func() // nil before the first Start of this process
	endpoints map[uint64]string
	changing  context.Context // of the latest change of the configuration; it ends with that call
}

// proposalIDBytes is the length of the random number with which the data of an entry starts.
const proposalIDBytes = 8

var (
	errNotLeader = errors.New("the member does not lead") // the call has had no effect
	errStopped   = errors.New("the member has stopped")
)

// startMember runs the member of a log. A member with a damaged or outdated log only reports that it is lost.
func startMember(s *stored, t *transport, logger *slog.Logger) (*member, error) {
	m := &member{
		id:        s.Identity,
		calls:     make(chan func(), queueLength),
		restart:   make(chan struct{}, 1),
		stopped:   make(chan struct{}),
		endpoints: map[uint64]string{},
	}
	maps.Copy(m.endpoints, s.Endpoints)
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.started, m.endWait = context.WithCancel(m.ctx)
	m.stamp.Store(uint64(s.Stamp))
	m.loop = newLoop(m, s, t, logger)
	node, err := raft.NewRawNode(&raft.Config{
		ID:                        s.Member,
		ElectionTick:              electionTicks,
		HeartbeatTick:             1,
		Storage:                   snapshotter{s.memory, m.loop},
		MaxSizePerMsg:             appendBytes,
		MaxInflightMsgs:           maxInflight,
		CheckQuorum:               true,
		PreVote:                   true,
		DisableProposalForwarding: true,
		Logger:                    &raft.DefaultLogger{Logger: log.New(io.Discard, "", 0)},
	})
	if err != nil {
		return nil, err
	}
	m.loop.node = node
	m.loop.report("" /* failure */)
	go func() {
		defer close(m.stopped)
		if s.damaged || s.RolledBack {
			return
		}
		sleep(m.started, shard.StartPatience)
		m.runs.Store(true)
		m.loop.run()
	}()
	return m, nil
}

func (m *member) stop() {
	m.cancel()
	<-m.stopped
}

// adopt takes over the arguments of a call of Start, and restarts the member if it has failed.
func (m *member) adopt(args shard.RaftMember) {
	m.mu.Lock()
	m.notify = args.Notify
	for _, p := range args.Peers {
		m.endpoints[p.Member] = p.Endpoint
	}
	m.mu.Unlock()
	m.needsStamp.Store(true)
	m.endWait()
	select {
	case m.restart <- struct{}{}:
	default:
	}
}

// learn records the endpoint of a member, unless one is known. So only Cairn can correct an endpoint, and a test
// notices if it does not.
func (m *member) learn(p shard.Peer) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.endpoints[p.Member] == "" {
		m.endpoints[p.Member] = p.Endpoint
	}
}

func (m *member) knownEndpoints() map[uint64]string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.endpoints)
}

func (m *member) status() shard.RaftStatus {
	m.mu.Lock()
	defer m.mu.Unlock()
	st := m.reported
	st.Usage.Requests = m.requests.Load()
	return st
}

// setStatus publishes a status, and notifies Cairn of the changes that shard.Raft lists.
func (m *member) setStatus(st shard.RaftStatus) {
	m.mu.Lock()
	old, notify := m.reported, m.notify
	m.reported = st
	m.mu.Unlock()
	isSame := old.Term == st.Term && old.Leader == st.Leader && slices.Equal(old.Members, st.Members) &&
		old.Conditions.SameKinds(st.Conditions)
	if !isSame && notify != nil {
		notify()
	}
}

// leader returns the other member to which this one sends clients, or nil.
func (m *member) leader() *kvpb.Route {
	m.mu.Lock()
	defer m.mu.Unlock()
	if st := m.reported; st.Leader != 0 && st.Leader != st.Member {
		return &kvpb.Route{Epoch: st.Term, Endpoint: m.endpoints[st.Leader]}
	}
	return nil
}

func (m *member) receive(e envelope) {
	m.learn(shard.Peer{Member: e.message.GetFrom(), Endpoint: e.sender})
	m.enqueue(func() { m.loop.step(e.message) })
}

func (m *member) tick() { m.loop.tick() }

// enqueue passes a function to the loop, or drops it if the loop does not run yet, or its queue is full.
func (m *member) enqueue(f func()) {
	if !m.runs.Load() {
		return
	}
	select {
	case m.calls <- f:
	default:
	}
}

// call runs a function in the loop, and returns its error. The function may still run after ctx has ended.
func (m *member) call(ctx context.Context, f func() error) error {
	done := make(chan error, 1)
	select {
	case m.calls <- func() { done <- f() }:
	case <-m.stopped:
		return errNotLeader
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case err := <-done:
		return err
	case <-m.stopped:
		if len(done) > 0 {
			return <-done
		}
		return errNotLeader
	case <-ctx.Done():
		return ctx.Err()
	}
}

// commit lets a leader propose an entry that carries an ID, and returns the result of that entry.
func (m *member) commit(ctx context.Context, propose func(id uint64) error) (*kvpb.Result, error) {
	if st := m.status(); st.Leader != st.Member || len(st.Conditions) > 0 {
		return nil, errNotLeader
	}
	id, done := rand.Uint64(), make(chan *kvpb.Result, 1)
	if err := m.call(ctx, func() error { return m.loop.propose(id, done, propose) }); err != nil {
		return nil, err
	}
	var result *kvpb.Result
	select {
	case result = <-done:
	case <-m.stopped:
		if len(done) == 0 {
			return nil, errStopped
		}
		result = <-done
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if result == nil {
		return nil, errNotLeader
	}
	return result, nil
}

func (m *member) execute(ctx context.Context, txn *kvpb.Txn) (*kvpb.Result, error) {
	return m.commit(ctx, func(id uint64) error {
		return m.loop.node.Propose(append(binary.BigEndian.AppendUint64(nil, id), encode(txn)...))
	})
}

func (m *member) readStale(ctx context.Context, txn *kvpb.Txn) (*kvpb.Result, error) {
	result := &kvpb.Result{}
	err := m.call(ctx, func() error {
		result.Offset, result.Items = m.loop.applied, m.loop.items.read(txn)
		return nil
	})
	if err != nil {
		return nil, err
	}
	return result, nil
}

// change changes the configuration. The library applies a change when it has committed. So after a first entry has
// committed, the leader's configuration shows whether the change is needed.
func (m *member) change(ctx context.Context, kind raftpb.ConfChangeType, p shard.Peer) error {
	assert.That(kind != raftpb.ConfChangeRemoveNode || p.Member != m.id.Member, "Cairn asks a leader to remove itself")
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	m.beginChange(ctx)
	if _, err := m.execute(ctx, &kvpb.Txn{}); err != nil {
		return err
	}
	m.learn(p)
	_, err := m.commit(ctx, func(id uint64) error { return m.loop.proposeChange(id, kind, p.Member) })
	if errors.Is(err, errUnchanged) {
		return nil
	}
	return err
}

// beginChange asserts that Cairn has ended or given up the previous change.
func (m *member) beginChange(ctx context.Context) {
	m.mu.Lock()
	defer m.mu.Unlock()
	assert.That(m.changing == nil || !isAwaited(m.changing), "Cairn changes two members at a time")
	m.changing = ctx
}

// isAwaited reports whether Cairn still waits for a call. The timer of a context may fire after its deadline.
func isAwaited(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ctx.Err() == nil && (!ok || time.Now().Before(deadline))
}

func (m *member) transfer(ctx context.Context, to uint64) error {
	return m.call(ctx, func() error {
		if m.loop.node.BasicStatus().RaftState != raft.StateLeader {
			return errNotLeader
		}
		m.loop.node.TransferLeader(to)
		return nil
	})
}
