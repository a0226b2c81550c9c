package routefeed

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/sysrecords"
)

// feed keeps the table of one group up to date, for all streams of this node.
type feed struct {
	cfg    *Config
	record *metapb.KeyspaceRecord
	ctx    context.Context
	end    context.CancelCauseFunc // ends the feed, and its streams with the given error
	wg     *sync.WaitGroup
	pacer  *pacer // shared by all feeds

	mu          sync.Mutex
	table       *table
	updates     updates
	parts       []indexPart
	contactedAt time.Time     // when a majority of each part had last answered
	changed     chan struct{} // closed and replaced when the table changes, and for a heartbeat
	advanced    chan struct{} // closed and replaced when the table's revisions change
	staleTimer  *time.Timer   // fires contactTimeout after contactedAt
}

var errNoContact = errors.New("no answer from a majority of the index's replicas")

// startFeed starts a feed that runs until ctx ends, or until the group is dropped. It adds its goroutines to wg.
func startFeed(ctx context.Context, cfg *Config, record *metapb.KeyspaceRecord, p *pacer, wg *sync.WaitGroup) *feed {
	group := &clusterpb.RoutedGroup{
		KeyspaceId:        record.KeyspaceId,
		CreatedUnixMicros: record.CreatedUnixMicros,
		Partition:         record.ShardGroup.Partition,
		GroupId:           cmp.Or(record.First.GetShard().GetGroupId(), record.KeyspaceId),
	}
	if !desc.PartitionedGroup(record.ShardGroup) {
		group.Shards = record.ShardGroup.Shards
	}
	f := &feed{
		cfg:        cfg,
		record:     record,
		wg:         wg,
		pacer:      p,
		table:      newTable(group),
		changed:    make(chan struct{}),
		advanced:   make(chan struct{}),
		staleTimer: time.NewTimer(contactTimeout),
	}
	f.updates.table = f.table
	f.ctx, f.end = context.WithCancelCause(ctx)
	wg.Go(f.followIndex)
	wg.Go(f.beat)
	wg.Go(func() {
		for pause(f.ctx, groupCheckInterval) {
			f.checkGroup()
		}
	})
	return f
}

// followIndex reads all entries, polls for changes, and starts again when that fails.
func (f *feed) followIndex() {
	for failures := 0; pause(f.ctx, base.ReconnectBackoff.After(failures)); failures++ {
		s, err := readSnapshot(f.ctx, f.cfg, f.record)
		if err == nil && len(s.entries) == 0 {
			f.checkGroup()
		}
		if err == nil {
			failures = 0
			err = f.poll(s)
		}
		if errors.Is(err, errRouteDeleted) {
			f.checkGroup()
		}
		if f.ctx.Err() == nil {
			f.cfg.Logger.Debug("reading the routes of a group again", "group", f.record.Name, "cause", err)
		}
	}
}

// poll loads a snapshot into the table, and applies the later changes. It returns when it needs another snapshot.
func (f *feed) poll(s *snapshot) error {
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	answers := make(chan answer)
	var parts []*polledPart
	for i, part := range s.parts {
		p := &polledPart{indexPart: part, number: i, answered: map[base.NodeID]bool{}, contactedAt: time.Now()}
		p.next.Store(s.revisions[i] + 1)
		parts = append(parts, p)
		for _, replica := range part.desc.Replicas {
			if replica.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
				f.wg.Go(func() { p.poll(ctx, f.cfg.Router, base.NodeID(replica.NodeId), answers) })
			}
		}
	}
	f.load(s)
	giveUp := time.NewTimer(reloadAfter)
	defer giveUp.Stop()
	for {
		select {
		case a := <-answers:
			changes, err := a.part.accept(a)
			if err != nil {
				return err
			}
			oldest := slices.MinFunc(parts, func(a, b *polledPart) int { return a.contactedAt.Compare(b.contactedAt) })
			giveUp.Reset(time.Until(oldest.contactedAt.Add(reloadAfter)))
			if err := f.apply(a.part, changes, oldest.contactedAt); err != nil {
				return err
			}
		case <-giveUp.C:
			return errNoContact
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (f *feed) load(s *snapshot) {
	nodes := routedNodes(f.cfg.Members, f.record.Name)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.parts = s.parts
	f.table.load(s)
	f.table.setNodes(nodes)
	f.recordContact(time.Now())
	notify(&f.advanced)
	notify(&f.changed)
}

func (f *feed) apply(p *polledPart, changes map[string]*entry, contactedAt time.Time) error {
	var nodes []*clusterpb.RoutedNode
	if len(changes) > 0 { // a new copy may be on a new node
		nodes = routedNodes(f.cfg.Members, f.record.Name)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	version := f.table.version
	f.table.setNodes(nodes)
	f.recordContact(contactedAt)
	err := f.table.apply(p.number, p.next.Load()-1, changes)
	notify(&f.advanced)
	if f.table.version != version {
		notify(&f.changed)
	}
	return err
}

// recordContact records when the index has last answered. f.mu is held.
func (f *feed) recordContact(at time.Time) {
	if at.After(f.contactedAt) {
		f.contactedAt = at
		f.staleTimer.Reset(time.Until(at.Add(contactTimeout)))
	}
	f.table.setStale(time.Since(f.contactedAt) >= contactTimeout)
}

// beat makes all streams send an update at each heartbeat, and as soon as the routes become stale.
func (f *feed) beat() {
	heartbeat := time.NewTicker(base.RouteHeartbeatInterval)
	defer heartbeat.Stop()
	for {
		select {
		case <-heartbeat.C:
		case <-f.staleTimer.C:
		case <-f.ctx.Done():
			return
		}
		nodes := routedNodes(f.cfg.Members, f.record.Name)
		f.mu.Lock()
		f.table.setNodes(nodes)
		f.recordContact(f.contactedAt)
		f.updates.evict()
		notify(&f.changed)
		f.mu.Unlock()
	}
}

// checkGroup ends the feed if its group certainly was dropped. The feed keeps working while `sys` is unavailable.
func (f *feed) checkGroup() {
	record, err := readGroup(f.ctx, f.cfg.Router, f.record.Name)
	_, isGone := errors.AsType[*base.Refused](err)
	if isGone || err == nil && record.KeyspaceId != f.record.KeyspaceId {
		f.end(errDropped(f.record.Name))
	}
}

// readGroup returns the record of a group. If there is none, or if the group is being dropped, the error is a
// *base.Refused.
func readGroup(ctx context.Context, r sysrecords.Reader, name string) (*metapb.KeyspaceRecord, error) {
	record, err := read(ctx, func(ctx context.Context) (*metapb.KeyspaceRecord, error) {
		return sysrecords.ShardGroup(ctx, r, name)
	})
	if err == nil && record.State == metapb.KeyspaceState_KEYSPACE_STATE_DROPPING {
		return nil, errDropped(name)
	}
	return record, err
}

func errDropped(group string) error {
	return &base.Refused{
		For:     base.RefusedUnknown,
		Reason:  "shard group " + group + " was dropped",
		Instead: "list the groups with cairn shard-group ls",
	}
}

// notify wakes the goroutines that wait for a channel, and replaces the channel.
func notify(c *chan struct{}) {
	close(*c)
	*c = make(chan struct{})
}
