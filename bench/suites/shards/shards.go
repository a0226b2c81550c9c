// Package shards measures the shards of examples/shardkv while nodes are killed, drained, added and removed. The shards
// are managed either by Cairn, or by the controller that a database would need on etcd.
package shards

import (
	"context"
	"errors"
	"fmt"
	"log"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
)

const method = `
The processes of the sample database hold three copies of each shard. The databases time each pause
themselves: it lasts from Yield, or from the kill, until a copy has returned from Lead and holds the lease.

  idle          CPU, log syncs, and the TCP segments of the whole machine, with and without shards, for --length
  drain, kill   the node with the most leaders is drained, or killed
  status        the duration of cairn status, also with a killed and with a hanging node (Cairn only)
  scale         cairn status and one failover, to compare numbers of shards (Cairn only; must be the last part)
  join          some shards become large and others hot, and then a node joins (Cairn only)
  repair        a node is lost, and its copies are restored at --rate; compared with plain copying (Cairn only)
  grow          three nodes join; the moved bytes are compared with the fewest possible (Cairn only)
  decommission  a node is removed (Cairn only)
  routes        --followers clients follow the routes on one node, and two others are killed in turn (Cairn only)`

// manager is the system that manages the shards.
type manager interface {
	// start starts the nodes, and waits until they are ready. The end of ctx releases the manager's clients.
	start(context.Context) error
	createShards(context.Context) (client.Routes, error)
	// drain starts to move all leaders away from a node, and uncordon lets the node lead again.
	drain(ctx context.Context, node int) error
	uncordon(ctx context.Context, node int) error
	// logSyncs counts the syncs of the manager's logs.
	logSyncs(context.Context) (float64, error)
}

type options struct {
	*suite.Env
	nodes, shards, followers  int
	shardBytes, copyRate      int
	writeInterval, settleTime time.Duration
	supportDuration           time.Duration
	parts, managers           []string
	table                     *report.Table
}

// database is a running instance of the sample database.
type database struct {
	*options
	topology
	subject, dir string
	executable   string // of the nodes, if it is not this program
	manager      manager
	etcdServers  *suite.Cluster           // nil with Cairn
	processes    map[int]*cluster.Process // of the running nodes
	routes       client.Routes
	client       *shardkv.Client
	timeline     timeline
}

// Suite returns the suite.
func Suite() suite.Suite {
	var o options
	return suite.Suite{
		Name:    "shards",
		Summary: "Drains, failovers and repairs of a database's shards, compared with a controller on etcd",
		Method:  method,
		Rounds:  1,
		Length:  30 * time.Second,
		Quick:   "--shards=30 --followers=10 --bytes=4096 --settle=2s --length=2s",
		Flags: func(f *pflag.FlagSet) {
			f.StringSliceVar(&o.parts, "parts", []string{"idle", "drain", "kill"}, "measurements to make")
			f.StringSliceVar(&o.managers, "managers", []string{"cairn", "etcd"}, "cairn, etcd or last-release")
			f.IntVar(&o.nodes, "nodes", 5, "number of nodes")
			f.IntVar(&o.shards, "shards", 1000, "number of shards")
			f.IntVar(&o.followers, "followers", 1000, "number of clients that follow the routes")
			f.IntVar(&o.shardBytes, "bytes", 1<<20, "mean size of a shard in repair and grow; a large one in join")
			f.IntVar(&o.copyRate, "rate", 2<<20, "bytes per second that a node may send in a repair")
			f.DurationVar(&o.writeInterval, "every", 500*time.Millisecond, "interval between the writes to a shard")
			f.DurationVar(&o.settleTime, "settle", 15*time.Second, "time without moves that precedes each part")
			f.DurationVar(&o.supportDuration, "support-duration", 0, "that setting of the nodes (default: Cairn's)")
		},
		Run: o.compare,
	}
}

func partNames() []string {
	return []string{"idle", "drain", "kill", "status", "join", "decommission", "routes", "repair", "grow", "scale"}
}

