package postgres

import (
	"maps"
	"path/filepath"
	"slices"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/pools"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// pools returns shard.Vitals.Pools: the disks of the data directories, of the WAL, and of each tablespace.
func (a *Agent) pools() map[shard.Use]shard.Pool {
	return a.meter.Read(func() map[shard.Use]shard.Pool {
		dirs := a.machine.WantedTablespaces()
		dirs[shard.UseData] = a.dataDirs()
		for _, data := range dirs[shard.UseData] {
			wal := filepath.Join(data, "pg_wal") // may be a link, or a volume
			if !disk.Exists(wal) {
				wal = data
			}
			dirs[shard.UseWAL] = append(dirs[shard.UseWAL], wal)
		}
		if a.cfg.WALDirectory != "" {
			dirs[shard.UseWAL] = []string{a.cfg.WALDirectory}
		}
		for _, m := range a.allCopies() {
			for _, link := range m.local.Server().TablespaceLinks() {
				if !m.local.Dirs().IsSiblingDir(link.Location) {
					dirs[local.TablespaceUse(link.Location)] = []string{link.Location}
				}
			}
		}
		return pools.Disks(dirs)
	})
}

// dataDirs is like supervisor.Config.DataDirs, but knows that the data of an adopted server stays where it was.
func (a *Agent) dataDirs() []string {
	if len(a.cfg.Adopt) == 0 {
		return a.cfg.DataDirs()
	}
	dirs := slices.Collect(maps.Values(a.cfg.Adopt))
	for _, m := range a.allCopies() {
		dirs = append(dirs, m.local.Server().Data)
	}
	return dirs
}
