package membership

import (
	"context"
	"fmt"
	"log/slog"
	mrand "math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Joiner is the joining side of a node. Run blocks until the node is a member. Init and Consent may be called from any
// goroutine at any time; they are refused once the node is a member.
type Joiner struct {
	cfg       JoinConfig
	sources   []source // the elements of --join
	uuid      []byte   // uuid of the store, constant
	wasMember bool     // the store belonged to a cluster before this start

	// turn is a semaphore held by whatever may make this node a member: a round of Run, or Init. It is held during
	// calls to other nodes. Consent never acquires it, because two nodes could then deadlock.
	turn chan struct{}

	// mu makes reads of the store's consent and identity atomic with the writes that depend on them. It is never held
	// during a call to another node.
	mu sync.Mutex
	// consentWrites counts the consents written since the start. If it changes while a candidate collects consents, the
	// candidate has lost its own consent.
	consentWrites uint64
	outcome       *Outcome
	joined        chan struct{} // closed when outcome is set

	waiting      atomic.Pointer[Joining] // why the last round did not make this node a member
	announced    atomic.Bool             // the cluster has recorded this start
	hasConsents  atomic.Bool             // since this start, other nodes have consented to this one as their founder
	warnRejected sync.Once

	// These two fields are for whyNotFoundAlone.
	memberCall  atomic.Pointer[string] // the host of the first member that has called this node as its peer
	listenUntil time.Time              // used only by Run
}

// Outcome describes the membership of a node.
type Outcome struct {
	Identity *metapb.StoreIdentity
	// Nodes and Root come from the member that admitted this node. In a new cluster, Nodes has only this node.
	Nodes []*metapb.NodeRecord
	Root  *metapb.RangeDescriptor
}

// NewJoiner returns the Joiner of a node. It does nothing until Run, Init or Consent is called.
func NewJoiner(cfg JoinConfig) (*Joiner, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("join: %w", err)
	}
	id := cfg.Store.Identity()
	j := &Joiner{cfg: cfg, uuid: id.StoreUuid, turn: make(chan struct{}, 1), joined: make(chan struct{})}
	for _, text := range cfg.Addresses {
		s, err := parseSource(text)
		if err != nil {
			return nil, fmt.Errorf("join: %w", err)
		}
		j.sources = append(j.sources, s)
	}
	if id.ClusterId != 0 {
		j.outcome, j.wasMember = &Outcome{Identity: id}, true
		close(j.joined)
	}
	return j, nil
}

// Run blocks until the node is a member of a cluster. It returns at once if the store already belongs to one. A
// *Refused error is final: an operator must change the configuration.
func (j *Joiner) Run(ctx context.Context) (*Outcome, error) {
	idle := j.waitsForInit()
	pause := newBackoff(j.cfg.RetryMin, j.cfg.RetryMax)
	logged := ""
	j.listenUntil = time.Now().Add(j.cfg.ListenTime)
	switch {
	case j.wasMember && j.cfg.ReplaceLost:
		id := j.outcome.Identity
		j.cfg.Logger.Warn("--replace-lost is ignored, because the store is not empty",
			"cluster", fmt.Sprintf("%x", id.ClusterId), "node", id.NodeId,
			"remedy",
			"if the node has already replaced the lost one, omit the flag; "+
				"otherwise stop it, and start it with an empty store directory")
	case !j.wasMember && idle:
		j.cfg.Logger.Info("no --join: waiting for cairn init to create a cluster", "host", j.cfg.Self.Address)
	}
	for {
		var again <-chan time.Time
		if !idle {
			waiting, err := j.round(ctx)
			if err != nil {
				return nil, err
			}
			j.waiting.Store(waiting)
			if waiting != nil && waiting.Reason != logged {
				level := slog.LevelInfo
				if waiting.TokenRejected {
					level = slog.LevelWarn
				}
				j.cfg.Logger.Log(ctx, level, "waiting to join a cluster", "reason", waiting.Reason)
				logged = waiting.Reason
			}
			delay := pause.next()
			if left := time.Until(j.listenUntil); left > 0 {
				delay = min(delay, left)
			}
			again = time.After(delay)
		}
		select {
		case <-j.joined:
			return j.outcome, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-again:
		}
	}
}

// waitsForInit reports whether the node has no address to ask and waits for an operator.
func (j *Joiner) waitsForInit() bool { return len(j.cfg.Addresses) == 0 && j.cfg.Expect == 0 }

// NotMember returns why this node is not a member yet: *Joining if it is looking for a cluster, ErrNotInitialised
// if it waits for cairn init.
func (j *Joiner) NotMember() error {
	if j.waitsForInit() && !j.isMember() {
		return ErrNotInitialised
	}
	if waiting := j.waiting.Load(); waiting != nil {
		return waiting
	}
	return &Joining{Reason: "the node has just started"}
}

// round tries all addresses once. It returns why the node is not a member yet, or an error that further rounds cannot
// fix.
func (j *Joiner) round(ctx context.Context) (waiting *Joining, err error) {
	if err := j.acquireTurn(ctx); err != nil {
		return nil, err
	}
	defer j.releaseTurn()
	if j.isMember() {
		return nil, nil
	}
	seen, err := j.probeAll(ctx, noCluster)
	if err != nil {
		return nil, err
	}
	switch {
	case seen.conflict != nil:
		return joiningf("%w", seen.conflict), nil // names may resolve differently in the next round
	case len(seen.members) > 0:
		return j.joinVia(ctx, seen.members)
	case j.cfg.Expect != 1 && len(j.sources) > 0 && seen.self == len(j.sources) && !j.hasNames():
		return nil, RefuseSelfJoin(j.cfg.Self.Address)
	case j.cfg.Expect > 0:
		return j.bootstrapExpected(ctx, seen)
	case len(seen.waiting) == 0 && len(seen.rejected)+len(seen.unreachable) > 0:
		return seen.describe(), nil
	}
	return seen.describe(
		base.SettingErrorf("no node in {join} is part of a cluster yet (run cairn init on one of them)")), nil
}

