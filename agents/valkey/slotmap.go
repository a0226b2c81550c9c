package valkey

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// slotMap keeps the map of a group that speaks the cluster protocol, and writes it to a file for the servers. It
// implements shard.RouteFollower, and is safe for concurrent use.
//
// A map that is not recent still directs redirections, but clients that ask for it get an error. So they turn to
// another machine, instead of staying with one that is cut off.
type slotMap struct {
	path     string
	wanted   chan struct{} // is closed by want
	wantOnce sync.Once
	changed  chan struct{} // wakes run; capacity 1

	mu       sync.Mutex
	routes   shard.Routes
	routesAt time.Time               // when routes arrived
	local    map[shard.ID]shard.Copy // the latest assignment of each local copy whose leader was seen to serve
	usesTLS  bool
}

// mapFile is the file of a slotMap.
type mapFile struct {
	path    string
	file    *os.File // nil unless it has written
	written topology
	version time.Duration
}

var errNoMap = errors.New("CLUSTERDOWN this machine has no recent map: see cairn status")

func newSlotMap(path string) *slotMap {
	return &slotMap{
		path:    path,
		wanted:  make(chan struct{}),
		changed: make(chan struct{}, 1),
		local:   map[shard.ID]shard.Copy{},
	}
}

// RoutesWanted implements shard.RouteFollower.
func (m *slotMap) RoutesWanted() <-chan struct{} { return m.wanted }

// SetRoutes implements shard.RouteFollower.
func (m *slotMap) SetRoutes(routes shard.Routes) {
	m.update(func() {
		m.routes = routes
		m.routesAt = time.Now()
	})
}

// want makes the node send the routes. A group without the setting cluster never needs them.
func (m *slotMap) want() { m.wantOnce.Do(func() { close(m.wanted) }) }

// configure is called with each new version of the settings.
func (m *slotMap) configure(s *settings) {
	if s.Cluster {
		m.want()
	}
	m.update(func() { m.usesTLS = s.TLS.isServed() })
}

// learn records that the leader of a local copy serves, or will do so as soon as its lease arrives.
func (m *slotMap) learn(c shard.Copy) { m.update(func() { m.local[c.ID] = c }) }

// forget is called when a local copy is dropped.
func (m *slotMap) forget(id shard.ID) { m.update(func() { delete(m.local, id) }) }

func (m *slotMap) update(change func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change()
	select {
	case m.changed <- struct{}{}:
	default:
	}
}

// awaitShardCount returns the number of shards in a group. It waits for the routes for at most routesTimeout.
func (m *slotMap) awaitShardCount(ctx context.Context, groupID uint64) (shards int, _ error) {
	ctx, cancel := context.WithTimeout(ctx, routesTimeout)
	defer cancel()
	err := tasks.Poll(ctx, func() (bool, error) {
		m.mu.Lock()
		defer m.mu.Unlock()
		shards = m.routes.Shards
		return m.routes.GroupID == groupID, nil
	})
	if err != nil {
		return 0, errors.New("the node has not sent the routes of the group, which needs Cairn 0.5 or later")
	}
	return shards, nil
}

// current returns the map, which has no shards if none is known.
//
// The map counts as recent while the node is in contact with the index, or while a local primary holds its lease. In
// the second case the machine is not cut off, and an outage of the index must not keep new clients from shards that
// serve.
func (m *slotMap) current() (t topology, isRecent bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.routes.Shards < 1 || m.routes.Shards > maxShards {
		return topology{}, false
	}
	isRecent = !m.routes.Stale && time.Since(m.routesAt) < mapLife
	for _, c := range m.local {
		isRecent = isRecent || c.HasLease()
	}
	return newTopology(m.routes, m.local, m.usesTLS), isRecent
}

// run keeps the file up to date until ctx ends. Only this goroutine waits for the disk.
func (m *slotMap) run(ctx context.Context, log *slog.Logger) {
	select {
	case <-m.wanted:
	case <-ctx.Done():
		return
	}
	file := mapFile{path: m.path}
	defer file.close()
	for hasFailed := false; ; {
		err := file.update(m.current())
		if err != nil && !hasFailed {
			log.Warn("cannot write the map of the slots", "error", err)
		}
		hasFailed = err != nil
		select {
		case <-m.changed:
		case <-time.After(mapLife / 2):
		case <-ctx.Done():
			return
		}
	}
}

// update replaces the file if the map has changed, and otherwise only its header. The file is a hint, so it is never
// synced. Without a map, the file of an earlier agent stays.
func (f *mapFile) update(t topology, isRecent bool) (err error) {
	if len(t.shards) == 0 {
		return nil
	}
	var expiry time.Duration
	if isRecent {
		expiry = agent.SinceBoot() + mapLife
	}
	if _, missing := os.Stat(f.path); f.file != nil && missing == nil && reflect.DeepEqual(t, f.written) {
		_, err = f.file.WriteAt(mapHeader(expiry, f.version), 0)
		return err
	}
	f.close()
	f.written = t
	f.version = agent.SinceBoot()
	f.file, err = os.OpenFile(f.path+".new", os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err == nil {
		_, err = f.file.Write(slices.Concat(mapHeader(expiry, f.version), t.encode()))
	}
	if err == nil {
		err = os.Rename(f.file.Name(), f.path)
	}
	if err != nil {
		f.close()
	}
	return err
}

func (f *mapFile) close() {
	if f.file != nil {
		_ = f.file.Close() // the next update writes the file again
		f.file = nil
	}
}

// mapHeader returns the start of the file: the time until which the map is recent, and a number that changes with the
// rest of the file. Both are readings of the boot clock, as RESP integers of a fixed width.
func mapHeader(expiry, version time.Duration) []byte {
	return fmt.Appendf(nil, ":%019d\r\n:%019d\r\n", expiry, version)
}
