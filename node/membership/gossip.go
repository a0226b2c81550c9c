package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/transport"
)

// GossipHost is the node that gossips. Members implements it. Call Gossip.Wake when its records change.
type GossipHost interface {
	// Nodes returns the records that this node knows, ascending by ID, including its own.
	Nodes() []*metapb.NodeRecord
	// OwnRecord returns the node's own record as last heard from `sys`, or nil.
	OwnRecord() *metapb.NodeRecord
	// OnNodeInfo is called with what another node reported about itself; record may be nil.
	OnNodeInfo(id base.NodeID, inc base.Incarnation, address string, record *metapb.NodeRecord)
	// Seek looks for addresses of nodes elsewhere, after no gossip has arrived for a while. It may block.
	Seek(context.Context)
}

// GossipConfig configures a Gossip.
type GossipConfig struct {
	Node             base.NodeID
	Incarnation      base.Incarnation
	Address, Version string // of this node
	Transport        interface {
		Send(to base.NodeID, class transport.Class, frame []byte) error
	}
	Host   GossipHost
	Seed   uint64
	Logger *slog.Logger

	// These durations default to gossipInterval, gossipUrgentInterval and gossipSilence, which describe them.
	Interval, UrgentInterval, Silence time.Duration
}

// EnsureDefaults sets fields that are zero.
func (c *GossipConfig) EnsureDefaults() {
	c.Interval = cmp.Or(c.Interval, gossipInterval)
	c.UrgentInterval = cmp.Or(c.UrgentInterval, gossipUrgentInterval)
	c.Silence = cmp.Or(c.Silence, gossipSilence)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
}

// Validate returns an error for each missing field.
func (c *GossipConfig) Validate() error {
	var errs []error
	if c.Node == 0 || c.Incarnation == 0 {
		errs = append(errs, errors.New("missing node id or incarnation"))
	}
	if c.Transport == nil || c.Host == nil {
		errs = append(errs, errors.New("missing Transport or Host"))
	}
	return errors.Join(errs...)
}

// Gossip spreads what each node reports about itself: its address, its version and its record. It sends a few hundred
// bytes now and then, in the traffic class transport.Support. It works even between nodes that share no range, and
// while no range has a leader. So once one node knows the address of another, soon all do, wherever that node has
// moved.
//
// A node owns its entry and versions it with the pair (incarnation, counter). The newest version wins, so neither the
// path nor the number of deliveries matters. Other nodes forward entries unchanged.
//
// The messages, and the answers to them:
//
//	a checksum of all versions, and recent changes  →  if the checksum differs: a digest of versions
//	a digest                                        →  entries that the sender lacks, IDs that the receiver lacks
//	IDs of entries                                  →  those entries
//	entries                                         →  nothing
//
// So two nodes with the same entries send one small frame every few seconds, and no chain of answers is longer than
// three. The size of a frame is limited: a later checksum shows that entries which did not fit are missing. A lost
// frame costs a round.
//
// A node gossips with few others: those at distances 1, 2, 4 … on the ring of node IDs, so that each node has a
// logarithmic number of streams, and news reaches all nodes in as many steps. If one of those cannot be reached, it
// picks a random node that it knows instead. It answers every sender. If it reaches no node, or hears nothing, it calls
// GossipHost.Seek to look for addresses elsewhere.
//
// Correctness does not depend on gossip: records are ordered by their own generation (the node registry), and a
// connection verifies that the intended node is at an address. Gossip of other clusters does not arrive, because the
// transport rejects their nodes.
//
// One goroutine sends and receives the frames. All methods may be called from any goroutine, and only Stop blocks.
type Gossip struct {
	cfg   GossipConfig
	inbox chan received
	meet  chan base.NodeID
	wake  chan struct{} // signals that the node records have changed; capacity 1

	mu    sync.Mutex
	state *state

	// These fields belong to the goroutine of run.
	rand      *base.Rand
	lastHeard time.Time     // time of the last frame, or of the last call of Seek
	seeks     chan struct{} // capacity 1; full while a call of Seek runs

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

type received struct {
	from  base.NodeID
	frame *kvpb.Gossip
}

// NewGossip returns the gossip of a node. Start runs it.
func NewGossip(cfg GossipConfig) (*Gossip, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("gossip: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	return &Gossip{
		cfg:    cfg,
		inbox:  make(chan received, gossipInbox),
		meet:   make(chan base.NodeID, gossipInbox),
		wake:   make(chan struct{}, 1),
		state:  newState(cfg.Node, cfg.Incarnation),
		rand:   base.NewRand(cfg.Seed),
		seeks:  make(chan struct{}, 1),
		ctx:    ctx,
		cancel: cancel,
	}, nil
}

func (g *Gossip) Start() { g.wg.Go(g.run) }

// Stop stops the gossip and waits for its goroutines.
func (g *Gossip) Stop() {
	g.cancel()
	g.wg.Wait()
}

// Wake makes the gossip read the node records from its host again.
func (g *Gossip) Wake() {
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// Meet starts an exchange with a node at once, after its address was found.
func (g *Gossip) Meet(id base.NodeID) {
	select {
	case g.meet <- id:
	default: // the queue is full; gossip with the queued nodes will reach that node too
	}
}

// Handle receives a frame from another node. It returns an error if the frame is invalid.
func (g *Gossip) Handle(from base.NodeID, frame *kvpb.Gossip) error {
	if err := validateFrame(frame); err != nil {
		return fmt.Errorf("gossip from %s: %w", from, err)
	}
	select {
	case g.inbox <- received{from, frame}:
	default:
	}
	return nil
}

func (g *Gossip) run() {
	g.lastHeard = time.Now()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
			timer.Reset(g.round())
		case <-g.wake:
			if g.refresh() {
				timer.Reset(g.cfg.UrgentInterval)
			}
		case r := <-g.inbox:
			if g.receive(r) {
				timer.Reset(g.cfg.UrgentInterval)
			}
		case id := <-g.meet:
			g.startExchange(id, false /* urgent */)
		case <-g.ctx.Done():
			return
		}
	}
}

