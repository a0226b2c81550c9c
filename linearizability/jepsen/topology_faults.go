package jepsen

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/shard"
)

// singleFaults are the faults that a group with a witness must survive, with any database. They choose their victims
// in turn, so that enough rounds hit each machine, each site and each link.
func singleFaults() []Nemesis {
	row := func(name, class, about string, begin beginFunc, needs ...Capability) Nemesis {
		begin = survived(name, begin)
		return Nemesis{Name: name, Class: class, About: about, Needs: append(needs, Witnesses), Begin: begin}
	}
	return []Nemesis{
		row(crashStandby, killClass, "kills all processes of a standby: writes must resume within a second",
			crash(standby)),
		row(silenceStandby, pauseClass, "pauses a standby: writes must resume within failover_after and a second",
			pauseNodes(standby)),
		row("crash-machine", killClass, "kills all processes of a machine", crash(eachMachine("crash"))),
		row("isolate-machine", partitionClass, "cuts a machine off from the others, but not from clients",
			cut(isolated(eachMachine("isolate"))), Namespaces),
		row("crash-site", killClass, "kills all processes of a site", crash(eachSite("crash"))),
		row("isolate-site", partitionClass, "cuts a site off from the others, but not from clients",
			cut(isolated(eachSite("isolate"))), Namespaces),
		row("cut-link", cutPairClass, "cuts the link between two machines", cut(eachLink), Namespaces),
		row("cut-site-link", cutPairClass, "cuts the link between two sites", cut(eachSiteLink), Namespaces),
		row("cut-database-port", cutPairClass, "cuts only the database's connections between the sites",
			disturbDatabasePort(virtual.PortRule{Cut: true}, betweenSites), Virtual),
	}
}

const (
	crashStandby, silenceStandby = "crash-standby", "silence-standby"
	// resumeLimit is the promised time until writes resume after the crash of a standby.
	resumeLimit = time.Second
	// resumeRoundTrips are added to that time: to notice the fault, to commit the removal, and for the write itself.
	resumeRoundTrips = 4
	// observationTime is the shortest time for which writes are measured. A former leader has lost its lease by then.
	observationTime = 1500 * time.Millisecond
	// writePause is the pause between those writes.
	writePause = 200 * time.Millisecond
)

// survived wraps a nemesis so that all shards must accept writes during its fault, unless another fault is active or
// min_copies forbids that. It records the outage under the given name.
func survived(name string, begin beginFunc) beginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
		if !c.isOnlyNemesis() || c.config.Topology.needsAllCopies() {
			return begin(ctx, c, r)
		}
		// The outage is that of a client that was writing before the fault, and so is connected to the leaders.
		for _, id := range c.group.shards {
			if err := c.audit.writeEventually(ctx, id); err != nil {
				return "", nil, err
			}
		}
		epoch := c.group.route(0).Epoch
		what, heal, err := begin(ctx, c, r)
		if err != nil {
			return what, heal, err
		}
		c.logger.Info("measuring the outage", "what", what)
		outages, errs := make([]time.Duration, len(c.group.shards)), make([]error, len(c.group.shards))
		var writers sync.WaitGroup
		for _, id := range c.group.shards {
			writers.Go(func() { outages[id], errs[id] = c.measureOutage(ctx, id, failoverTimeout) })
		}
		writers.Wait()
		switch err := errors.Join(errs...); {
		case err != nil:
			c.recordViolation("writes survive a single fault", "%s: %v", what, err)
		case name != crashStandby && name != silenceStandby:
			c.audit.recordOutage(name, slices.Max(outages))
		case c.group.route(0).Epoch == epoch: // otherwise the victim may just have become the leader
			c.audit.recordOutage(name, outages[0])
			c.checkResumed(name, what, outages[0])
		}
		return what, heal, nil
	}
}

