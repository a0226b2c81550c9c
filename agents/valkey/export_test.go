package valkey

import (
	"strings"

	"github.com/cairndb/cairn/shard"
)

// This file lets the tests of the module stand in for the agent.

// SlotOf returns the slot of a key.
func SlotOf(key string) int { return slotOf(key) }

// KeyOf returns a key with a name that belongs to a shard.
func KeyOf(name string, id shard.ID, shards int) string { return slotsOf(id, shards).tagged(name) }

// ServerID returns the id of a server in the maps of WriteMap.
func ServerID(address string) string { return serverID(0, address) }

// ClusterRules returns the ACL rules that the agent gives a user with the given rules in a cluster.
func ClusterRules(rules string) []string {
	doc := Document{Cluster: true, Users: map[string]User{"user": {NoPassword: true, Rules: rules}}}
	return merge(nil, "", doc).users["user"]
}

// WriteMap writes a map in which all shards have one epoch. Each shard is a list of addresses, separated by spaces,
// that starts with the primary. A recent map stays so for mapLife.
func WriteMap(path string, e shard.Epoch, isRecent bool, shards ...string) error {
	var t topology
	for _, addresses := range shards {
		s := shardTopology{epoch: e}
		for address := range strings.FieldsSeq(addresses) {
			s.servers = append(s.servers, clusterServer{address: address, isHealthy: true})
		}
		t.shards = append(t.shards, s)
	}
	file := mapFile{path: path}
	defer file.close()
	return file.update(t, isRecent)
}