func (o *options) compare(ctx context.Context, env *suite.Env) error {
	partsErr := suite.CheckChoices("parts", o.parts, partNames()...)
	managersErr := suite.CheckChoices("managers", o.managers, suite.Cairn, suite.LastRelease, "etcd")
	if err := errors.Join(partsErr, managersErr); err != nil {
		return err
	}
	addsNodes := func(part string) bool { return part == "join" || part == "routes" }
	if slices.Contains(o.parts, "grow") && slices.ContainsFunc(o.parts, addsNodes) {
		return errors.New("the part grow needs all spare nodes: run join and routes separately")
	}
	if i := slices.Index(o.parts, "scale"); i >= 0 && i < len(o.parts)-1 {
		return errors.New("the part scale leaves a node dead: put it last")
	}
	if o.nodes < copiesPerShard || o.shards <= o.nodes || o.followers < 1 {
		return fmt.Errorf("the suite needs at least %d nodes, more shards than nodes, and a follower", copiesPerShard)
	}
	baseline := "etcd"
	if !slices.Contains(o.managers, baseline) {
		baseline = suite.LastRelease
	}
	o.Env, o.table = env, env.NewTable(fmt.Sprintf("%d shards on %d nodes", o.shards, o.nodes), baseline)
	for round := range env.Rounds {
		for _, name := range o.managers {
			db := &database{options: o, subject: name, dir: filepath.Join(env.Dir, fmt.Sprint(name, "-", round+1))}
			if err := db.run(ctx); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
		slices.Reverse(o.managers)
	}
	return nil
}

func (db *database) run(ctx context.Context) (err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer db.stop()
	defer cancel()
	var costWithoutShards []float64
	parts := map[string]func(context.Context, *report.Block) error{
		"idle":  func(ctx context.Context, out *report.Block) error { return db.idle(ctx, costWithoutShards, out) },
		"drain": db.drainBusiest,
		"kill":  db.killBusiest,
	}
	db.manager = &etcdManager{db: db}
	if db.subject != "etcd" {
		m := &cairnManager{db: db}
		db.manager, parts["join"], parts["decommission"] = m, m.join, m.decommission
		parts["status"], parts["repair"], parts["grow"] = m.status, m.repair, m.grow
		parts["scale"] = m.scale
		if db.subject == suite.Cairn {
			parts["routes"] = m.routes
		}
	}
	db.topology, err = newTopology(db.nodes, db.shards)
	if err != nil {
		return err
	}
	db.SupportDuration = db.supportDuration
	if err := db.manager.start(ctx); err != nil {
		return err
	}
	if slices.Contains(db.parts, "idle") {
		if costWithoutShards, err = db.idleCost(ctx); err != nil {
			return err
		}
	}
	db.routes, err = db.manager.createShards(ctx)
	if err != nil {
		return err
	}
	db.client = shardkv.NewClient(db.routes)
	defer db.client.Close()
	if err := await(ctx, "all shards to serve", func() bool { return db.timeline.served() == db.shards }); err != nil {
		return err
	}
	for _, name := range db.parts {
		if parts[name] == nil {
			continue
		}
		if err := db.settle(ctx); err != nil {
			return err
		}
		out := db.table.NewBlock(name, db.subject)
		if err := parts[name](ctx, out); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		log.Print(out)
	}
	return nil
}

func (db *database) stop() {
	for node := range db.processes {
		db.kill(node)
	}
	if db.etcdServers != nil {
		db.etcdServers.Stop()
	}
}

// waitTimeout is several times what it takes to move all copies of a node.
const waitTimeout = 15 * time.Minute

func await(ctx context.Context, what string, done func() bool) error {
	return load.Poll(ctx, 100*time.Millisecond, waitTimeout, func(context.Context) error {
		if !done() {
			return errors.New("still waiting for " + what)
		}
		return nil
	})
}
