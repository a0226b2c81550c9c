package e2e

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/desc"
)

// awaitLayout waits until the replicas of each range of a keyspace match a pattern. It lists them by the names of their
// nodes, as in "db1 db2:out db3:observer w1:witness".
func (c *cluster) awaitLayout(keyspace, pattern string) {
	c.t.Helper()
	admin := clusterpb.NewClusterClient(dialRaw(c.t, c.alive()[0].addr))
	c.eventually(3*time.Minute, func() error {
		st, err := admin.Status(c.t.Context(), &clusterpb.StatusRequest{Ranges: true})
		if err != nil {
			return err
		}
		names := map[uint64]string{}
		for _, n := range st.Nodes {
			names[n.Node.NodeId] = n.Node.Name
		}
		ranges := slices.DeleteFunc(st.Ranges, func(e *clusterpb.RangeEntry) bool { return e.Keyspace != keyspace })
		if len(ranges) == 0 {
			return fmt.Errorf("%s has no range", keyspace)
		}
		for _, e := range ranges {
			var words []string
			for _, r := range e.Descriptor_.Replicas {
				word := names[r.NodeId]
				switch inNew, inOld := desc.Votes(r.Role); {
				case r.Kind == desc.Observer:
					word += ":observer"
				case !inNew || !inOld:
					word += ":moving"
				case r.Kind == desc.Witness:
					word += ":witness"
				case desc.OutOfSync(e.Descriptor_, r):
					word += ":out"
				}
				words = append(words, word)
			}
			slices.Sort(words)
			if got := strings.Join(words, " "); !regexp.MustCompile("^" + pattern + "$").MatchString(got) {
				return fmt.Errorf("%s: got replicas %q, want %q", keyspace, got, pattern)
			}
		}
		return nil
	})
}

func TestPlacementKeepsKindsOfVoters(t *testing.T) {
	c := startTopology(t, "db1 zone=a", "db2 zone=b", "db3 zone=b", "w1 zone=c", "w2 zone=c", "w3 zone=c")
	c.wantOutput(`exit 0`, "policy set balance=off replace_after=10s failed_share=100% failed_tier=none")
	c.wantOutput(`exit 0`, "shard-group create orders --shards 1 replicas=2 witnesses=1 --wait")
	c.awaitLayout("orders", `db1 db[23] w\d:witness`)
	load := c.databaseTraffic("orders", 1)

	c.wantOutput(`including the witness`, "shard move orders/0 --to db1,db3")
	c.wantOutput(`no storage agent`, "shard move orders/0 --to db1,w1,w2")
	c.wantOutput(`exit 0`, "shard move orders/0 --to db1,db2,w1 --leader db2 --wait")
	c.wantOutput(`cannot lead`, "shard move orders/0 --to db1,db2,w1 --leader w1")
	c.wantOutput(`exit 0`, "shard move orders/0 --to db1,db3,w2 --leader db1 --wait")
	c.awaitLayout("orders", `db1 db3 w2:witness`)
	c.wantOutput(`generation \d+, on \S*w2\(witness\)`, "shard why orders/0")
	c.wantOutput(`exit 0`, "node decommission w2 --wait")
	c.awaitLayout("orders", `db1 db3 w[13]:witness`)
	c.wantOutput(`exit 0`, "shard move orders/0 --to db1,db3,w1 --wait")

	c.procs[3].kill()
	c.awaitLayout("orders", `db1 db3 w3:witness`)
	c.procs[2].kill()
	c.awaitOutput(`db1 has the only copy in sync`, "shard why orders/0")
	c.awaitLayout("orders", `db1 db2 w3:witness`)
	load.end()
}

// db3 is the only node that meets both constraints. When it goes, a second copy has to move too.
func TestPlacementReplacesTwoVoters(t *testing.T) {
	groups := map[string]struct{ flags, before, after string }{
		"majority": {"replicas=3", `db1 db2 db3`, `db[12] db4 db5`},
		"in-sync":  {"replicas=2 witnesses=1", `db1 db3 w1:witness`, `db4 db5 w1:witness`},
	}
	for name, group := range groups {
		for _, event := range []string{"failure", "decommission"} {
			t.Run(name+"/"+event, func(t *testing.T) {
				c := startTopology(t, "db1 zone=a,rack=old", "db2 zone=b,rack=old", "db3 zone=c,rack=new",
					"db4 zone=c,rack=old", "db5 zone=d,rack=new", "w1 zone=e,rack=old")
				c.wantOutput(`exit 0`, "policy set balance=off replace_after=10s")
				c.wantOutput(`exit 0`, "shard-group create orders --shards 1 --wait "+
					"constraints=+zone=c:1,+rack=new:1 "+group.flags)
				nodes := strings.NewReplacer(" ", ",", ":witness", "").Replace(group.before)
				c.awaitOutput(`exit 0`, "shard move orders/0 --leader db1 --wait --to "+nodes)
				c.awaitLayout("orders", group.before)
				load := c.databaseTraffic("orders", 1)
				if event == "failure" {
					c.procs[2].kill()
				} else {
					c.wantOutput(`exit 0`, "node decommission db3 --wait")
				}
				c.awaitLayout("orders", group.after)
				load.end()
			})
		}
	}
}

func TestPlacementOfObservers(t *testing.T) {
	for name, group := range map[string]struct{ flags, voters string }{
		"majority": {"replicas=3", `db1 db2 db3`},
		"async":    {"replicas=3 --replication async", `db1 db2 db3`},
		"in-sync":  {"replicas=2 witnesses=1 witness_constraints=+zone=c", `db1 db2 db3:witness`},
	} {
		t.Run(name, func(t *testing.T) {
			c := startTopology(t, "db1 region=eu,zone=a", "db2 region=eu,zone=b", "db3 region=eu,zone=c",
				"db4 region=us,zone=d", "db5 region=us,zone=e")
			c.wantOutput(`exit 0`, "policy set replace_after=20s")
			c.wantOutput(`exit 0`, "shard-group create orders --shards 2 --wait observers=1 "+
				"observer_constraints=+region=us "+group.flags)
			c.awaitLayout("orders", group.voters+` db[45]:observer`)
			for _, keyspace := range []string{"root", "meta", "sys", "default"} {
				c.awaitLayout(keyspace, `db1 db2 db3 db[45]:observer`)
			}
			load := c.databaseTraffic("orders", 1)

			c.procs[4].kill()
			c.awaitLayout("orders", group.voters+` db4:observer`)
			c.awaitLayout("sys", `db1 db2 db3 db4:observer`)
			c.wantOutput(`has an observer`, "shard move orders/0 --to db1,db3,db4")
			c.wantOutput(`has observers=1`, "node decommission db4")
			c.procs[4].start()
			c.awaitOutput(`exit 0`, "node decommission db4 --wait")
			c.awaitLayout("orders", group.voters+` db5:observer`)

			c.wantOutput(`exit 0`, "policy set --keyspace orders observers=0 constraints=+region=eu")
			c.awaitLayout("orders", group.voters)
			c.awaitLayout("sys", `db\d db\d db\d`)
			load.end()
		})
	}
}
