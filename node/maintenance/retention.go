package maintenance

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/retention"
	"github.com/cairndb/cairn/raftgroup"
)

// Retention compacts the history of the ranges that its node leads, as decided by meta/retention. Clients' keyspaces
// are compacted only if a policy is set, and Cairn's own keyspaces always. Each replica removes the compacted versions
// in the background (node/store).

// Store provides the state of this node's replicas.
type Store interface {
	Ranges() []base.RangeID
	State(base.RangeID) (raftgroup.StateChange, bool)
	View(base.RangeID) *apply.View
	Now() base.Instant
}

// RetentionRouter proposes compactions. router.Router implements it.
type RetentionRouter interface {
	Write(ctx context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command) (proto.Message, error)
	// SinceCreation returns the microseconds since the cluster was created.
	SinceCreation() int64
}

// RetentionConfig configures Retention.
type RetentionConfig struct {
	Policy retention.Policy // for clients' keyspaces; the zero value keeps all history
	Own    time.Duration    // retention of Cairn's own keyspaces; 0: OwnHistory
	Node   base.NodeID
	Store  Store
	Engine engine.Engine // keeps the ages of clients' revisions over restarts
	Router RetentionRouter
	Logger *slog.Logger
}

// EnsureDefaults sets fields that are zero.
func (c *RetentionConfig) EnsureDefaults() {
	c.Own = cmp.Or(c.Own, OwnHistory)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
}

// Retention compacts history in the background.
type Retention struct {
	cfg       RetentionConfig
	histories []history

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// history is a set of keyspaces with a common policy.
type history struct {
	keeper   *retention.Keeper
	includes func(base.KeyspaceID) bool
	durable  bool // the ages of revisions are stored
}

// NewRetention returns a Retention. Start starts it.
func NewRetention(cfg RetentionConfig) (*Retention, error) {
	cfg.EnsureDefaults()
	r := &Retention{cfg: cfg}
	r.ctx, r.cancel = context.WithCancel(context.Background())
	if err := r.addPolicy(retention.Policy{Mode: retention.Periodic, Period: cfg.Own}, isInternal); err != nil {
		return nil, err
	}
	if cfg.Policy.Mode == retention.Off {
		return r, nil
	}
	return r, r.addPolicy(cfg.Policy, isClientKeyspace)
}

func (r *Retention) addPolicy(p retention.Policy, includes func(base.KeyspaceID) bool) error {
	k, err := retention.New(p)
	if err != nil {
		return fmt.Errorf("retention policy %+v: %w", p, err)
	}
	r.histories = append(r.histories, history{keeper: k, includes: includes, durable: includes(base.KeyspaceDefault)})
	return nil
}

func isClientKeyspace(ks base.KeyspaceID) bool { return ks >= base.KeyspaceDefault }

func isInternal(ks base.KeyspaceID) bool { return !isClientKeyspace(ks) }

// Start starts a loop per policy.
func (r *Retention) Start() {
	for _, h := range r.histories {
		r.wg.Go(func() { r.run(h) })
	}
}

// Stop stops the loops.
func (r *Retention) Stop() {
	r.cancel()
	r.wg.Wait()
}

func (r *Retention) run(h history) {
	if h.durable {
		h.keeper.Restore(r.cfg.Store.Now(), r.loadAges())
	}
	tick := time.NewTicker(h.keeper.Interval())
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-r.ctx.Done():
			return
		}
		micros := r.cfg.Router.SinceCreation()
		ranges := r.ranges(h.includes, micros)
		r.compactAll(h.keeper.Step(r.cfg.Store.Now(), micros, ranges))
		if h.durable {
			r.saveAges(h.keeper.Ages(r.cfg.Store.Now(), ranges))
		}
	}
}

// loadAges returns the stored ages. Without them, the history is only kept for longer.
func (r *Retention) loadAges() (ages retention.Ages) {
	raw, err := r.cfg.Engine.Get(keys.StoreRetention())
	if err == nil {
		err = json.Unmarshal(raw, &ages)
	}
	if err != nil && !errors.Is(err, engine.ErrNotFound) {
		r.cfg.Logger.Warn("cannot read the ages of revisions", "error", err)
		return nil
	}
	return ages
}

// saveAges stores the ages, unless there are none. Outdated ages are harmless, because a revision only gets older.
func (r *Retention) saveAges(ages retention.Ages) {
	if len(ages) == 0 {
		return
	}
	raw, err := json.Marshal(ages)
	if err == nil {
		err = setDurably(r.cfg.Engine, keys.StoreRetention(), raw)
	}
	if err != nil {
		r.cfg.Logger.Warn("cannot store the ages of revisions", "error", err)
	}
}

// ranges returns the ranges of the selected keyspaces that this node leads. It also returns the ranges that this node
// only follows, if their revisions are not timestamps, because the keeper has to remember when such a range reached
// each revision. If only leaders remembered that, a range whose leader changes once per retention period would never be
// compacted.
func (r *Retention) ranges(includes func(base.KeyspaceID) bool, micros int64) (out []retention.Range) {
	for _, id := range r.cfg.Store.Ranges() {
		st, ok := r.cfg.Store.State(id)
		follower, keyspace := st.LeaderNode != r.cfg.Node, base.KeyspaceID(st.Descriptor.GetKeyspaceId())
		if !ok || follower && (!includes(keyspace) || keyspace.Managed()) {
			continue
		}
		v := r.cfg.Store.View(id)
		if v == nil || desc.IsFrozen(v.Descriptor) {
			continue
		}
		ks := base.KeyspaceID(v.Descriptor.KeyspaceId)
		if includes(ks) && !ks.Managed() && (!follower || ks.Single() || retention.Ahead(v.Counters.Revision, micros)) {
			out = append(out, retention.Range{
				ID: id, Follower: follower, TimestampRevisions: !ks.Single(), Converted: desc.Converted(v.Descriptor),
				Revision: v.Counters.Revision, Compacted: v.Counters.Compacted,
			})
		}
	}
	return out
}

// compactAll executes the compactions, a limited number in parallel.
func (r *Retention) compactAll(due []retention.Decision) {
	slots := make(chan struct{}, retention.RetentionAtOnce)
	var wg sync.WaitGroup
	defer wg.Wait()
	for _, d := range due {
		select {
		case slots <- struct{}{}:
		case <-r.ctx.Done():
			return
		}
		wg.Go(func() {
			defer func() { <-slots }()
			if err := r.compact(d); err != nil && r.ctx.Err() == nil {
				r.cfg.Logger.Warn("cannot compact history; trying again",
					"range", d.ID, "revision", d.Revision, "error", err)
			}
		})
	}
}

func (r *Retention) compact(d retention.Decision) error {
	v := r.cfg.Store.View(d.ID)
	if v == nil {
		return nil // removed meanwhile
	}
	raw, err := proto.Marshal(&pb.CompactionRequest{Revision: int64(d.Revision)})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(r.ctx, base.RequestTimeout)
	defer cancel()
	_, err = r.cfg.Router.Write(ctx, base.KeyspaceID(v.Descriptor.KeyspaceId), v.Descriptor.Start, &kvpb.Command{
		Body: &kvpb.Command_Compaction{Compaction: raw},
	})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil // a client has compacted the range already
	}
	if err != nil {
		return fmt.Errorf("compact: %w", err)
	}
	r.cfg.Logger.Info("history compacted", "range", d.ID, "revision", d.Revision)
	return nil
}
