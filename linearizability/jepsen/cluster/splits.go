package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/splitprobe"
	"github.com/cairndb/cairn/shard"
)

// Splits makes shards split and merge during the whole run. The zero value means fixed shards. A cut is a split or a
// merge.
type Splits struct {
	Partition string `json:"partition"` // key or hash
	// Automatic varies the limits, so that Cairn cuts shards too, and not only the operators of the harness.
	Automatic bool `json:"automatic,omitempty"`
	Async     bool `json:"async,omitempty"`
	// Volatile lets the leaders of an async group acknowledge without a sync, and serve without a majority.
	Volatile bool `json:"volatile,omitempty"`
	// Owners cuts a second group, which has no data. The shards of the database then stay fixed.
	Owners bool `json:"owners,omitempty"`
}

// Cuts is the capability of a cluster with Splits.
const Cuts Capability = "cuts"

const (
	// ByKey and ByHash are the values of Splits.Partition.
	ByKey, ByHash = "key", "hash"
	ownersName    = "jobs"
	// AsyncWorkload is the only workload whose requests do not build on values that a failover may have discarded.
	AsyncWorkload = "spread"
)

// Validate returns an error unless the settings fit a cluster.
func (s Splits) Validate(database Database, t Topology, workloads []string) error {
	switch {
	case s == Splits{}:
	case s.Partition != ByKey && s.Partition != ByHash:
		return errors.New("the partition must be key or hash")
	case database == "":
		return errors.New("splits need the database embedded, agent or mixed")
	case s.Async && s.Owners, (s.Async || s.Owners) && t.HasWitness():
		return errors.New("async, owners and a topology exclude each other")
	case s.Volatile && !s.Async:
		return errors.New("only an async group can be volatile")
	case s.Async && !slices.Equal(workloads, []string{AsyncWorkload}):
		return fmt.Errorf("an async group supports only the workload %s", AsyncWorkload)
	}
	return nil
}

// Enabled reports whether the shards of some group split and merge.
func (s Splits) Enabled() bool { return s.Partition != "" }

// CutsDatabase reports whether the shards of the database split and merge.
func (s Splits) CutsDatabase() bool { return s.Enabled() && !s.Owners }

// createFlags returns the flags with which cairn shard-group create makes the group that is cut.
func (s Splits) createFlags() string {
	flags := "--partition " + s.Partition
	if s.Partition == ByHash {
		flags += " --shards 2"
	}
	if s.Async {
		flags += " --replication async"
	}
	if s.Owners {
		flags += " --storage none"
	}
	return flags
}

// point returns the place of a key among the spans of the shards.
func (s Splits) point(key string) string {
	if s.Partition == ByHash {
		return goclient.Hash(key)
	}
	return key
}

// Cutter splits and merges the shards of a group, and checks the results. It is safe for concurrent use.
type Cutter struct {
	Splits
	cluster    *Cluster
	group      string
	id         base.KeyspaceID
	routes     *goclient.ShardMap
	scanner    *scanner     // nil for owners
	pauses     atomic.Int64 // the operators rest while it is positive
	awaited    atomic.Bool  // a nemesis waits for a cut
	cycleStart time.Time    // of the alternation between the limits
	limits     string       // lowLimits, highLimits, or "" if unknown; only one goroutine at a time sets them
	stopWatch  func()

	mu       sync.Mutex
	journal  *splitprobe.Journal
	logBytes map[string]int64  // by the path of a log: how much of it the journal has read
	ended    map[shard.ID]bool // the first source of each counted cut
	counts   CutCounts
}

// addProbeFlags completes the command lines of a node whose database is linearizability/cmd/probe.
func (c *Cluster) addProbeFlags(n *Node) {
	db := n.Database()
	db.Args = append(db.Args, "--fault", n.faultFile())
	if c.Config.Splits.Volatile {
		db.Args = append(db.Args, "--volatile")
	}
	if !c.Config.Splits.Owners {
		return
	}
	db.Args = append(db.Args, "--owners", ownersName, "--load", c.loadFile())
	if n.Agent != nil {
		n.Args = append(n.Args, "--agent", agentFlag(ownersName, c.socket(n)+ownersName, n.Endpoint))
	}
}

func (n *Node) faultFile() string   { return n.Dir + ".fault" }
func (c *Cluster) loadFile() string { return filepath.Join(c.Config.Dir, "load") }

// addCutter prepares the group that is cut. The database's group must serve.
func (c *Cluster) addCutter(ctx context.Context) (err error) {
	t, r := &Cutter{
		Splits:   c.Config.Splits,
		cluster:  c,
		limits:   highLimits,
		group:    GroupName,
		routes:   c.Group.Routes,
		journal:  splitprobe.NewJournal(),
		logBytes: map[string]int64{},
		ended:    map[shard.ID]bool{},
	}, base.NewRand(1)
	t.journal.Volatile = t.Volatile
	if t.Owners {
		t.group = ownersName
		if _, err = c.RunCLI(ctx, r, "shard-group create %s %s", t.group, t.createFlags()); err == nil {
			t.routes, err = c.Group.cairn.ShardMap(ctx, t.group, "" /* cache */)
		}
	} else {
		t.scanner, err = newScanner(ctx, t)
	}
	if err != nil {
		return err
	}
	t.id, err = c.findGroup(ctx, t.group)
	if err != nil {
		return err
	}
	t.stopWatch, c.Cutter = c.watchDescriptors(t.id, t.countCut), t
	if t.Automatic {
		t.limits = lowLimits
	}
	err = c.RetryCommand(ctx, r, "policy set --keyspace %s %s merge_after=1s max_shards=%d",
		t.group, t.keysOf(t.limits), 2*t.usualShards())
	if err != nil || !t.Automatic {
		return err
	}
	return t.warmUp(ctx, r)
}

// warmUp waits for some automatic splits, so that the first faults can meet merges of their results. It does not count
// these splits.
func (t *Cutter) warmUp(ctx context.Context, r *base.Rand) error {
	ctx, cancel := context.WithTimeout(ctx, 2*lowTime)
	defer cancel()
	err := t.moveHotSpot(r)
	for want := t.routes.Len() + 2; t.routes.Len() < want && ctx.Err() == nil; {
		Sleep(ctx, time.Second)
	}
	t.cycleStart = time.Now().Add(-min(lowTime, rand.N(2*lowTime)))
	t.mu.Lock()
	defer t.mu.Unlock()
	t.counts = CutCounts{}
	return err
}

// usualShards is the number of shards at which a split and a merge by an operator are equally likely.
func (t *Cutter) usualShards() int { return len(t.cluster.Group.Shards) + 1 }

func (t *Cutter) close() {
	t.stopWatch()
	if t.Owners {
		t.routes.Close()
	}
}

// withJournal reads the new output of all probes, and calls f while it holds t.mu.
func (t *Cutter) withJournal(f func(*splitprobe.Journal)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, n := range t.cluster.DatabaseNodes() {
		path := n.Database().Log
		lines, err := readLines(path, t.logBytes[path])
		if err != nil && !errors.Is(err, os.ErrNotExist) { // the spare node may never have run
			t.cluster.RecordViolation("harness", "%v", err)
		}
		t.logBytes[path] += int64(len(lines))
		t.journal.Read(n.Name, string(lines))
	}
	f(t.journal)
}

// readLines returns the complete lines of a file from an offset.
func readLines(path string, offset int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	raw, err := io.ReadAll(io.NewSectionReader(f, offset, 1<<40))
	return raw[:bytes.LastIndexByte(raw, '\n')+1], err
}
