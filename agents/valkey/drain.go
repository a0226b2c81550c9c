package valkey

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Draining workers before a switchover
//
// A worker of RQ survives a closed connection while it waits for a job, and connects again after a second. It exits if
// that happens while it starts or finishes a job. So the agent disconnects each worker while it waits, shortly before
// the demotion would do so at a random moment. The primary serves all other clients meanwhile.
//
// In a cluster, the agent instead announces the switchover to the module. That keeps the connections which it can
// redirect, and closes only those that wait for a reply which a replica cannot give.

// drainedCommands are the blocking reads of RQ. The workers of other frameworks survive the demotion in any state.
var drainedCommands = []string{"blmove", "blpop"}

// Drain implements supervisor.Drainer.
func (d *driver) Drain(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	if _, isCluster := d.slots(); isCluster { // RQ has no cluster client
		_, err := d.local.do(ctx, "CAIRN.YIELD")
		return err
	}
	i, err := d.local.info(ctx, "commandstats", "clients")
	wasUsed := func(command string) bool { return i["cmdstat_"+command] != "" } // a call counts only when it ends
	if i.number("blocked_clients") == 0 && !slices.ContainsFunc(drainedCommands, wasUsed) {
		return err
	}
	began := time.Now()
	return tasks.Poll(ctx, func() (bool, error) {
		return time.Since(began) > drainTime, d.disconnectWaitingWorkers(ctx)
	})
}

// disconnectWaitingWorkers spares connections that are younger than a second, or a client that connects again at once
// would be disconnected many times.
func (d *driver) disconnectWaitingWorkers(ctx context.Context) error {
	list, err := redis.String(d.local.do(ctx, "CLIENT", "LIST", "FLAGS", "b"))
	var ids []string
	for line := range strings.Lines(list) {
		if client := parsePairs(strings.ReplaceAll(line, " ", ",")); slices.Contains(drainedCommands, client["cmd"]) {
			ids = append(ids, client["id"])
		}
	}
	if len(ids) == 0 {
		return err
	}
	// The flag is tested again, because a worker may have received a job since.
	_, err = d.local.do(ctx, "CLIENT", redis.Args{"KILL", "FLAGS", "b", "MAXAGE", 1, "ID"}.AddFlat(ids)...)
	return err
}