// refresh updates this node's entry. It reports whether others should hear of a change at once.
func (g *Gossip) refresh() (urgent bool) {
	nodes, record := g.cfg.Host.Nodes(), g.cfg.Host.OwnRecord()
	g.mu.Lock()
	defer g.mu.Unlock()
	before := g.state.urgentFrames
	for _, r := range nodes {
		if liveness.IsFinal(r.State) {
			g.state.forget(base.NodeID(r.NodeId))
		}
	}
	g.state.updateOwn(func(e *kvpb.GossipEntry) {
		e.Address, e.Binary, e.Record = g.cfg.Address, g.cfg.Version, record
		if proto.Size(e) > gossipEntryBytes-versionBytes {
			e.Record = nil // the address matters more, and `sys` has the record
		}
	})
	return g.state.urgentFrames > before
}

// versionBytes is an upper bound for the size of a version in an entry.
const versionBytes = 64

// round starts exchanges with a few nodes, and returns the time until the next round.
func (g *Gossip) round() time.Duration {
	g.refresh()
	g.mu.Lock()
	urgent := g.state.urgentFrames > 0
	g.mu.Unlock()
	live, all := g.others()
	for _, id := range pickRandom(g.rand, partners(g.cfg.Node, live), gossipFanout) {
		if !g.startExchange(id, urgent) && len(all) > 0 {
			g.startExchange(pickRandom(g.rand, all, 1)[0], urgent)
		}
	}
	if len(live) == 0 && len(all) > 0 {
		g.startExchange(pickRandom(g.rand, all, 1)[0], urgent)
	}
	if len(all) > 0 && time.Since(g.lastHeard) > g.cfg.Silence {
		g.seek()
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.state.urgentFrames > 0 {
		return g.cfg.UrgentInterval
	}
	return periodic.Delay(g.cfg.Node, g.cfg.Interval)
}

// others returns the other nodes, ascending: those that should be running, and all that may return.
func (g *Gossip) others() (live, all []base.NodeID) {
	for _, r := range g.cfg.Host.Nodes() {
		id := base.NodeID(r.NodeId)
		if id == g.cfg.Node || liveness.IsFinal(r.State) {
			continue
		}
		all = append(all, id)
		if r.State != metapb.NodeState_NODE_STATE_FAILED {
			live = append(live, id)
		}
	}
	slices.Sort(live)
	return live, all
}

// startExchange starts an exchange with a node. It returns false if the transport knows that the node cannot be
// reached.
func (g *Gossip) startExchange(id base.NodeID, urgent bool) (reached bool) {
	g.mu.Lock()
	frame := g.state.firstFrame(urgent)
	g.mu.Unlock()
	if !g.send(id, frame) {
		return false
	}
	g.mu.Lock()
	g.state.markSent(frame)
	g.mu.Unlock()
	return true
}

func (g *Gossip) send(to base.NodeID, frame *kvpb.Gossip) (sent bool) {
	b, err := proto.Marshal(&kvpb.SupportFrame{Gossip: frame})
	if err != nil {
		g.cfg.Logger.Error("cannot encode gossip", "error", err)
		return false
	}
	return g.cfg.Transport.Send(to, transport.Support, b) == nil
}

// receive processes a frame and answers it. It reports whether others should hear of a change at once.
func (g *Gossip) receive(r received) (urgent bool) {
	g.lastHeard = time.Now()
	g.mu.Lock()
	before := g.state.urgentFrames
	answer, news := g.state.receive(r.frame)
	urgent = g.state.urgentFrames > before
	g.mu.Unlock()
	if answer != nil {
		g.send(r.from, answer)
	}
	for _, e := range news {
		g.cfg.Host.OnNodeInfo(base.NodeID(e.Version.NodeId),
			base.Incarnation(e.Version.Incarnation), e.Address, e.Record)
	}
	return urgent
}

// seek calls Seek, unless a call is still running.
func (g *Gossip) seek() {
	select {
	case g.seeks <- struct{}{}:
	default:
		return
	}
	g.lastHeard = time.Now() // so that the next call comes only after another cfg.Silence
	g.cfg.Logger.Debug("no gossip received for a while: probing the addresses in --join")
	g.wg.Go(func() {
		defer func() { <-g.seeks }()
		g.cfg.Host.Seek(g.ctx)
	})
}
