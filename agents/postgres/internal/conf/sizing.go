package conf

import (
	"cmp"
	"fmt"
	"strconv"
)

// Resources are the share of a machine that one server may use.
type Resources struct {
	MemoryBytes  int64
	Cores        int
	WALDiskBytes int64 // the size of the file system with pg_wal
}

// SizedParameters returns the defaults of "sizing: auto". They follow the advice in PostgreSQL's manual. None of
// StandbyLimits is among them, because a standby on a smaller machine than its primary's would not start.
func SizedParameters(r Resources, s *Settings) map[string]string {
	connections, err := strconv.ParseInt(FileSettings{Values: s.Parameters}.Get("max_connections"), 10, 64)
	if err != nil || connections < 1 { // PostgreSQL also accepts other notations
		connections = 100
	}
	const mebibyte, gibibyte = 1 << 20, 1 << 30
	within := func(bytes, least, most int64) string { return fmt.Sprint(min(max(bytes, least), most)/mebibyte, "MB") }
	memory := max(r.MemoryBytes, minSizedMemory)
	return map[string]string{
		"shared_buffers":       fmt.Sprint(memory/4/mebibyte, "MB"),
		"effective_cache_size": fmt.Sprint(memory/4*3/mebibyte, "MB"),
		"maintenance_work_mem": within(memory/16, mebibyte, 2*gibibyte),
		"work_mem":             within(memory/4/connections, 4*mebibyte, 64*mebibyte),
		"max_parallel_workers": fmt.Sprint(min(r.Cores, maxParallelWorkers)),
		// A server does not start with less than two segments.
		"max_wal_size": within(r.WALDiskBytes/8, 5*int64(s.Initdb.SegmentMiB())*mebibyte, 16*gibibyte),
	}
}

// DescribeSizing returns a text for each parameter that was sized when a server started, or that its next start would
// size. server is the name of its shard.
func DescribeSizing(server string, started, next map[string]string, s *Settings) map[string]string {
	texts := map[string]string{}
	for _, sized := range []map[string]string{started, next} {
		for name := range sized {
			texts[name] = cmp.Or(started[name], "not sized")
			if _, overridden := s.Parameters[name]; overridden {
				texts[name] += " (overridden by parameters)"
			} else if started[name] != next[name] {
				texts[name] += fmt.Sprintf(" (%s after %s restarts)", cmp.Or(next[name], "not sized"), server)
			}
		}
	}
	return texts
}
