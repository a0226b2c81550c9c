package valkey

import (
	"errors"
	"strings"
)

// Seeds
//
// A cluster client needs addresses at which it can ask for its first map. No server will do, because its port closes
// when its copy moves. So the port that answers Sentinel's commands in other groups answers CLUSTER instead. It exists
// on every machine, and like Sentinel's commands it reveals only addresses.

// seedInfo is the reply of INFO, in which some clients look for the cluster mode.
const seedInfo = "# Server\r\nserver_name:cairn-valkey\r\nredis_version:" + protocolVersion + "\r\n" +
	"server_mode:cluster\r\nredis_mode:cluster\r\n\r\n# Persistence\r\nloading:0\r\n\r\n" +
	"# Cluster\r\ncluster_enabled:1\r\n"

// answerCluster returns the reply to the command CLUSTER.
func (m *slotMap) answerCluster(args []string) any {
	subcommand := strings.ToLower(strings.Join(args, " "))
	t, isRecent := m.current()
	replies := map[string]func() any{
		"slots":  func() any { return t.slotsReply() },
		"shards": func() any { return t.shardsReply() },
		"nodes":  func() any { return t.nodesReply() },
		"info":   func() any { return t.infoReply() },
	}
	switch reply := replies[subcommand]; {
	case reply == nil:
		return errors.New("ERR this port answers only CLUSTER SLOTS, SHARDS, NODES and INFO")
	case !isRecent && subcommand == "info":
		return "cluster_state:fail\r\n"
	case !isRecent:
		return errNoMap
	default:
		return reply()
	}
}
