package e2e

import (
	"fmt"
	"math"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// startObserved returns a shard with a witness, and with observers on the returned nodes db3 and db4.
func startObserved(t *testing.T) (_ *witnessed, observers []*proc) {
	c := startWitnessed(t, 2, "")
	observers = []*proc{c.addNode("db3", "d"), c.addNode("db4", "d")}
	c.awaitOutput("exit 0", "policy set --keyspace orders observers=2 observer_constraints=+zone=d")
	c.wantWrites("with observers", true)
	c.awaitOutput(`(?s)(observer +- +caught up.*){2}`, "shard show orders/0")
	return c, observers
}

func TestShardMapOrdersObserversByLag(t *testing.T) {
	c, observers := startObserved(t)
	routes, err := c.cairnClient(client.Config{}).ShardMap(t.Context(), "orders", "")
	mustDo(t, err)
	defer routes.Close()
	names := map[string]string{}
	for p, m := range c.machines {
		names[fmt.Sprintf("%s:%d", m.IP, databasePort)] = p.name
	}
	var copies []string
	for _, m := range routes.Route(0).Copies {
		copies = append(copies, fmt.Sprintf("%s:%t", names[m.Endpoint], m.Voter))
	}
	slices.Sort(copies)
	if got, want := strings.Join(copies, " "), "db1:true db2:true db3:false db4:false"; got != want {
		t.Errorf("got the copies and votes %q, want %q", got, want)
	}
	wantLags := func(pattern string) {
		t.Helper()
		list, err := routes.Observers(t.Context(), 0)
		mustDo(t, err)
		var lags []string
		for _, o := range list {
			lags = append(lags, fmt.Sprint(names[o.Endpoint], ":", o.Lag))
		}
		if got := strings.Join(lags, " "); !regexp.MustCompile("^" + pattern + "$").MatchString(got) {
			t.Errorf("got the lags %q, want %q", got, pattern)
		}
	}
	wantLags("db.:0 db.:0")
	c.machines[c.copies[0]].LinkTo(c.machines[observers[0]]).Port = virtual.PortRule{Number: databasePort, Cut: true}
	c.wantWrites("an observer is cut off", true)
	<-time.After(time.Second) // no write waits until the other observer has it
	wantLags(`db4:0 db3:[1-9]\d?`)
	c.machines[observers[1]].LosePower()
	wantLags(fmt.Sprint(`db3:[1-9]\d? db4:`, uint64(math.MaxUint64)))
}

func TestDropReachesWitnessAndObservers(t *testing.T) {
	c, observers := startObserved(t)
	observers[0].kill()
	c.witness.kill()
	c.awaitOutput("exit 0", "shard-group drop orders --yes-delete-all-of orders --force")
	observers[0].start()
	c.witness.start()
	c.eventually(15*time.Minute, func() error {
		<-time.After(5 * time.Second)
		return c.output(`(?s)(copy-deleted.*){4}`, "events --kind copy-deleted")
	})
	c.awaitLayout("sys", `(\w+ ?)+`) // its observer has gone too
	c.awaitOutput("exit 0", "shard-group create orders --shards 1 witnesses=1 constraints=-zone=a --wait")
	if _, found, err := c.kv.Get(t.Context(), c.acked[0]); found || err != nil {
		t.Errorf("got a key of the dropped group: %t, %v", found, err)
	}
	c.awaitOutput("exit 0", "debug check")
}

func TestDeadObserverDelaysNoRollingRestart(t *testing.T) {
	c, observers := startObserved(t)
	observers[0].kill()
	c.survives("hand-over to a node that has just started", unnoticed, 2, func() {
		c.copies[1].term()
		c.copies[1].start()
		c.awaitOutput("exit 0", "shard transfer orders/0 --to db2")
	})
}
