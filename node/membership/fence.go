package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// Fence decides whether this node may serve clients. A node does not serve before the cluster has registered its start.
// If it learns of a higher epoch than its own, it stops serving until it has announced itself again. A node that was
// removed or replaced never serves again. The replicas of a fenced node keep running, because Raft alone keeps them
// safe. They are removed in the usual way.
//
// A node that restarts while `sys` has no quorum cannot register its start. It may then serve provisionally, like a
// node that has kept running (see OpenProvisionally).
//
// The clients are those of Cairn's API. The database's shards do not consult the Fence: their leaders depend only on
// their leases.
//
// The node stores an epoch before it serves under it, so a restarted process knows the epoch.
type Fence struct {
	cfg            FenceConfig
	closed         atomic.Pointer[barrier] // nil: the node serves
	announceNeeded chan struct{}           // capacity 1: the node has to announce itself
	forceAnnounce  atomic.Bool             // the node has to announce itself even if it serves
	started        *barrier                // the barrier with which the node starts
	provisional    atomic.Bool             // the node serves, but the cluster has not registered its start

	mu           sync.Mutex
	epoch        uint64 // the epoch under which the node serves, or has served last
	highestEpoch uint64 // the highest epoch that the node has learned of
	ended        bool   // the node never serves again
}

// barrier is the reason why a node does not serve. Clients wait on it.
type barrier struct {
	err    *base.Fenced
	lifted chan struct{} // closed when this reason no longer applies; nil: it is permanent
}

func newBarrier(reason string) *barrier {
	return &barrier{err: &base.Fenced{Reason: reason}, lifted: make(chan struct{})}
}

// FenceHost is the node that a Fence belongs to. Members implements it.
type FenceHost interface {
	// SetEpoch stores the epoch before the node serves under it.
	SetEpoch(epoch uint64) error
	// AnnounceSelf announces this node to the cluster until it is registered, and returns the record. A *Refused is
	// final. A *base.Fenced explains why the node must not serve yet; the Fence then calls AnnounceSelf again.
	AnnounceSelf(context.Context) (*metapb.NodeRecord, error)
	// OnServing is called when the node starts or stops serving, OnFinal when it will never serve again. Neither may
	// block or call the Fence.
	OnServing(bool)
	OnFinal(error)
	// DrainClients lets the clients of a decommissioned node finish their requests, and then calls done. It must not
	// block.
	DrainClients(done func())
}

// FenceConfig configures a Fence.
type FenceConfig struct {
	Node   base.NodeID
	Epoch  uint64 // the epoch that the store has recorded
	Host   FenceHost
	Logger *slog.Logger
}

// NewFence returns a closed fence, because the node has just started.
func NewFence(cfg FenceConfig) *Fence {
	f := &Fence{cfg: cfg, announceNeeded: make(chan struct{}, 1), epoch: cfg.Epoch, highestEpoch: cfg.Epoch}
	f.started = newBarrier(
		fmt.Sprintf("%s has just started: it does not serve until it has reached the other nodes", cfg.Node))
	f.closed.Store(f.started)
	f.announceNeeded <- struct{}{}
	return f
}

// Check returns nil if the node may serve, and a *base.Fenced otherwise.
func (f *Fence) Check() error {
	if b := f.closed.Load(); b != nil {
		return b.err
	}
	return nil
}

// Await is like Check, but waits until the node serves or ctx ends. A node that has just started, or was declared
// failed by mistake, usually serves again within moments. Await returns at once if the node never serves again.
func (f *Fence) Await(ctx context.Context) error {
	for {
		b := f.closed.Load()
		if b == nil {
			return nil
		}
		if b.lifted == nil {
			return b.err
		}
		select {
		case <-b.lifted:
		case <-ctx.Done():
			return b.err
		}
	}
}

// Epoch returns the epoch under which the node serves, or has served last.
func (f *Fence) Epoch() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.epoch
}

// Run announces the node at its start, and whenever it has to be announced again. It returns when ctx ends or the node
// can never serve again.
func (f *Fence) Run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.announceNeeded:
		}
		if !f.forceAnnounce.Swap(false) && f.Check() == nil && !f.IsProvisional() {
			continue // the node was admitted meanwhile
		}
		record, err := f.cfg.Host.AnnounceSelf(ctx)
		var refused *Refused
		var notYet *base.Fenced
		switch {
		case ctx.Err() != nil:
			return
		case errors.As(err, &refused):
			f.closePermanently(refused, false /* drain */)
			return
		case errors.As(err, &notYet):
			f.postpone(notYet.Reason)
			continue
		case err == nil:
			err = f.onAdmitted(record)
		}
		if err != nil {
			f.cfg.Host.OnFinal(err) // the cluster or the store is unusable
			return
		}
	}
}

// IsStarting reports whether the node has had no answer to its first announcement, and no other reason not to serve.
func (f *Fence) IsStarting() bool { return f.closed.Load() == f.started }

