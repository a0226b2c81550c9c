package valkey

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/shard"
)

// This file has the places where the operator's settings meet the agent's. The agent adapts its own defaults. It
// refuses new settings that would be overridden, or would break replication. It reports the settings that make a
// primary refuse writes. checkParameter has the parameters that an operator can never set.

const backlogSize = "repl-backlog-size"

// refusalCommand is the command with which the module refuses an application at maxclients.
const refusalCommand = "cairn.full"

// number returns a parameter as a number, or 0. A server spells every size in bytes.
func (r readBack) number(name string) uint64 { return info(r.parameters).number(name) }

// defaultBacklog returns the size of the backlog for a server with these parameters.
//
// Valkey counts the backlog against maxmemory, and raises the limit of a replica's output buffer to its size.
func (r readBack) defaultBacklog() uint64 {
	size := min(maxBacklogBytes, replicaBufferBytes(r.parameters["client-output-buffer-limit"]))
	if limit := r.number("maxmemory"); limit > 0 {
		size = min(size, limit/backlogDivisor)
	}
	return max(size, minBacklogBytes)
}

// conflicts returns the reasons to refuse new settings. An agent still starts with the settings that it has stored.
func (s *settings) conflicts() (found []shard.Remark) {
	refuse := func(name, format string, args ...any) {
		found = append(found, shard.Remark{Path: []string{"parameters", name}, Text: fmt.Sprintf(format, args...)})
	}
	p := s.normal
	if limit, backlog := p.number("maxmemory"), p.number(backlogSize); limit > 0 && limit <= s.emptyBytes+backlog {
		refuse("maxmemory", "%d bytes leave no room for data, because an empty server uses %d and %s is %d",
			limit, s.emptyBytes, backlogSize, backlog)
	}
	if s.Cluster && p.number("databases") != 1 {
		refuse("databases", "a cluster has only database 0: remove it")
	}
	if s.Cluster && p.number("maxmemory") == 0 && p.parameters["maxmemory-policy"] != "noeviction" {
		refuse("maxmemory-policy", "a cache would fill all memory, and leave no room for a repair: "+
			"also set maxmemory, which applies to each shard")
	}
	const forksAtOnce = "all servers of a machine would fork at once, which can stop the writes"
	if _, isSet := s.parameters["save"]; s.Cluster && isSet && p.parameters["save"] != "" {
		refuse("save", `%s: remove it, so that they save in turn, or set it to ""`, forksAtOnce)
	} else if s.Cluster && !isSet { // merge has left Valkey's own save points in force
		refuse("stop-writes-on-bgsave-error", "it needs save points, with which %s: remove it", forksAtOnce)
	}
	if s.Cluster && p.number(rewriteTrigger) != 0 {
		refuse(rewriteTrigger, "%s: remove it, so that they rewrite in turn, or set it to 0", forksAtOnce)
	}
	if s.sharesMemory() && strings.HasSuffix(p.parameters["maxmemory-clients"], "%") {
		refuse("maxmemory-clients", "a share of maxmemory would shrink as the machine fills: state a size")
	}
	if p.parameters["replica-ignore-maxmemory"] == "no" {
		refuse("replica-ignore-maxmemory", "a replica would evict keys that its primary has, "+
			"and a switchover would lose them: remove it")
	}
	if period := p.number("repl-ping-replica-period"); p.number("repl-timeout") <= period {
		refuse("repl-timeout", "idle replicas would disconnect: raise it above repl-ping-replica-period, which is %d",
			period)
	}
	switch wanted, _ := strconv.ParseUint(s.parameters["maxclients"], 10, 64); {
	case p.number("maxclients") < wanted:
		refuse("maxclients", "the limit of open files allows only %d: raise that limit in the agent's unit",
			p.number("maxclients"))
	case p.number("maxclients") < minClients:
		refuse("maxclients", "%d of them are reserved for agents and replicas: set at least %d",
			reservedClients, minClients)
	}
	for _, name := range slices.Sorted(maps.Keys(s.Users)) {
		for rule := range strings.FieldsSeq(s.Users[name].Rules) {
			if err := checkGrant(rule); err != nil {
				found = append(found, shard.Remark{Path: []string{"users", name}, Text: err.Error()})
			}
		}
	}
	return found
}

// checkGrant returns an error if a rule names a command that deniedCommands would take away again. A rule for a
// category, or for all of CLIENT or ACL, grants the rest of its commands.
func checkGrant(rule string) error {
	name, isGrant := strings.CutPrefix(strings.ToLower(rule), "+")
	command, _, _ := strings.Cut(name, "|")
	denied := strings.Fields(deniedCommands)
	switch {
	case !isGrant, name == "config|get":
		return nil
	case command == "config":
		return fmt.Errorf("the rule +%s cannot be granted, because CONFIG SET could undo the fencing: "+
			"grant +config|get, and declare the parameters", name)
	case slices.Contains(denied, "-"+name), slices.Contains(denied, "-"+command):
		return errors.New("the rule +" + name + " cannot be granted, because only the agent may run that command: " +
			"remove the rule, and use cairn-valkey cli on the machine")
	}
	return nil
}

