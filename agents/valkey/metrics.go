package valkey

import "github.com/cairndb/cairn/shard/supervisor/health"

// fields returns what /status and /metrics show about a server. They are the numbers that explain why it refuses
// clients or loses keys. redis_exporter has all others.
func (i info) fields() []health.Field {
	gauge := func(name string, value uint64, help string) health.Field {
		return health.Field{Key: name, Value: float64(value), Metric: name, Help: help}
	}
	counter := func(name string, value uint64, help string) health.Field {
		return health.Field{Key: name, Value: float64(value), Metric: name + "_total", Help: help, IsCounter: true}
	}
	var evicts uint64
	if i["maxmemory_policy"] != "noeviction" {
		evicts = 1
	}
	return []health.Field{
		{Key: "version", Text: i["valkey_version"]},
		gauge("memory_used_bytes", i.countedMemory(), "Memory that counts against maxmemory."),
		gauge("memory_max_bytes", i.number("maxmemory"), "The parameter maxmemory, or 0 without a limit."),
		gauge("memory_resident_bytes", i.number("used_memory_rss"), "Resident memory of the server's process."),
		gauge("memory_backlog_bytes", i.number("mem_replication_backlog"), "Memory of the replication backlog."),
		gauge("eviction_enabled", evicts, "0 if maxmemory-policy is noeviction, and otherwise 1."),
		counter("evicted_keys", i.number("evicted_keys"), "Keys that were evicted because of maxmemory."),
		counter("out_of_memory_errors", i.refusedForMemory(), "Commands that were refused because of maxmemory."),
		counter("keyspace_hits", i.number("keyspace_hits"), "Look-ups that have found their key."),
		counter("keyspace_misses", i.number("keyspace_misses"), "Look-ups that have not found their key."),
		gauge("clients", i.number("connected_clients"), "Connections of applications and agents."),
		gauge("clients_max", i.clientLimit(), "The number of clients at which applications are refused."),
		gauge("clients_blocked", i.number("blocked_clients"), "Clients that wait in a command such as BLPOP."),
		counter("clients_rejected", i.refusedClients(), "Connections refused because of maxclients."),
		counter("clients_evicted", i.number("evicted_clients")+i.number("client_output_buffer_limit_disconnections"),
			"Connections closed because of maxmemory-clients or client-output-buffer-limit."),
	}
}
