package membership

import (
	"log/slog"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/transport"
)

// StartChecker detects, for the transport, a node that runs on an older copy of its store. Such a store has no record
// of a later start of the node, although other nodes have seen that start: either on a connection to this node, or in
// the node's record in `sys`. StartChecker stops this node if its own store is such a copy, and refuses peers whose
// store is one (docs/design/storage.md).
type StartChecker struct {
	disk       *store.Disk
	registry   *Registry
	onOutdated func(error) // called if this node runs on an older copy of its store
	logger     *slog.Logger
}

var _ transport.StartChecker = (*StartChecker)(nil)

// NewStartChecker returns a StartChecker. It calls outdated if this node's own store is an old copy; outdated must stop
// the node at once.
func NewStartChecker(d *store.Disk, r *Registry, outdated func(error), log *slog.Logger) *StartChecker {
	return &StartChecker{d, r, outdated, log}
}

// Newest implements transport.StartChecker.
func (c *StartChecker) Newest(id base.NodeID) *metapb.Start {
	seen := c.disk.Starts.Newest(id)
	if announced := liveness.RecordedStart(c.registry.Record(id)); announced.Count > seen.GetCount() {
		return announced
	}
	return seen
}

// Admit implements transport.StartChecker.
func (c *StartChecker) Admit(id base.NodeID, l *metapb.Lineage) error {
	if err := liveness.CheckStarts(l, liveness.RecordedStart(c.registry.Record(id))); err != nil {
		return err
	}
	return c.disk.Starts.Admit(id, l)
}

// Judge implements transport.StartChecker. A node that runs on an older copy of its store stops sending at once and
// shuts down. Its store is marked as outdated, since the peer that recognized it may be down at the next start.
func (c *StartChecker) Judge(peer base.NodeID, recorded *metapb.Start) error {
	err := liveness.CheckStarts(c.disk.Lineage(), recorded)
	if err == nil {
		return nil
	}
	refused := OutdatedStoreError(c.disk.Node(), err, peer.String())
	if err := store.MarkOutdated(c.disk.Engine, refused.Error()); err != nil {
		c.logger.Error("cannot mark the store as an outdated copy", "error", err)
	}
	c.onOutdated(refused)
	return refused
}