// inSafeOrder sorts the names of the parameters that must change, so that no step in between evicts keys. A lower
// maxmemory takes effect after the new backlog and the new policy, and a higher one before them.
func inSafeOrder(names []string, got, want readBack) []string {
	i := slices.Index(names, "maxmemory")
	if i < 0 {
		return names
	}
	others := slices.Concat(names[:i], names[i+1:])
	if from, to := got.number("maxmemory"), want.number("maxmemory"); to == 0 || from > 0 && to > from {
		return slices.Insert(others, 0, "maxmemory")
	}
	return append(others, "maxmemory")
}

// refusalWatch finds the limits at which a server refuses writes or clients. Another primary would have the same
// limits, so they are no reason for a failover.
type refusalWatch struct {
	shard           shard.ID
	memory, clients limitWatch
	shortAt         time.Time // since when the primary has too few replicas; zero if it has enough
}

// limitWatch follows the refusals at one limit.
type limitWatch struct {
	hasCount  bool
	count     uint64    // of the refusals
	refusedAt time.Time // when count last grew; zero if the server has had room since
}

// observe is called with each state of the server.
func (w *refusalWatch) observe(now time.Time, i info, s *settings) (found shard.Conditions) {
	clients := i.number("connected_clients")
	if w.clients.hasRefused(now, i.refusedClients(), clients, i.clientLimit()) || i.isFull() {
		c := shard.Condition{
			Kind: "max-clients",
			Text: fmt.Sprintf("the server refuses new clients, because maxclients is %s, "+
				"of which %d are reserved for agents and replicas", i["maxclients"], reservedClients),
			Remedy: "raise maxclients, or close connections: " + cliCommand(w.shard, "client kill user NAME"),
			Risk:   true,
		}
		if !i.isPrimary() {
			c.Effect = shard.Degraded
		}
		found = append(found, c)
	}

	limit := i.number("maxmemory")
	hasRefused := w.memory.hasRefused(now, i.refusedForMemory(), i.countedMemory(), limit)
	isOver := limit > 0 && i.countedMemory() > limit && i["maxmemory_policy"] == "noeviction"
	if i.isPrimary() && (isOver || hasRefused) {
		c := shard.Condition{
			Kind: "out-of-memory",
			Text: fmt.Sprintf("the primary refuses writes, because it has reached its maxmemory of %s, "+
				"and the policy %s evicts no key", i["maxmemory_human"], i["maxmemory_policy"]),
			Remedy: "raise maxmemory, delete keys, or change maxmemory-policy",
			Risk:   true,
		}
		if s.sharesMemory() {
			c.Text = "the primary refuses writes, because the servers of its machine have used up their memory"
			c.Remedy = addMemory
		}
		found = append(found, c)
	}

	wantReplicas := s.normal.number("min-replicas-to-write")
	_, isDemanded := i["min_slaves_good_slaves"]
	if good := i.number("min_slaves_good_slaves"); !i.isPrimary() || !isDemanded || good >= wantReplicas {
		w.shortAt = time.Time{}
	} else if w.shortAt.IsZero() {
		w.shortAt = now
	} else if now.Sub(w.shortAt) > replicasReturnWithin {
		found = append(found, shard.Condition{
			Kind: "min-replicas",
			Text: fmt.Sprintf("the primary refuses writes, because min-replicas-to-write is %d, and it has %d",
				wantReplicas, good),
			Remedy: "repair the replicas, or lower that parameter",
			Risk:   true,
		})
	}
	return found
}

// hasRefused records the number of refusals, and reports whether a recent one still matters. A limit of 0 is none.
func (w *limitWatch) hasRefused(now time.Time, count, used, limit uint64) bool {
	if w.hasCount && count > w.count {
		w.refusedAt = now
	}
	w.hasCount = true
	w.count = count
	if limit == 0 || used < limit-limit/roomDivisor {
		w.refusedAt = time.Time{}
	}
	return now.Sub(w.refusedAt) < refusalMemory
}

// clientLimit returns the number of clients at which the module refuses applications.
func (i info) clientLimit() uint64 {
	return i.number("maxclients") - min(i.number("maxclients"), reservedClients)
}

// isFull reports whether the server would refuse an application.
func (i info) isFull() bool {
	return i.clientLimit() > 0 && i.number("connected_clients") >= i.clientLimit()
}

// refusedClients returns the number of connections that Valkey or the module has refused because of maxclients.
func (i info) refusedClients() uint64 {
	return i.number("rejected_connections") + parsePairs(i["cmdstat_"+refusalCommand]).number("calls")
}
