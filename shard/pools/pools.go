// Package pools measures disks for shard.Vitals. It names them as a Cairn node does, so that Cairn knows which storages
// share a disk with each other or with its store.
package pools

import (
	"maps"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// Meter keeps a disk that hangs from blocking shard.Monitored.Vitals. The zero Meter is ready for use. It is safe for
// concurrent use.
type Meter struct {
	mu      sync.Mutex
	running chan struct{} // closed when the measurement ends; nil if none is running
	latest  map[shard.Use]shard.Pool
}

// Read calls measure, unless an earlier call is still running. If that takes too long, Read returns the previous
// result. The caller owns the map.
func (m *Meter) Read(measure func() map[shard.Use]shard.Pool) map[shard.Use]shard.Pool {
	timeout := time.NewTimer(measureTimeout)
	defer timeout.Stop()
	select {
	case <-m.start(measure):
	case <-timeout.C:
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return maps.Clone(m.latest)
}

// Disks measures the file system of each use. If a use has several directories, the one with the least free space
// counts. A directory that does not exist is left out.
func Disks(dirs map[shard.Use][]string) map[shard.Use]shard.Pool {
	found := make(map[shard.Use]shard.Pool, len(dirs))
	for use, list := range dirs {
		for _, dir := range list {
			disk, err := platform.DiskOf(dir)
			if err != nil || disk.Total == 0 {
				continue
			}
			p := shard.Pool{ID: disk.ID, Capacity: int64(disk.Total), Used: int64(disk.Used)}
			if other, ok := found[use]; !ok || p.Capacity-p.Used < other.Capacity-other.Used {
				found[use] = p
			}
		}
	}
	return found
}

func (m *Meter) start(measure func() map[shard.Use]shard.Pool) <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.running == nil {
		m.running = make(chan struct{})
		go func() {
			result := measure()
			m.mu.Lock()
			defer m.mu.Unlock()
			close(m.running)
			m.latest, m.running = result, nil
		}()
	}
	return m.running
}
