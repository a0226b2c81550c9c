package valkey

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// This file turns the routes of a group into the replies of CLUSTER. It does no I/O.

// topology is the map of a group as cluster clients see it.
type topology struct {
	groupID uint64
	usesTLS bool
	shards  []shardTopology // by ID
}

type shardTopology struct {
	epoch   shard.Epoch
	servers []clusterServer // start with the primary; empty if no primary is known
}

type clusterServer struct {
	address string // HOST:PORT
	// isHealthy is false for a server that is down, or lacks its data. Clients are still sent to such a primary until
	// it has a successor, because the alternative is an incomplete map, which most clients refuse.
	isHealthy bool
}

// newTopology combines the routes with the shards whose primary this machine has seen serve. The index can be seconds
// behind an election, so the higher epoch wins.
func newTopology(routes shard.Routes, local map[shard.ID]shard.Copy, usesTLS bool) topology {
	t := topology{groupID: routes.GroupID, usesTLS: usesTLS, shards: make([]shardTopology, routes.Shards)}
	byID := map[shard.ID]shard.Route{}
	for _, r := range routes.Routes {
		byID[r.ID] = r
	}
	for id := range shard.ID(routes.Shards) {
		r := byID[id]
		r.ID = id
		if c, ok := local[id]; ok && c.GroupID == routes.GroupID && (c.Epoch > r.Epoch || r.Leader == 0) {
			r = withLeader(r, c.Leader, c.Epoch)
		}
		t.shards[id] = shardTopology{epoch: r.Epoch, servers: serversOf(r)}
	}
	return t
}

// withLeader returns a route with a leader that is known to serve.
func withLeader(r shard.Route, leader shard.Member, e shard.Epoch) shard.Route {
	others := slices.DeleteFunc(slices.Clone(r.Copies), func(c shard.RouteCopy) bool { return c.Node == leader.Node })
	return shard.Route{
		ID:     r.ID,
		Epoch:  e,
		Leader: leader.Replica,
		Copies: append(others, shard.RouteCopy{Member: leader, Healthy: true}),
	}
}

// serversOf returns shardTopology.servers. It omits the copies whose endpoint is unknown.
func serversOf(r shard.Route) []clusterServer {
	var primary, replicas []clusterServer
	for _, c := range r.Copies {
		address, err := addressOf(c.Member, r.ID)
		if err != nil {
			continue
		}
		if server := (clusterServer{address: address, isHealthy: c.Healthy}); c.Replica == r.Leader {
			primary = append(primary, server)
		} else {
			replicas = append(replicas, server)
		}
	}
	if len(primary) == 0 {
		return nil
	}
	slices.SortFunc(replicas, func(a, b clusterServer) int { return cmp.Compare(a.address, b.address) })
	return append(primary, replicas...)
}

// serverID returns the id by which clients know a server.
func serverID(groupID uint64, address string) string {
	sum := sha256.Sum256(fmt.Append(nil, groupID, " ", address))
	return fmt.Sprintf("%x", sum[:20])
}

// shardID returns the reply of CLUSTER MYSHARDID.
func shardID(id int) string { return fmt.Sprintf("%040x", id+1) }

// targets returns the servers to which clients may be sent: the primary, and the healthy replicas.
func (s shardTopology) targets() (all []clusterServer) {
	for i, server := range s.servers {
		if i == 0 || server.isHealthy {
			all = append(all, server)
		}
	}
	return all
}

func (s clusterServer) hostAndPort() (string, int) {
	host, digits, _ := net.SplitHostPort(s.address) // addressOf has built the address
	port, _ := strconv.Atoi(digits)
	return host, port
}

// wireAddress returns the address as MOVED and CLUSTER NODES spell it, where an IPv6 address has no brackets.
func (s clusterServer) wireAddress() string {
	host, port := s.hostAndPort()
	return fmt.Sprint(host, ":", port)
}

func (t topology) slotsOf(id int) slotRange { return slotsOf(shard.ID(id), len(t.shards)) }

