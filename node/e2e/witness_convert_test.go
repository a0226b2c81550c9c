package e2e

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/meta/desc"
)

// startMajority returns a cluster in three sites in which every node has a copy of orders/0, and db1 leads.
func startMajority(t *testing.T, copies int) *witnessed {
	needMachines(t)
	c := &witnessed{sites: &sites{cluster: &cluster{t: t}, machines: machines{}}}
	for i := range copies {
		c.copies = append(c.copies, c.addNode(fmt.Sprint("db", i+1), []string{"a", "b", "c"}[i%3]))
	}
	c.createGroup("")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	return c
}

// setWitnesses sets a policy with as many voters as the shard had at first.
func (c *witnessed) setWitnesses(n int) {
	c.t.Helper()
	c.awaitOutput("exit 0", fmt.Sprintf("policy set --keyspace orders replicas=%d witnesses=%d", len(c.copies)-n, n))
}

// isConverted reports whether the shard has reached the policy of setWitnesses.
func (c *witnessed) isConverted(d *metapb.RangeDescriptor, witnesses int) bool {
	text, voters := desc.Format(d), len(c.copies)
	if len(d.Replicas) != voters || strings.Contains(text, "learner") {
		return false
	}
	if witnesses == 0 {
		return desc.ModeOf(d) == desc.ModeMajority && !desc.ConvertingAcks(d)
	}
	return strings.Count(text, "(witness)") == witnesses && strings.Count(text, "(in-sync)") == voters-witnesses
}

func (c *witnessed) awaitDescriptor(what string, ok func(*metapb.RangeDescriptor) bool) *metapb.RangeDescriptor {
	c.t.Helper()
	for start := time.Now(); ; <-time.After(time.Since(start) / 50) {
		d := c.descriptor()
		if ok(d) {
			return d
		}
		if time.Since(start) > 3*time.Minute {
			c.t.Fatalf("got %s, want %s\n%s%s", desc.Format(d), what,
				c.cairn("shard", "show", "orders/0"), c.cairn("shard", "why", "orders/0"))
		}
	}
}

func (c *witnessed) awaitConverted(witnesses int) {
	c.t.Helper()
	c.awaitDescriptor(fmt.Sprint(witnesses, " witnesses"), func(d *metapb.RangeDescriptor) bool {
		return c.isConverted(d, witnesses)
	})
}

func (c *witnessed) convert(witnesses int) {
	c.t.Helper()
	name := fmt.Sprint("conversion to witnesses=", witnesses)
	wantWithin(c.t, name, c.longestPause(func() {
		c.setWitnesses(witnesses)
		c.awaitConverted(witnesses)
	}), unnoticed)
	c.wantNoLoss()
}

// awaitEqualCopies waits until both followers of an idle shard have all its records.
func (c *witnessed) awaitEqualCopies() {
	c.t.Helper()
	c.awaitOutput(`(?s)(voter[^\n]* caught up +\d+:\d+.*){2}`, "shard show orders/0")
}

func (c *witnessed) cutReplication(from, to *proc, cut bool) {
	c.machines[from].LinkTo(c.machines[to]).Port = virtual.PortRule{Number: databasePort, Cut: cut}
	c.machines[to].LinkTo(c.machines[from]).Port = virtual.PortRule{Number: databasePort, Cut: cut}
}

func TestWitnessReplacesThirdCopyAndBack(t *testing.T) {
	c := startMajority(t, 3)
	c.convert(1)
	c.convert(0)
	t.Log(c.cairn("events", "--all", "--shard", "orders/0"))
	c.addNode("w1", "d")
	c.awaitOutput(`w1 .*active`, "node ls")
	c.convert(1)
	c.awaitOutput(`w1 .*witness`, "shard show orders/0")
	c.convert(0)
}

func TestWitnessReplacesFifthCopyAndBack(t *testing.T) {
	c := startMajority(t, 5)
	c.convert(1)
	c.awaitOutput(`db3 .*witness`, "shard show orders/0") // the only node of its site
	c.convert(0)
}

// Each round kills the leader after one more change of the descriptor. The slow network keeps the changes apart.
func TestWitnessConversionSurvivesCrashes(t *testing.T) {
	c := startMajority(t, 3)
	for _, p := range c.procs {
		c.machines.setRoundTrip(p, 20*time.Millisecond)
	}
	for changes := range uint64(6) {
		for _, witnesses := range []int{1, 0} {
			c.longestPause(func() {
				start := c.descriptor().Generation
				c.setWitnesses(witnesses)
				d := c.awaitDescriptor("a change", func(d *metapb.RangeDescriptor) bool {
					return d.Generation >= start+changes || c.isConverted(d, witnesses)
				})
				leader := c.procs[netip.MustParseAddrPort(d.ShardLeader.Endpoint).Addr().As4()[3]-1]
				t.Logf("killing %s at %s", leader.name, desc.Format(d))
				leader.kill()
				<-time.After(3 * time.Second)
				leader.start()
				c.awaitConverted(witnesses)
			})
			c.wantWrites("after the conversion", true)
			c.wantNoLoss()
		}
	}
}

// db3 misses a write just before the conversion starts. It still counts as caught up, but Confirm cannot return.
func TestWitnessConversionIsUndoneIfCopyLags(t *testing.T) {
	c := startMajority(t, 3)
	interrupt := func() {
		c.awaitEqualCopies()
		c.cutReplication(c.copies[0], c.copies[2], true)
		c.wantWrites("with a majority", true)
		c.setWitnesses(1)
		c.awaitDescriptor("a conversion", desc.ConvertingAcks)
	}
	interrupt()
	start := time.Now()
	c.wantWrites("after the conversion was undone", true)
	wantWithin(t, "delay by a failed conversion", time.Since(start), 2500*time.Millisecond)
	c.awaitOutput("(?s)cannot get a witness yet.*conversion postponed", "shard show orders/0")
	c.setWitnesses(0)
	c.cutReplication(c.copies[0], c.copies[2], false)
	<-time.After(time.Minute) // until the leader would try again

	interrupt()
	c.copies[0].kill()
	c.wantWrites("after a failover during the conversion", true)
	c.wantNoLoss()
	c.awaitOutput("cannot get a witness yet: db1 is down", "shard show orders/0")
	c.cutReplication(c.copies[0], c.copies[2], false)
	c.copies[0].start()
	c.awaitDescriptor("an in-sync set", desc.HasInSyncSet)
	c.wantNoLoss()
}
