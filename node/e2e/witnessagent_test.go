package e2e

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
)

func TestWitnessedAgentsSurviveEachFault(t *testing.T) {
	c := startWitnessedAgents(t, 2, "")
	for i, role := range []string{"leader", "standby"} {
		node, database := c.copies[i], c.agents[i]
		c.survives("the database of the "+role+" crashes", afterSilence, 1, database.kill)
		c.survives("the database of the "+role+" stops", unnoticed, 1, func() { database.term() })
		c.survives("the database of the "+role+" loses its data", afterSilence, 2, func() { c.loseData(database) })
		c.survives("the node of the "+role+" crashes", afterCrash, 1, node.kill)
		c.survives("the node of the "+role+" stops", unnoticed, 1, func() { node.term() })
		c.survives("the "+role+" loses power", afterSilence, 1, c.machines[node].LosePower)
	}
}

// While both databases are down, their nodes pass the leadership around, ever more slowly.
func TestWitnessedShardServesWhenFirstDatabaseReturns(t *testing.T) {
	c := startWitnessedAgents(t, 2, "")
	for round := range 4 {
		c.agents[0].kill()
		c.agents[1].kill()
		<-time.After(time.Minute)
		started := time.Now()
		c.agents[round%2].start()
		c.wantWrites("one database is back", true)
		wantWithin(t, "one database is back", time.Since(started), 3*time.Second)
		c.heal()
	}
	c.wantNoLoss()
}

func TestWitnessedShardRecoversWithoutItsLostAgent(t *testing.T) {
	c := startWitnessedAgents(t, 2, "")
	c.agents[1].kill()
	c.wantWrites("the leader alone", true)
	c.agents[0].kill()
	c.agents[1].start()
	c.wantWrites("a stale copy", false)
	c.awaitOutput("exit 0", "shard recover orders/0 --accept-data-loss")
	c.wantWrites("after the recovery", true)
}

// serveOldAgent runs the sample database as an agent without any capability, until the test ends.
func serveOldAgent(t *testing.T, socket, endpoint string) {
	serveAgent(t, socket, endpoint, func(s shard.Storage) shard.Storage { return struct{ shard.Storage }{s} })
}

// serveAgent runs a variation of the sample database as an agent, until the test ends or stop is called.
func serveAgent(t *testing.T, socket, endpoint string, wrap func(shard.Storage) shard.Storage) (stop func()) {
	db, err := shardkv.Open(dataDir(t))
	mustDo(t, err)
	l, err := net.Listen("tcp", endpoint)
	mustDo(t, err)
	go func() { _ = db.Serve(l) }()
	stopped := make(chan error)
	ctx, stop := context.WithCancel(t.Context())
	go func() { stopped <- agent.Serve(ctx, socket, wrap(db)) }()
	t.Cleanup(func() { mustDo(t, errors.Join(<-stopped, db.Close())) })
	return stop
}

func TestOldAgentGetsNoCopyBesideWitness(t *testing.T) {
	const reason = `lacks the feature "in-sync": upgrade`
	c := startTopology(t, "db1 zone=a", "db2 zone=b", "w1 zone=c")
	addrs, socket := freeAddrs(t, 2), filepath.Join(shortDir(t), "old")
	serveOldAgent(t, socket, addrs[1])
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("exit 0", "shard-group create orders --shards 1 witnesses=1 --wait")
	newProc(t, "old", addrs[0], "--name", "old", "--locality", "zone=d", "--join", strings.Join(c.endpoints(), ","),
		"--agent", "group=orders,socket="+socket+",endpoint="+addrs[1]).start()
	c.awaitOutput(`(?s)(active.*){4}`, "node ls")
	c.wantOutput("exit 0", "shard move orders/0 --to db1,old,w1")
	c.awaitOutput(reason, "shard why orders/0")
	c.awaitLayout("orders", "db1 db2 w1:witness")
	c.awaitOutput("exit 0", "shard-group drop orders --yes-delete-all-of orders")

	c.awaitOutput("exit 0", "shard-group create orders --shards 1 witnesses=1 constraints=-zone=b")
	c.awaitOutput("(?s)no leader.*"+reason, "shard show orders/0")
	c.awaitOutput("exit 0", "shard-group drop orders --yes-delete-all-of orders")
	c.awaitOutput("exit 0", "shard-group create orders --shards 1 --wait")
	c.awaitLayout("orders", "db1 db2 old")
}