// measureOutage writes to a shard for at least observationTime. It returns the longest wait for a successful write, or
// an error if none has succeeded within the timeout.
func (c *Cluster) measureOutage(ctx context.Context, id shard.ID, timeout time.Duration) (time.Duration, error) {
	ctx, cancel := c.withTimeout(ctx, timeout)
	defer cancel()
	var longest time.Duration
	for start := time.Now(); time.Since(start) < observationTime; sleep(ctx, writePause) {
		sent := time.Now()
		for err := c.audit.write(ctx, id); err != nil; err = c.audit.write(ctx, id) {
			if !sleep(ctx, pauseRefused) {
				return 0, fmt.Errorf("shard %d has accepted no write for %s: %w", id, time.Since(sent), err)
			}
		}
		longest = max(longest, time.Since(sent))
	}
	return longest, nil
}

// checkResumed records a violation if the loss of a standby has stopped writes for longer than promised. Only virtual
// time allows that check, because real processes may have to wait for a CPU.
func (c *Cluster) checkResumed(nemesis, what string, outage time.Duration) {
	limit := resumeLimit + resumeRoundTrips*c.roundTrip
	if nemesis == silenceStandby {
		limit += c.failoverAfter()
	}
	if c.machines != nil && outage > limit {
		c.recordViolation("writes resume without the standby", "%s: a write took %s, want at most %s",
			what, outage, limit)
	}
}

// failoverAfter returns the policy failover_after of shardkv.
func (c *Cluster) failoverAfter() time.Duration {
	const defaultMillis = 1500
	return time.Duration(*cmp.Or(c.config.failoverMillis, new(uint64(defaultMillis)))) * time.Millisecond
}

func crash(choose chooseNodes) beginFunc { return disturb("killed", choose, killMachine) }

// inTurn returns the next of some choices. Each name has its own sequence, which starts at random.
func inTurn[T any](c *Cluster, r *base.Rand, name string, choices ...T) T {
	return choices[c.nextTurn(r, name, len(choices))]
}

// nextTurn returns the next number of a named sequence, which cycles through [0, n) from a random start.
func (c *Cluster) nextTurn(r *base.Rand, name string, n int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, started := c.turns[name]; !started {
		c.turns[name] = int(r.Int63n(int64(n)))
	}
	c.turns[name]++
	return c.turns[name] % n
}

func eachMachine(fault string) chooseNodes {
	return func(_ context.Context, c *Cluster, r *base.Rand) ([]int, error) {
		return []int{inTurn(c, r, fault+" machine", c.Nodes...).Index}, nil
	}
}

func eachSite(fault string) chooseNodes {
	return func(_ context.Context, c *Cluster, r *base.Rand) ([]int, error) {
		return c.nodesIn(inTurn(c, r, fault+" site", firstSite, secondSite, witnessSite)), nil
	}
}

func eachLink(_ context.Context, c *Cluster, r *base.Rand) (edges, string, error) {
	var pairs [][]int
	for a := range c.Len() {
		for b := range a {
			pairs = append(pairs, []int{b, a})
		}
	}
	pair := inTurn(c, r, "link", pairs...)
	return linksBetween(pair[:1], pair[1:]), "cut the link between " + c.names(pair), nil
}

func eachSiteLink(_ context.Context, c *Cluster, r *base.Rand) (edges, string, error) {
	pairs := [][2]string{{firstSite, secondSite}, {firstSite, witnessSite}, {secondSite, witnessSite}}
	pair := inTurn(c, r, "site link", pairs...)
	return linksBetween(c.nodesIn(pair[0]), c.nodesIn(pair[1])), "cut the link between " + pair[0] + ", " + pair[1], nil
}

func betweenSites(_ context.Context, c *Cluster, _ *base.Rand) (edges, string, error) {
	return linksBetween(c.nodesIn(firstSite), c.nodesIn(secondSite)), "separated the sites with copies", nil
}

// disturbDatabasePort returns a nemesis that applies a rule to the connections of shardkv on the drawn links.
func disturbDatabasePort(rule virtual.PortRule, draw drawPartition) beginFunc {
	rule.Number = databasePort
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
		links, what, err := draw(ctx, c, r)
		set := func(rule virtual.PortRule) {
			for _, link := range links {
				c.machines[link[0]].LinkTo(c.machines[link[1]]).Port = rule
			}
		}
		set(rule)
		return fmt.Sprintf("%s, only for the port %+v", what, rule), func(context.Context) error {
			set(virtual.PortRule{})
			return nil
		}, err
	}
}
