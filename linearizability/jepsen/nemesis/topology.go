package nemesis

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/shard"
)

// SingleFaults are the faults that a group with a witness must survive, with any database. They choose their victims
// in turn, so that enough rounds hit each machine, each site and each link.
func SingleFaults() []Nemesis {
	row := func(name, class, about string, begin BeginFunc, needs ...cluster.Capability) Nemesis {
		begin = survived(name, begin)
		return Nemesis{Name: name, Class: class, About: about, Needs: append(needs, cluster.Witnesses), Begin: begin}
	}
	return []Nemesis{
		row(crashStandby, killClass, "kills all processes of a standby: writes must resume within a second",
			crash(standby)),
		row(silenceStandby, pauseClass, "pauses a standby: writes must resume within failover_after and a second",
			pauseNodes(standby)),
		row("crash-machine", killClass, "kills all processes of a machine", crash(eachMachine("crash"))),
		row("isolate-machine", partitionClass, "cuts a machine off from the others, but not from clients",
			cut(isolated(eachMachine("isolate"))), cluster.Namespaces),
		row("crash-site", killClass, "kills all processes of a site", crash(eachSite("crash"))),
		row("isolate-site", partitionClass, "cuts a site off from the others, but not from clients",
			cut(isolated(eachSite("isolate"))), cluster.Namespaces),
		row("cut-link", cutPairClass, "cuts the link between two machines", cut(eachLink), cluster.Namespaces),
		row("cut-site-link", cutPairClass, "cuts the link between two sites", cut(eachSiteLink), cluster.Namespaces),
		row("cut-database-port", cutPairClass, "cuts only the database's connections between the sites",
			disturbDatabasePort(virtual.PortRule{Cut: true}, betweenSites), cluster.Virtual),
		row(isolateDatabase, cutPairClass, "cuts only the database of a machine off from the others",
			disturbDatabasePort(virtual.PortRule{Cut: true}, isolated(eachMachine("port"))), cluster.Virtual),
		row(databaseDiskStall, diskClass, "the syncs of a database block, but not those of its node",
			onMachines("stalled the database's disk of", eachMachine("disk"), stallDatabaseDisk),
			cluster.Virtual, cluster.Agents),
	}
}

const (
	crashStandby, silenceStandby       = "crash-standby", "silence-standby"
	isolateDatabase, databaseDiskStall = "isolate-database", "database-disk-stall"
	// resumeLimit is the promised time until writes resume after the crash of a standby.
	resumeLimit = time.Second
	// resumeRoundTrips are added to that time: to notice the fault, to commit the removal, and for the write itself.
	resumeRoundTrips = 4
	// maxDoublings of any patience exceed the ten minutes at which Cairn stops doubling.
	maxDoublings = 10
	// observationTime is the shortest time for which writes are measured. A former leader has lost its lease by then.
	observationTime = 1500 * time.Millisecond
	// writePause is the pause between those writes.
	writePause = 200 * time.Millisecond
)

// survived wraps a nemesis so that all shards must accept writes during its fault, unless another fault is active or
// min_copies forbids that. It records the outage under the given name.
func survived(name string, begin BeginFunc) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		if !c.IsOnlyNemesis() || c.Config.Topology.NeedsAllCopies() {
			return begin(ctx, c, r)
		}
		// The outage is that of a client that was writing before the fault, and so is connected to the leaders.
		for _, id := range c.Group.Shards {
			if err := c.Audit.WriteEventually(ctx, id); err != nil {
				return "", nil, err
			}
		}
		epoch := c.Group.Route(0).Epoch
		what, heal, err := begin(ctx, c, r)
		if err != nil {
			return what, heal, err
		}
		c.Logger.Info("measuring the outage", "what", what)
		outages, errs := make([]time.Duration, len(c.Group.Shards)), make([]error, len(c.Group.Shards))
		var writers sync.WaitGroup
		for _, id := range c.Group.Shards {
			timeout := failoverTimeout + patienceWith(name, c, id)
			writers.Go(func() { outages[id], errs[id] = measureOutage(ctx, c, id, timeout) })
		}
		writers.Wait()
		switch err := errors.Join(errs...); {
		case err != nil:
			c.RecordViolation("writes survive a single fault", "%s: %v", what, err)
		case name != crashStandby && name != silenceStandby:
			c.Audit.RecordOutage(name, slices.Max(outages))
		case c.Group.Route(0).Epoch == epoch: // otherwise the victim may just have become the leader
			c.Audit.RecordOutage(name, outages[0])
			checkResumed(c, name, what, outages[0])
		}
		return what, heal, nil
	}
}

// patienceWith returns for how long Cairn deliberately keeps a leader that a nemesis blocks, but leaves alive. Each
// epoch that has recently failed doubles that time.
func patienceWith(nemesis string, c *cluster.Cluster, id shard.ID) time.Duration {
	doublings := min(c.Audit.Descriptor(id).GetShardLeader().GetFailedEpochs(), maxDoublings)
	switch nemesis {
	case isolateDatabase:
		return c.FailoverAfter()<<doublings - c.FailoverAfter() // failoverTimeout includes the latter
	case databaseDiskStall:
		return shard.BusyPatience << doublings
	}
	return 0
}

