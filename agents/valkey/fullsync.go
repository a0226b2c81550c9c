package valkey

import (
	"context"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

// This file lets the kit pace a full synchronization. The primary forks a child that writes all data to the replicas,
// and keeps the later writes in their output buffers until the child has finished.

// senderTitle is in the title of that child: valkey-rdb-to-replicas, or redis-rdb-to-slaves.
const senderTitle = "-rdb-to-"

// LimitCopying implements shard.Throttler. The limit applies to the data that the primaries on this node send.
func (a *Agent) LimitCopying(_ context.Context, rates shard.CopyRates) error {
	return a.throttle.SetLimit(rates.Send)
}

// sending returns the full synchronizations of a primary with the given settings.
func (i info) sending(s *settings) supervisor.Sending {
	sending := supervisor.Sending{BufferBytes: replicaBufferBytes(s.normal.parameters["client-output-buffer-limit"])}
	for _, replica := range i.replicas() {
		if replica["state"] == "wait_bgsave" {
			sending.Receivers = append(sending.Receivers, net.JoinHostPort(replica["ip"], replica["port"]))
		}
	}
	return sending
}

// obstacleToPacing names the parameter that keeps the kit from finding the child, or returns "".
func (s *settings) obstacleToPacing() string {
	switch template, ok := s.normal.parameters["proc-title-template"]; {
	case s.normal.parameters["repl-diskless-sync"] == "no":
		return "repl-diskless-sync is no"
	case s.normal.parameters["set-proc-title"] == "no":
		return "set-proc-title is no"
	case ok && !strings.Contains(template, "{title}"):
		return "proc-title-template lacks {title}"
	}
	return ""
}

// hasInFullSync reports whether the replica at an address waits for the data of this primary, or receives it.
func (i info) hasInFullSync(address string) bool {
	return slices.ContainsFunc(i.replicas(), func(replica info) bool {
		return replica["state"] != "online" && net.JoinHostPort(replica["ip"], replica["port"]) == address
	})
}

// replicaBufferBytes returns the lower of the hard and the soft limit for replicas. limits is the parameter
// client-output-buffer-limit, as a server spells it.
func replicaBufferBytes(limits string) uint64 {
	var set []uint64
	for class := range slices.Chunk(strings.Fields(limits), 4) { // the class, both limits, and the seconds
		if len(class) < 4 || class[0] != "slave" && class[0] != "replica" {
			continue
		}
		for _, text := range class[1:3] {
			if bytes, _ := strconv.ParseUint(text, 10, 64); bytes > 0 {
				set = append(set, bytes)
			}
		}
	}
	if len(set) == 0 {
		return unlimitedBufferBytes
	}
	return slices.Min(set)
}
