package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
)

// RegistrarCluster gives a Registrar access to the cluster. Its errors are those of internal/base.
type RegistrarCluster interface {
	sysrecords.KV
	// Root returns this node's copy of the root range's descriptor, where a new node starts its lookups.
	Root(ctx context.Context) (*metapb.RangeDescriptor, error)
}

// RegistrarConfig configures a Registrar.
type RegistrarConfig struct {
	Cluster RegistrarCluster
	// Identity returns this node's identity; cluster_id is 0 until it is a member.
	Identity func() *metapb.StoreIdentity
	// CheckLost returns a *base.Refused if a node must not be retired. It may be nil.
	CheckLost    func(context.Context, base.NodeID) error
	Version      string
	Dial         Dialer
	ProbeTimeout time.Duration
	UnixMicros   func() int64 // wall clock; nil: that of the machine
	Logger       *slog.Logger
}

// EnsureDefaults sets fields that are zero.
func (c *RegistrarConfig) EnsureDefaults() {
	if c.Dial == nil {
		c.Dial = Dial
	}
	if c.UnixMicros == nil {
		c.UnixMicros = func() int64 { return time.Now().UnixMicro() }
	}
	c.ProbeTimeout = cmp.Or(c.ProbeTimeout, joinProbeTimeout)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
}