// measureOutage writes to a shard for at least observationTime. It returns the longest wait for a successful write, or
// an error if none has succeeded within the timeout.
func measureOutage(ctx context.Context, c *cluster.Cluster, id shard.ID, timeout time.Duration) (time.Duration, error) {
	ctx, cancel := c.WithTimeout(ctx, timeout)
	defer cancel()
	var longest time.Duration
	for start := time.Now(); time.Since(start) < observationTime; cluster.Sleep(ctx, writePause) {
		sent := time.Now()
		for err := c.Audit.Write(ctx, id); err != nil; err = c.Audit.Write(ctx, id) {
			if !cluster.Sleep(ctx, cluster.PauseRefused) {
				return 0, fmt.Errorf("shard %d has accepted no write for %s: %w", id, time.Since(sent), err)
			}
		}
		longest = max(longest, time.Since(sent))
	}
	return longest, nil
}

// checkResumed records a violation if the loss of a standby has stopped writes for longer than promised. Only virtual
// time allows that check, because real processes may have to wait for a CPU.
func checkResumed(c *cluster.Cluster, nemesis, what string, outage time.Duration) {
	limit := resumeLimit + resumeRoundTrips*c.RoundTrip
	if nemesis == silenceStandby {
		limit += c.FailoverAfter()
	}
	if c.Machines != nil && outage > limit {
		c.RecordViolation("writes resume without the standby", "%s: a write took %s, want at most %s",
			what, outage, limit)
	}
}

func stallDatabaseDisk(m *virtual.Machine, stalled bool) {
	if stalled {
		m.StallDiskOf("probe") // the program that runs shardkv here
	} else {
		m.StallDiskOf("")
	}
}

// standby chooses a node with a standby of shard 0, or any node if there is none.
func standby(ctx context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	route := c.Group.Route(0)
	for _, i := range cluster.DrawNodes(c, r, c.Len()) {
		isStandby := func(m shard.Member) bool {
			return m.Endpoint == c.Nodes[i].Endpoint && m.Node != route.Leader.Node && !m.Observer
		}
		if slices.ContainsFunc(route.Copies, isStandby) {
			return []int{i}, nil
		}
	}
	return anyNode(ctx, c, r)
}

// disturb returns a nemesis that calls do for the chosen node. The heal resumes and restarts its processes.
func disturb(verb string, choose chooseNodes, do func(*cluster.Node) error) BeginFunc {
	return applyTo(verb, choose, func(c *cluster.Cluster, i int) error { return do(c.Nodes[i]) },
		func(ctx context.Context, c *cluster.Cluster, i int) error {
			return errors.Join(c.Resume(i), c.Restart(ctx, i))
		})
}

// killMachine kills all processes of a node. It pauses them first, so that none reacts to the death of another.
func killMachine(n *cluster.Node) error {
	return errors.Join(n.SetPaused(true), n.End(syscall.SIGKILL))
}

func crash(choose chooseNodes) BeginFunc { return disturb("killed", choose, killMachine) }

// inTurn returns the next of some choices. Each name has its own sequence, which starts at random.
func inTurn[T any](c *cluster.Cluster, r *base.Rand, name string, choices ...T) T {
	return choices[c.NextTurn(r, name, len(choices))]
}

func eachMachine(fault string) chooseNodes {
	return func(_ context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
		return []int{inTurn(c, r, fault+" machine", c.Nodes...).Index}, nil
	}
}

func eachSite(fault string) chooseNodes {
	return func(_ context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
		return c.NodesIn(inTurn(c, r, fault+" site", cluster.FirstSite, cluster.SecondSite, cluster.WitnessSite)), nil
	}
}

func eachLink(_ context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	var pairs [][]int
	for a := range c.Len() {
		for b := range a {
			pairs = append(pairs, []int{b, a})
		}
	}
	pair := inTurn(c, r, "link", pairs...)
	return linksBetween(pair[:1], pair[1:]), "cut the link between " + c.Names(pair), nil
}

func eachSiteLink(_ context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	pairs := [][2]string{
		{cluster.FirstSite, cluster.SecondSite}, {cluster.FirstSite, cluster.WitnessSite},
		{cluster.SecondSite, cluster.WitnessSite},
	}
	pair := inTurn(c, r, "site link", pairs...)
	return linksBetween(c.NodesIn(pair[0]), c.NodesIn(pair[1])), "cut the link between " + pair[0] + ", " + pair[1], nil
}

func betweenSites(_ context.Context, c *cluster.Cluster, _ *base.Rand) (edges, string, error) {
	return linksBetween(c.NodesIn(cluster.FirstSite), c.NodesIn(cluster.SecondSite)),
		"separated the sites with copies", nil
}

// disturbDatabasePort returns a nemesis that applies a rule to the connections of shardkv on the drawn links.
func disturbDatabasePort(rule virtual.PortRule, draw drawPartition) BeginFunc {
	rule.Number = cluster.DatabasePort
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		links, what, err := draw(ctx, c, r)
		set := func(rule virtual.PortRule) {
			for _, link := range links {
				c.Machines[link[0]].LinkTo(c.Machines[link[1]]).Port = rule
			}
		}
		set(rule)
		return fmt.Sprintf("%s, only for the port %+v", what, rule), func(context.Context) error {
			set(virtual.PortRule{})
			return nil
		}, err
	}
}