// OpenProvisionally lets the node serve under its stored epoch, if IsStarting holds. Run continues to announce the
// node, so a refusal or a higher epoch closes the fence again.
func (f *Fence) OpenProvisionally() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if !f.IsStarting() || f.ended {
		return
	}
	f.provisional.Store(true)
	f.swapBarrier(nil)
	f.cfg.Host.OnServing(true)
	f.cfg.Logger.Warn("node is serving, although sys has not recorded its start", "node", f.cfg.Node, "epoch", f.epoch)
}

// IsProvisional reports whether OpenProvisionally has opened the fence, and the start has not been registered since.
func (f *Fence) IsProvisional() bool { return f.provisional.Load() }

// postpone keeps the fence closed, updates the reason that clients see, and schedules another announcement.
func (f *Fence) postpone(reason string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if b := f.closed.Load(); b != nil && !f.ended && b.err.Reason != reason {
		f.swapBarrier(newBarrier(reason))
		f.cfg.Logger.Warn("node does not serve yet", "node", f.cfg.Node, "reason", reason)
	}
	f.requestAnnounce()
}

// onAdmitted processes the record that the cluster has after the announcement, and lets the node serve under its epoch.
func (f *Fence) onAdmitted(r *metapb.NodeRecord) error {
	f.mu.Lock()
	epoch, ended := f.epoch, f.ended
	f.mu.Unlock()
	if ended {
		return nil
	}
	if r.GetEpoch() > epoch {
		if err := f.cfg.Host.SetEpoch(r.Epoch); err != nil {
			return fmt.Errorf("cannot store the epoch of this node: %w", err)
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.epoch = max(f.epoch, r.GetEpoch())
	f.provisional.Store(false)
	if f.highestEpoch > f.epoch || f.ended {
		f.requestAnnounce() // the node was declared failed again meanwhile
		return nil
	}
	if !f.swapBarrier(nil) {
		return nil // the node was serving already
	}
	f.cfg.Host.OnServing(true)
	f.cfg.Logger.Info("node is serving", "node", f.cfg.Node, "epoch", f.epoch)
	return nil
}

// Learn processes a record of this node from any source. It ignores records that are older than what the node knows.
func (f *Fence) Learn(r *metapb.NodeRecord) {
	if base.NodeID(r.GetNodeId()) != f.cfg.Node {
		return
	}
	if liveness.IsFinal(r.State) {
		f.closePermanently(RemovedError(r), r.Decommissioned)
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ended || r.Epoch <= max(f.highestEpoch, f.epoch) {
		return
	}
	f.highestEpoch = r.Epoch
	reason := fmt.Sprintf("%s was declared failed at %s (%s): it does not serve until it has announced itself again",
		f.cfg.Node, time.UnixMicro(r.SinceUnixMicros).UTC().Format(time.RFC3339), r.Reason)
	if r.State != metapb.NodeState_NODE_STATE_FAILED {
		reason = fmt.Sprintf(
			"%s was declared failed, which raised its epoch to %d: "+
				"it does not serve until it has announced itself again",
			f.cfg.Node, r.Epoch)
	}
	f.close(newBarrier(reason))
	f.requestAnnounce()
}

// Reannounce makes the node announce itself while it continues to serve. It is called when heartbeats go unanswered: if
// this node was removed, the announcement reveals that.
func (f *Fence) Reannounce() {
	f.forceAnnounce.Store(true)
	f.requestAnnounce()
}

// close stops serving. mu must be held.
func (f *Fence) close(b *barrier) {
	assert.Debug(b.lifted != nil || f.ended, "a node that may return is fenced permanently")
	f.swapBarrier(b)
	f.cfg.Host.OnServing(false)
	f.cfg.Logger.Warn("node stopped serving", "node", f.cfg.Node, "reason", b.err.Reason)
}

// swapBarrier installs a barrier, which may be nil, and reports whether there was one before. mu must be held.
func (f *Fence) swapBarrier(b *barrier) bool {
	assert.Debug(b != nil || !f.ended, "a node serves again after it has left the cluster")
	assert.Debug(b != nil || f.epoch >= f.highestEpoch, "a node serves under an epoch in which it was declared failed")
	before := f.closed.Swap(b)
	assert.Debug(before == nil || before.lifted != nil, "a permanent barrier is replaced")
	if before != nil && before.lifted != nil {
		close(before.lifted)
	}
	return before != nil
}

func (f *Fence) requestAnnounce() {
	select {
	case f.announceNeeded <- struct{}{}:
	default:
	}
}

// closePermanently stops serving for good. If drain is set, the node first lets its clients finish their requests.
func (f *Fence) closePermanently(reason error, drain bool) {
	f.mu.Lock()
	alreadyEnded := f.ended
	f.ended = true
	f.mu.Unlock()
	if alreadyEnded {
		return
	}
	finish := func() {
		f.mu.Lock()
		f.close(&barrier{err: &base.Fenced{Reason: reason.Error()}})
		f.mu.Unlock()
		f.cfg.Host.OnFinal(reason)
	}
	if drain && f.Check() == nil {
		f.cfg.Host.DrainClients(finish)
	} else {
		finish()
	}
}