// slotsReply returns the reply of CLUSTER SLOTS.
func (t topology) slotsReply() []any {
	reply := []any{}
	for id, s := range t.shards {
		if len(s.servers) == 0 {
			continue
		}
		entry := []any{t.slotsOf(id).first, t.slotsOf(id).last}
		for _, server := range s.targets() {
			host, port := server.hostAndPort()
			entry = append(entry, []any{host, port, serverID(t.groupID, server.address), mapping{}})
		}
		reply = append(reply, entry)
	}
	return reply
}

// shardsReply returns the reply of CLUSTER SHARDS. It lists only the targets, all as online, because some clients use
// every replica, and others drop a shard whose primary has failed. Some also skip a replica with the offset 0.
func (t topology) shardsReply() []any {
	portKey := "port"
	if t.usesTLS {
		portKey = "tls-port"
	}
	reply := []any{}
	for id, s := range t.shards {
		if len(s.servers) == 0 {
			continue
		}
		var nodes []any
		for i, server := range s.targets() {
			host, port := server.hostAndPort()
			role := "replica"
			if i == 0 {
				role = "master"
			}
			nodes = append(nodes, mapping{
				"id", serverID(t.groupID, server.address),
				portKey, port,
				"ip", host,
				"endpoint", host,
				"role", role,
				"replication-offset", 1,
				"health", "online",
			})
		}
		slots := []any{t.slotsOf(id).first, t.slotsOf(id).last}
		reply = append(reply, mapping{"slots", slots, "nodes", nodes, "id", shardID(id)})
	}
	return reply
}

// nodesReply returns the reply of CLUSTER NODES. A server adds the flag myself to its own line.
func (t topology) nodesReply() string {
	var text strings.Builder
	for id, s := range t.shards {
		for i, server := range s.servers {
			flags, primary, link, slots := "master", "-", "connected", " "+t.slotsOf(id).String()
			if i > 0 {
				flags, primary, slots = "slave", serverID(t.groupID, s.servers[0].address), ""
			}
			if i > 0 && !server.isHealthy {
				flags, link = "slave,fail", "disconnected"
			}
			fmt.Fprintf(&text, "%s %s@0 %s %s 0 0 %d %s%s\n",
				serverID(t.groupID, server.address), server.wireAddress(), flags, primary, s.epoch, link, slots)
		}
	}
	return text.String()
}

// infoReply returns the reply of CLUSTER INFO. A server replaces cluster_my_epoch.
func (t topology) infoReply() string {
	var assigned, servers, primaries int
	var epochs shard.Epoch
	for id, s := range t.shards {
		if len(s.servers) > 0 {
			assigned += t.slotsOf(id).last - t.slotsOf(id).first + 1
			primaries++
		}
		servers += len(s.servers)
		epochs += s.epoch
	}
	state := "ok"
	if assigned < slotCount {
		state = "fail"
	}
	return strings.Join([]string{
		"cluster_state:" + state,
		fmt.Sprint("cluster_slots_assigned:", assigned),
		fmt.Sprint("cluster_slots_ok:", assigned),
		"cluster_slots_pfail:0",
		"cluster_slots_fail:0",
		fmt.Sprint("cluster_known_nodes:", servers),
		fmt.Sprint("cluster_size:", primaries),
		fmt.Sprint("cluster_current_epoch:", epochs),
		"cluster_my_epoch:0",
	}, "\r\n") + "\r\n"
}

// encode returns the file that module/map.c reads, without its header (see mapHeader). It is a sequence of five values
// in RESP3: the routes, and the replies of CLUSTER SLOTS, SHARDS, NODES and INFO. The route of each shard is a list of
// its epoch and the addresses of its targets.
func (t topology) encode() (file []byte) {
	routes := []any{}
	for _, s := range t.shards {
		route := []any{int(s.epoch)}
		for _, server := range s.targets() {
			route = append(route, server.wireAddress())
		}
		routes = append(routes, route)
	}
	for _, value := range []any{routes, t.slotsReply(), t.shardsReply(), t.nodesReply(), t.infoReply()} {
		file = appendReply(file, 3, value)
	}
	return file
}