// Validate returns all problems, joined.
func (c *RegistrarConfig) Validate() error {
	var errs []error
	if c.Cluster == nil {
		errs = append(errs, errors.New("missing Cluster"))
	}
	if c.Identity == nil {
		errs = append(errs, errors.New("missing Identity"))
	}
	if _, err := base.ParseRelease(c.Version); err != nil {
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// Registrar admits nodes to the cluster of its own node and maintains their records. It is stateless, so the registrars
// of all members can work concurrently.
type Registrar struct{ cfg RegistrarConfig }

// NewRegistrar returns a Registrar, or an error if cfg is invalid.
func NewRegistrar(cfg RegistrarConfig) (*Registrar, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("join: registrar: %w", err)
	}
	return &Registrar{cfg: cfg}, nil
}

// Join allocates an id for the node. A node that already has one gets the same id again.
func (r *Registrar) Join(ctx context.Context, req *clusterpb.JoinRequest) (*clusterpb.JoinResponse, error) {
	own := r.cfg.Identity()
	if own.ClusterId == 0 {
		return nil, ErrNotInitialised
	}
	if err := r.checkNode(req.Node); err != nil {
		return nil, err
	}
	n := newNewcomer(req.Node, req.Lineage, own, r.cfg.UnixMicros())
	n.replaceLost, n.lostNode = req.ReplaceLost, req.LostNode
	n.answer, n.probeErr = r.probe(ctx, req.Node.Address)
	var id uint64
	nodes, err := r.update(ctx, req.Node, func(t *nodeTable) (*change, error) {
		c, err := admit(t, n)
		if err != nil {
			return nil, err
		}
		id = c.record.NodeId
		return c, r.checkRetirement(ctx, c)
	})
	if err != nil {
		return nil, err
	}
	assert.Debug(id != 0, "a node is admitted without an id")
	root, err := r.cfg.Cluster.Root(ctx)
	if err != nil {
		return nil, err
	}
	r.cfg.Logger.Info("admitted node", "node", id, "address", req.Node.Address)
	return &clusterpb.JoinResponse{ClusterId: own.ClusterId, NodeId: id,
		ClusterCreatedUnixMicros: own.ClusterCreatedUnixMicros, Nodes: nodes, Root: root}, nil
}

// Announce updates the record of a member that has started, was declared failed, or gets no answers to its heartbeats.
func (r *Registrar) Announce(ctx context.Context, req *clusterpb.AnnounceRequest) (*clusterpb.AnnounceResponse, error) {
	own := r.cfg.Identity()
	if own.ClusterId == 0 {
		return nil, ErrNotInitialised
	}
	if req.ClusterId != own.ClusterId {
		return nil, Refusef("the store belongs to cluster %x, but this node (%s) belongs to cluster %x: "+
			"start it with the addresses of its own cluster, or with an empty store directory",
			req.ClusterId, base.NodeID(own.NodeId), own.ClusterId)
	}
	if err := r.checkNode(req.Node); err != nil {
		return nil, err
	}
	n := newNewcomer(req.Node, req.Lineage, own, r.cfg.UnixMicros())
	probed := false
	nodes, err := r.update(ctx, req.Node, func(t *nodeTable) (*change, error) {
		old := t.byID(req.Node.NodeId)
		if !probed && (old == nil || old.record.Address != req.Node.Address) {
			n.answer, n.probeErr = r.probe(ctx, req.Node.Address)
			probed = true
		}
		return announce(t, n)
	})
	if err != nil {
		return nil, err
	}
	root, err := r.cfg.Cluster.Root(ctx)
	if err != nil {
		return nil, err
	}
	return &clusterpb.AnnounceResponse{Nodes: nodes, Root: root}, nil
}

// checkRetirement refuses a change that retires a node which the cluster still needs.
func (r *Registrar) checkRetirement(ctx context.Context, c *change) error {
	if c.former == nil || mayReturn(c.former) || r.cfg.CheckLost == nil {
		return nil
	}
	err := r.cfg.CheckLost(ctx, base.NodeID(c.former.NodeId))
	if refusal, ok := errors.AsType[*base.Refused](err); ok {
		return Refusef("cannot retire the node that had this address: %v", refusal)
	}
	return err
}

func (r *Registrar) checkNode(n *metapb.NodeRecord) error {
	if len(n.GetStoreUuid()) != uuidLen {
		return Refusef("store uuid has %d bytes, want %d", len(n.GetStoreUuid()), uuidLen)
	}
	if err := CheckAddress(n.Address); err != nil {
		return Refusef("advertised address: %v: set it with {advertise}", err)
	}
	return nil
}

// probe requests the identity of the node at the address. It waits for the connection until the timeout, because the
// new node's name may not be in DNS caches yet.
func (r *Registrar) probe(ctx context.Context, address string) (*clusterpb.IdentityResponse, error) {
	limit, cancel := context.WithTimeout(ctx, r.cfg.ProbeTimeout)
	defer cancel()
	id, err := probe(limit, r.cfg.Dial, address, grpc.WaitForReady(true))
	if err == nil || isRefused(err) {
		return id, err
	}
	if cause := dialOnce(ctx, address); provesWrongAddress(cause) {
		return nil, errors.New(dialFailure(cause))
	}
	return nil, fmt.Errorf("%w (%v)", errSilent, err)
}

// errSilent marks a probe that got no answer. The address may still be right, because a paused process, a network
// partition or an outage of DNS has the same effect.
var errSilent = errors.New("no answer")

// update reads the node table, calls decide, and commits the change that it returns, until a commit succeeds. It
// returns the resulting records. decide recognizes the writes of earlier attempts, so a retry resolves an ambiguous
// commit.
func (r *Registrar) update(
	ctx context.Context, requester *metapb.NodeRecord, decide func(*nodeTable) (*change, error),
) ([]*metapb.NodeRecord, error) {
	for range registrarTries {
		t, err := readNodeTable(ctx, r.cfg.Cluster)
		if err != nil {
			return nil, err
		}
		t.raiseVersion(r.cfg.Version)
		if err := t.version.CheckRelease(requester.Version); err != nil {
			return nil, Refusef("%v", err)
		}
		c, err := decide(t)
		if err != nil {
			return nil, err
		}
		if !c.needsWrite {
			return t.records(), nil
		}
		done, err := t.commit(ctx, r.cfg.Cluster, c)
		var ambiguous *base.Ambiguous
		switch {
		case err == nil && done:
			return t.recordsAfter(c), nil
		case err != nil && (!errors.As(err, &ambiguous) || ctx.Err() != nil):
			return nil, err
		}
	}
	return nil, &base.Throttled{What: "changes of the node records", RetryAfter: joinRetryMax}
}
