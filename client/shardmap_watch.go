package client

import (
	"context"
	"errors"
	"fmt"
	"maps"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/shard"
)

// A ShardMap has two watches: on the group's entries in the index, and on the node records, which have the endpoints.
// Only the goroutine of the index watch replaces the table or changes its group and revision, so it reads these without
// the lock.

// keepWatching runs a watch, and restarts it whenever it fails, until ctx ends. Restarts are rare, because a watch
// survives failures of nodes. Meanwhile the map serves the routes that it has.
func keepWatching(ctx context.Context, watch func(context.Context)) {
	for wait := base.ReconnectMin; ctx.Err() == nil; wait = base.ReconnectBackoff.Next(wait) {
		watch(ctx)
		pause(ctx, wait)
	}
}

func (m *ShardMap) watchIndex(ctx context.Context) {
	if m.load(ctx) != nil {
		return
	}
	o := WatchOptions{Span: indexSpan(m.table.group), From: m.table.revision + 1, Progress: true}
	for u, err := range m.client.Keyspace(base.KeyspaceMeta.String()).watchMajority(ctx, o) {
		if errors.Is(err, ErrCompacted) || err == nil && !m.update(u) {
			m.mu.Lock()
			m.table.revision = 0 // makes the next load read all routes
			m.mu.Unlock()
			return
		}
	}
}

// load reads all routes, unless a watch can bring the table up to date.
func (m *ShardMap) load(ctx context.Context) error {
	kv, _, err := m.client.Keyspace(base.KeyspaceSys.String()).Get(ctx, base.KeyspaceRecordPrefix+m.group)
	if err != nil {
		return err
	}
	rec := &metapb.KeyspaceRecord{}
	if err := proto.Unmarshal(kv.Value, rec); err != nil {
		return err
	}
	if rec.ShardGroup.GetShards() == 0 || rec.State == metapb.KeyspaceState_KEYSPACE_STATE_DROPPING {
		if m.table.group != (groupID{}) {
			m.replace(&shardTable{partition: m.table.partition, entries: make([]shardEntry, len(m.table.entries))})
		}
		return ErrNoShardGroup
	}
	id := groupID{base.KeyspaceID(rec.KeyspaceId), rec.CreatedUnixMicros}
	if id == m.table.group && m.table.revision != 0 {
		return nil
	}
	t := &shardTable{group: id, partition: shard.Partition(rec.ShardGroup.Partition)}
	if t.partition > shard.ByHash {
		return fmt.Errorf("this client does not know the group's kind of partition (%d): upgrade it", t.partition)
	} else if !t.partitioned() {
		t.entries = make([]shardEntry, rec.ShardGroup.Shards)
	}
	index := m.client.Keyspace(base.KeyspaceMeta.String())
	_, t.revision, err = index.Count(ctx, indexSpan(id))
	if err != nil {
		return err
	}
	for kv, err := range index.Scan(ctx, ScanOptions{Span: indexSpan(id), Revision: t.revision}) {
		if err == nil {
			_, err = t.apply(kv.Value)
		}
		if err != nil {
			return err
		}
	}
	m.replace(t)
	return nil
}

// indexSpan returns the span of a group's index entries.
func indexSpan(id groupID) Span { return Prefix(string(route.IndexPrefix(id.Keyspace))) }

func (m *ShardMap) replace(t *shardTable) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if t.group == m.table.group {
		t.inherit(m.table)
	}
	t.setEndpoints(m.table.endpoints)
	for id := range m.waiters {
		m.wake(id)
	}
	assert.Debug(len(m.waiters) == 0, "a caller of Await misses the new table")
	m.table = t
	m.markUnsaved()
}

// update applies one revision of the index. It returns false if the table must be loaded again, because an entry is
// invalid, or because the group was dropped.
func (m *ShardMap) update(u Update) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	for i := range u.Events {
		if u.Events[i].Deleted {
			// The index is keyed by the ends of the spans, so a merge never deletes the last entry.
			if m.table.partitioned() && u.Events[i].Key != string(route.IndexKey(m.table.group.Keyspace, nil)) {
				continue
			}
			return false
		}
		id, err := m.table.apply(u.Events[i].Value)
		if err != nil {
			return false
		}
		m.wake(id)
		m.markUnsaved()
	}
	m.table.revision = u.Revision
	return true
}

func (m *ShardMap) watchEndpoints(ctx context.Context) {
	revision, err := m.loadEndpoints(ctx)
	if err != nil {
		return
	}
	options := WatchOptions{Span: Prefix(base.NodeRecordPrefix), From: revision + 1}
	for u := range m.client.Keyspace(base.KeyspaceSys.String()).watchMajority(ctx, options) {
		for i := range u.Events {
			if m.updateEndpoints(u.Events[i].KeyValue) != nil {
				return
			}
		}
	}
}

func (m *ShardMap) loadEndpoints(ctx context.Context) (revision int64, err error) {
	page, err := m.client.Keyspace(base.KeyspaceSys.String()).GetRange(ctx, Query{Span: Prefix(base.NodeRecordPrefix)})
	if err != nil {
		return 0, err
	}
	return page.Revision, m.updateEndpoints(page.KVs...)
}

func (m *ShardMap) updateEndpoints(records ...KeyValue) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	endpoints := map[uint64]string{}
	maps.Copy(endpoints, m.table.endpoints)
	for _, kv := range records {
		n := &metapb.NodeRecord{}
		if err := proto.Unmarshal(kv.Value, n); err != nil {
			return err
		}
		delete(endpoints, n.NodeId)
		for _, a := range n.Agents {
			if a.Group == m.group {
				endpoints[n.NodeId] = a.Endpoint
			}
		}
	}
	if !maps.Equal(endpoints, m.table.endpoints) {
		m.table.setEndpoints(endpoints)
		m.markUnsaved()
	}
	return nil
}
