package local

import (
	"cmp"
	"os"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/shard"
)

// TablespaceUse returns the name under which Cairn knows the space of the tablespace with a location.
func TablespaceUse(location string) shard.Use { return shard.Use("tablespace " + location) }

// WantTablespace records where a clone on this machine would put a tablespace of its leader. Before that, the agent
// does not know the location, and so cannot report its disk.
func (m *Machine) WantTablespace(t Tablespace) { m.wantedTablespaces.Store(t.Location, t.Local) }

// WantedTablespaces returns the directories that WantTablespace has recorded, in a new map.
func (m *Machine) WantedTablespaces() map[shard.Use][]string {
	dirs := map[shard.Use][]string{}
	for location, dir := range m.wantedTablespaces.Range {
		dirs[TablespaceUse(location.(string))] = []string{dir.(string)}
	}
	return dirs
}

// WALNeed returns the space that the WAL of another copy would take. That is as much as this copy has, but without what
// it retains for a standby that is down, or for an archive that fails.
func (in *Instance) WALNeed() (bytes int64) {
	entries, _ := os.ReadDir(in.server.Path("pg_wal")) // there may be no data
	for _, e := range entries {
		if info, err := e.Info(); err == nil && e.Type().IsRegular() {
			bytes += info.Size()
		}
	}
	set, sized := in.machine.Settings.Load().Parameters, sizedParameters(in.State())
	var usual float64
	for _, name := range []string{"max_wal_size", "wal_keep_size"} {
		usual += conf.ParseWALSize(cmp.Or(set[name], sized[name], "1GB")) // neither default is higher
	}
	return min(bytes, int64(usual))
}
