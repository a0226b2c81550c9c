package valkey

import (
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// agentCommands are the commands that agents, replicas and the module send. Clients use them only to set up or test a
// connection, or for monitoring.
var agentCommands = []string{
	"acl", "auth", "client", "config", "hello", "info", "ping", "psync", "replconf", "replicaof", "role",
}

// traffic returns the counters of the clients' commands, from the sections stats and commandstats.
//
// The time is that of the whole event loop, less the agents' commands. The time of the commands alone would miss what
// the server does before it replies, such as the sync of its append-only file.
func (i info) traffic() *shard.Traffic {
	var calls, ownErrors, moduleMicros, otherMicros uint64
	for key, value := range i {
		name, ok := strings.CutPrefix(key, "cmdstat_")
		if !ok {
			continue
		}
		name, _, _ = strings.Cut(name, "|")
		stats := parsePairs(value)
		failed := stats.number("failed_calls") + stats.number("rejected_calls")
		switch {
		case name == "auth" || name == "hello" || name == refusalCommand: // a refused client sends nothing else
			calls += failed
		case strings.HasPrefix(name, "cairn."):
			moduleMicros += stats.number("usec")
			ownErrors += failed
		case slices.Contains(agentCommands, name):
			otherMicros += stats.number("usec")
			ownErrors += failed
		default:
			calls += stats.number("calls") + stats.number("rejected_calls")
		}
	}
	// Most of the other commands run inside CAIRN.DO, so their time is in both sums.
	ownMicros := max(moduleMicros, otherMicros)
	errors, micros := i.number("total_error_replies"), i.number("eventloop_duration_sum")
	return &shard.Traffic{
		Requests: calls,
		Errors:   errors - min(errors, ownErrors),
		Micros:   micros - min(micros, ownMicros),
	}
}

// parsePairs parses a field of the form a=1,b=2.
func parsePairs(value string) info {
	pairs := info{}
	for pair := range strings.SplitSeq(value, ",") {
		key, value, _ := strings.Cut(pair, "=")
		pairs[key] = value
	}
	return pairs
}
