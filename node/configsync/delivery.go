// Package configsync applies the configuration that the cluster assigns to this node, and reports which settings are in
// effect. The node's targets say which version of each configuration document the node should use, and whether it
// should restart. meta/rollout decides them, and they arrive in the answers to heartbeats.
//
// The package hands documents to their receivers (a database or a file), reads the settings back, runs the checks of a
// rollout, and asks the process to restart.
//
//	delivery.go   the loop; start here
//	documents.go  applying a document, and watching it
//	secrets.go    applying a secret that has changed
//	stored.go     what the node remembers across restarts
//	inspect.go    the report
//	restart.go    restarting the node
//	handover.go   leaders that need a restart for their settings
//	file.go       a receiver that keeps a file current
package configsync

import (
	"context"
	"crypto/sha256"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// Receiver takes the settings of a document. It may return errors.ErrUnsupported if it turns out not to support
// settings.
type Receiver struct {
	Document string
	Group    string // the shard group, which selects the document's overlay for that group; may be empty
	shard.Configurable
	// HandOver starts to hand over shards of the group, if possible to preferred nodes. It is nil for a receiver
	// without shards.
	HandOver func(ctx context.Context, group string, ids []shard.ID, preferred func(node uint64) bool)
}

// Process restarts the process that runs the node.
type Process interface {
	// CheckRestart returns an error if Restart is bound to fail. It changes nothing.
	CheckRestart(*metapb.RestartTarget) error
	// Restart stops the node gracefully and starts it again, with the binary of the target if it names one. It returns
	// before the node stops. After an error the node continues.
	Restart(*metapb.RestartTarget) error
	// Binaries returns the versions that Restart can start.
	Binaries() []string
	// LastFailure returns why the restart that led to this process failed, or nil.
	LastFailure() *metapb.RestartFailure
}

// Host is the node that Delivery runs on.
type Host interface {
	// OwnRecord returns the node's record, which determines the per-node overrides (overlays) of a document that apply.
	OwnRecord() *metapb.NodeRecord
	// Problem returns why the node's copies of shards are not healthy, or "".
	Problem() string
	// IsRecovering reports whether a copy that does not work yet makes progress, for example with a crash recovery.
	IsRecovering() bool
	// SetClusterVersion stores the finalized version.
	SetClusterVersion(base.Version) error
	// HandOverLeaders hands over the shards that the node leads, as far as that is possible, and waits for the result.
	// An error says why the node must not stop.
	HandOverLeaders(context.Context) error
	// CheckStop returns the error that HandOverLeaders would return if it could hand over nothing.
	CheckStop() error
	// Now returns the time on the node's monotonic clock.
	Now() base.Instant
}

// Config configures Delivery.
type Config struct {
	Incarnation base.Incarnation
	// StoreDir has the directories config (the versions to use if `sys` is unreachable at startup) and checks.
	StoreDir string
	// Secret returns the value of ${secret:NAME} for a group, which may be empty.
	Secret    func(group, name string) (string, error)
	OnApplied func() // is called when a document has changed; it must not block
	Receivers []Receiver
	Process   Process // nil: the node cannot restart
	Host      Host
	Sys       sysrecords.Reader
	Events    *events.Log
	Logger    *slog.Logger
}

// Delivery delivers configuration documents to the receivers on this node. It is safe for concurrent use. It calls its
// receivers from one goroutine.
type Delivery struct {
	cfg    Config
	wake   chan struct{} // wakes run; capacity 1
	ready  chan struct{}
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	// passRequests wakes run like wake. run closes the channel that it receives when it has configured the receivers.
	passRequests chan chan struct{}

	// Only the goroutine of run uses these fields. The keys of the maps are indexes into cfg.Receivers.
	lastAccepted map[int]shard.Config // the configuration that each receiver has accepted last
	secrets      rollout.Secrets      // the secrets of all receivers at the last inspection

	mu             sync.Mutex
	core           *rollout.Node
	report         *metapb.NodeReport
	restartFailure *metapb.RestartFailure
	documents      map[string]*version // the versions that the receivers have, by document name
	changed        chan struct{}       // closed when documents changes
}

// New returns a Delivery. Start runs it.
func New(cfg Config) *Delivery {
	d := &Delivery{
		cfg:          cfg,
		wake:         make(chan struct{}, 1),
		ready:        make(chan struct{}),
		passRequests: make(chan chan struct{}),
		core:         rollout.NewNode(cfg.Incarnation),
		lastAccepted: map[int]shard.Config{},
		report:       &metapb.NodeReport{},
		documents:    map[string]*version{},
		changed:      make(chan struct{}),
	}
	for _, r := range cfg.Receivers {
		if f, ok := r.Configurable.(*File); ok {
			f.statePrefix = d.path(r.Document, fmt.Sprintf("file-%x", sha256.Sum256([]byte(f.Path))))
		}
	}
	if cfg.Process != nil {
		d.restartFailure = cfg.Process.LastFailure()
	}
	d.ctx, d.cancel = context.WithCancel(context.Background())
	return d
}

// Start starts the loop.
func (d *Delivery) Start() { d.wg.Go(d.run) }

// Stop stops the loop, and cancels the calls of receivers.
func (d *Delivery) Stop() {
	d.cancel()
	d.wg.Wait()
}

// Ready returns a channel that is closed when the receivers have been given their settings for the first time. A
// database should not serve clients until then.
func (d *Delivery) Ready() <-chan struct{} { return d.ready }

// OnTargets implements membership.Reporter.
func (d *Delivery) OnTargets(t *metapb.Targets, age time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	previous := d.core.Targets()
	d.core.Accept(t, d.cfg.Host.Now().Add(-age))
	d.continueRestart()
	t = d.core.Targets()
	if t.GetRevision() != previous.GetRevision() || len(t.GetRollouts()) > 0 || d.core.Behind() {
		select {
		case d.wake <- struct{}{}:
		default:
		}
	}
}

// Targets returns the latest targets, or nil. They must not be modified.
func (d *Delivery) Targets() *metapb.Targets {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.core.Targets()
}

// Report implements membership.Reporter.
func (d *Delivery) Report() *metapb.NodeReport {
	d.mu.Lock()
	defer d.mu.Unlock()
	r := proto.CloneOf(d.report)
	r.Restarting, r.CanRestart, r.RestartFailure = d.core.Restarting(), d.cfg.Process != nil, d.restartFailure
	r.Recovering = r.Recovering || d.core.HandingOver()
	r.RestartObstacle = d.core.RestartObstacle()
	return r
}

// run acts on the targets whenever they change, and then inspects the node.
func (d *Delivery) run() {
	select {
	case <-d.wake:
	case <-time.After(firstTargetsTimeout):
	case <-d.ctx.Done():
		return
	}
	tick := time.NewTicker(inspectInterval)
	defer tick.Stop()
	var requested chan struct{}
	for ready := sync.OnceFunc(func() { close(d.ready) }); ; {
		t := d.Targets()
		if t == nil {
			t = d.storedTargets()
		} else {
			d.forgetDeleted(t)
			if err := d.cfg.Host.SetClusterVersion(base.ClusterVersion(t.ClusterVersion)); err != nil {
				d.cfg.Logger.Warn("cannot store the cluster version", "error", err)
			}
		}
		for _, target := range t.Documents {
			d.apply(target)
			d.applySecrets(target)
		}
		if requested != nil {
			close(requested)
			requested = nil
		}
		ready()
		report := d.inspect(t)
		d.withLock(func() { d.report = report })
		select {
		case <-d.wake:
		case requested = <-d.passRequests:
		case <-tick.C:
			d.withLock(d.core.Retry)
		case <-d.ctx.Done():
			return
		}
	}
}

func (d *Delivery) withLock(f func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	f()
}

// recordEvent records what this node did with a target. op is the rollout that has asked for it, or 0.
func (d *Delivery) recordEvent(op uint64, detail clusterpb.Detail, format string, args ...any) {
	message := fmt.Sprintf(format, args...)
	d.cfg.Logger.Info("rollout target", "what", message)
	d.cfg.Events.Record(&clusterpb.Event{
		Kind:        clusterpb.Kind_KIND_ROLLOUT,
		Detail:      detail,
		OperationId: op,
		Message:     message,
	})
}