// joinVia asks the members in random order until one admits this node. It skips those that are too old.
func (j *Joiner) joinVia(ctx context.Context, members []*peer) (waiting *Joining, err error) {
	refusal := j.checkVersionOf(members[0].id)
	members = slices.DeleteFunc(members, func(m *peer) bool { return j.checkVersionOf(m.id) != nil })
	if len(members) == 0 {
		return nil, refusal
	}
	mrand.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })
	for _, m := range members {
		resp, err := j.callJoin(ctx, m)
		if err == nil {
			return nil, j.adopt(resp, m)
		}
		if isRefused(err) {
			return nil, err
		}
		waiting = joiningf("%s (%s) did not admit this node: %w", m.address, base.NodeID(m.id.NodeId), err)
	}
	return waiting, nil
}

func (j *Joiner) callJoin(ctx context.Context, m *peer) (*clusterpb.JoinResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, j.cfg.CallTimeout)
	defer cancel()
	conn, err := j.cfg.Dial(m.address)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	resp, err := clusterpb.NewClusterClient(conn).Join(ctx, &clusterpb.JoinRequest{
		Node:        j.self(),
		Lineage:     j.cfg.Lineage,
		ReplaceLost: j.cfg.ReplaceLost,
		LostNode:    j.cfg.LostNode,
	})
	if err != nil {
		return nil, fromWire(err)
	}
	if resp.ClusterId != m.id.ClusterId || resp.ClusterId == 0 || resp.NodeId == 0 {
		return nil, fmt.Errorf("unexpected response: cluster %x, node id %d; the member belongs to cluster %x",
			resp.ClusterId, resp.NodeId, m.id.ClusterId)
	}
	return resp, nil
}

// adopt persists the identity that a member allocated. A crash before that is harmless: the member returns the same id
// again.
func (j *Joiner) adopt(resp *clusterpb.JoinResponse, via *peer) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	id := proto.CloneOf(j.cfg.Store.Identity())
	if id.ClusterId != 0 {
		return fmt.Errorf("join: already a member of cluster %x, cannot join cluster %x", id.ClusterId, resp.ClusterId)
	}
	id.ClusterId, id.NodeId = resp.ClusterId, resp.NodeId
	id.ClusterCreatedUnixMicros = resp.ClusterCreatedUnixMicros
	if err := j.cfg.Store.Adopt(id, &metapb.AddressBook{Nodes: resp.Nodes}); err != nil {
		return fmt.Errorf("join: write the store's identity: %w", err)
	}
	j.cfg.Logger.Info("joined a cluster", "cluster", fmt.Sprintf("%x", id.ClusterId),
		"node", id.NodeId, "via", via.address)
	j.becomeMember(&Outcome{Identity: id, Nodes: resp.Nodes, Root: resp.Root})
	return nil
}

// createCluster creates a new cluster if this node has consented to itself throughout the campaign. consentWrites is
// the value that j.consentWrites had when the campaign started.
func (j *Joiner) createCluster(consentWrites uint64, unixMicros int64) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	id := proto.CloneOf(j.cfg.Store.Identity())
	if id.ClusterId != 0 {
		return fmt.Errorf("join: already a member of cluster %x, cannot create another", id.ClusterId)
	}
	own, err := j.cfg.Store.Consent()
	if err != nil {
		return fmt.Errorf("join: read the consent: %w", err)
	}
	if j.consentWrites != consentWrites || !j.isSelf(own) {
		return errLostCandidacy
	}
	id.ClusterId, id.NodeId = store.RandomID(), sysrecords.FounderID
	id.ClusterCreatedUnixMicros = unixMicros
	self := j.self()
	self.NodeId, self.State = id.NodeId, metapb.NodeState_NODE_STATE_ACTIVE
	if err := j.cfg.Store.Found(id, self); err != nil {
		return fmt.Errorf("join: write the new cluster's data: %w", err)
	}
	j.cfg.Logger.Info("created a new cluster", "cluster", fmt.Sprintf("%x", id.ClusterId), "node", id.NodeId)
	j.becomeMember(&Outcome{Identity: id, Nodes: []*metapb.NodeRecord{self}})
	return nil
}

// becomeMember publishes the outcome and unblocks Run. The caller holds mu.
func (j *Joiner) becomeMember(o *Outcome) {
	assert.Debug(j.outcome == nil, "a node joins twice")
	assert.Debug(len(j.turn) == 1, "a node joins outside its turn")
	assert.Debug(o.Identity.ClusterId != 0 && o.Identity.NodeId != 0, "a node joins without an identity")
	j.outcome = o
	close(j.joined)
}

// hasNames reports whether --join has names, which may resolve to other nodes later.
func (j *Joiner) hasNames() bool {
	return slices.ContainsFunc(j.sources, func(s source) bool { return s.name != "" })
}

func (j *Joiner) isMember() bool {
	select {
	case <-j.joined:
		return true
	default:
		return false
	}
}

func (j *Joiner) acquireTurn(ctx context.Context) error {
	select {
	case j.turn <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (j *Joiner) releaseTurn() {
	assert.Debug(len(j.turn) == 1, "the turn to join is released twice")
	<-j.turn
}

// self returns this node's record without an id.
func (j *Joiner) self() *metapb.NodeRecord {
	rec := proto.CloneOf(j.cfg.Self)
	rec.NodeId, rec.StoreUuid = 0, j.uuid
	return rec
}
