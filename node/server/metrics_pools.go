package server

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// pools exports the disks of the store and of the storages, and the memory that is promised to servers.
func (s *sink) pools(l *metapb.NodeLoad) {
	for _, p := range scheduler.Pools(l) {
		labels := []string{"pool", p.ID, "purpose", p.Purpose()}
		if p.Promised {
			s.gauge("cairn_shard_memory_bytes", "Memory that the servers of a database may use together.",
				float64(p.Capacity), labels...)
			s.gauge("cairn_shard_memory_promised_bytes", "Memory that the present servers may come to use.",
				float64(p.Used), labels...)
			continue
		}
		s.gauge("cairn_disk_bytes", "Size of a file system of the store or of a database.", float64(p.Capacity),
			labels...)
		s.gauge("cairn_disk_used_bytes", "Used space on a file system of the store or of a database, with other files.",
			float64(p.Used), labels...)
	}
}
