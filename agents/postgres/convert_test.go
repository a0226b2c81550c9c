//go:build servers

package postgres_test

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"
)

// The third machine stops being a standby, votes in a failover as the witness, and then gets a standby again.
func TestConvertToWitnessAndBack(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.Flags = []string{"--locality", "zone=" + m.Name} })
	c.Cairn("policy", "set", "balance=off")
	first := c.healthy()
	second, third := c.others(first)[0], c.others(first)[1]
	acknowledged := c.whileInserting(func() {
		c.Cairn("policy", "set", "--keyspace", "pg", "replicas=2", "witnesses=1",
			"constraints=-zone="+third.Name, "witness_constraints=+zone="+third.Name)
		c.Await("two copies and a witness", func() error {
			out, err := c.Try("shard", "show", "pg/0")
			if !regexp.MustCompile(`(?m)^`+third.Name+` +witness  `).MatchString(out) ||
				third.Read("pg/0/data/PG_VERSION") != "" {
				return errors.Join(err, errors.New(out))
			}
			return nil
		})
		t.Log(c.Cairn("shard", "show", "pg/0"))
		first.Kill()
		c.successor(first).exec("insert into t values ('alone')")
		first.start()
		c.Cairn("policy", "set", "--keyspace", "pg", "replicas=3", "witnesses=0",
			"constraints=default", "witness_constraints=default")
		c.AwaitOutput("events --all --shard pg/0", "converted back")
		c.healthy()
	})
	second.awaitValue("select left(current_setting('synchronous_standby_names'), 5)", "ANY 1")
	second.Kill()
	c.successor(second).awaitValue("select count(*) from t where v in ("+strings.Join(acknowledged, ",")+")",
		fmt.Sprint(len(acknowledged)))
	t.Logf("%d acknowledged commits", len(acknowledged))
}

// whileInserting inserts distinct values into t at the current primary while f runs. It returns the acknowledged values
// as SQL literals.
func (c *cluster) whileInserting(f func()) (acknowledged []string) {
	ctx, stop := context.WithCancel(c.Context())
	var writer sync.WaitGroup
	defer writer.Wait()
	defer stop()
	writer.Go(func() {
		for i, at := 0, 0; ctx.Err() == nil; i++ {
			value := fmt.Sprintf("'%d'", i)
			if _, err := c.machines[at].query("insert into t values (" + value + ")"); err == nil {
				acknowledged = append(acknowledged, value)
			} else {
				at = (at + 1) % len(c.machines)
			}
			<-time.After(20 * time.Millisecond) // leave the CPU to the servers
		}
	})
	f()
	stop()
	writer.Wait()
	return acknowledged
}
