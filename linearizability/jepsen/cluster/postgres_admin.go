package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/shard"
)

// The busy administrator imitates a database administrator who works on each PostgreSQL shard while the clients run.
// Its chores, such as locking a catalog, are not faults: they must neither cause nor delay a failover. A chore that is
// in progress continues during a fault. The next chore starts only after the recovery, so that clients who wait for a
// new lock are not mistaken for a shard without a primary.

const (
	// choreTime is how long a chore lasts. It exceeds the agent's unresponsive_after.
	choreTime = 7 * time.Second
	// chorePause separates two chores, so that clients get their turn.
	chorePause = 500 * time.Millisecond
	// leaderLimit is the time within which a shard must accept writes again, once one of its copies is able to become
	// the primary.
	leaderLimit = 10 * time.Second
	// adminLease replaces the default lease. A machine that runs all nodes can stall for longer than the default, and
	// the check would blame the administrator for the failover.
	adminLease = time.Second
	// choreAttempts is the number of failures after which a chore that never succeeded counts as ineffective.
	choreAttempts = 3
)

// AdminReport describes the work of the busy administrator.
type AdminReport struct {
	Chores        map[string]int `json:"chores"`         // number of successful runs, by name of the chore
	LeaderSeconds []float64      `json:"leader_seconds"` // for each fault, the time until all shards accepted writes
}

// Administrator runs the chores, and checks the failovers. It is safe for concurrent use.
type Administrator struct {
	cluster     *Cluster
	Paused      atomic.Bool // while set, no new chore starts
	failingOver atomic.Bool // set from a fault until all shards accept writes

	mu       sync.Mutex
	report   AdminReport
	failures map[string][]error        // by chore
	started  [postgresShards]int       // number of chores started on each shard
	repaired [postgresShards]time.Time // when a postgresql.conf was last corrected
}

func newAdministrator(c *Cluster) *Administrator {
	return &Administrator{cluster: c, report: AdminReport{Chores: map[string]int{}}, failures: map[string][]error{}}
}

// Start starts the chores. stop ends them, and returns when their effects are undone.
func (a *Administrator) Start(ctx context.Context, r *base.Rand) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	for _, id := range a.cluster.Group.Shards {
		r := base.NewRand(r.Uint64())
		wg.Go(func() {
			for Sleep(ctx, chorePause) {
				// Repair the files each time, because a clone or a rewind may have copied badLine.
				a.repairFiles(id)
				if !a.Paused.Load() {
					a.work(ctx, id, r)
				}
			}
		})
	}
	return func() {
		cancel()
		wg.Wait()
	}
}

// work does the next chore on a shard. Each shard cycles through the list of chores, from a different starting point.
func (a *Administrator) work(ctx context.Context, id shard.ID, r *base.Rand) {
	all := adminChores()
	a.mu.Lock()
	chore := all[(a.started[id]+int(id)*len(all)/postgresShards)%len(all)]
	a.started[id]++
	a.mu.Unlock()
	primary, standbys := a.cluster.copiesOf(id)
	if primary == nil || len(standbys) == 0 {
		return
	}
	w := choreTarget{Administrator: a, id: id, rand: r, primary: primary, standby: pick(r, standbys)}
	a.cluster.Logger.Info("chore started", "shard", id, "chore", chore.name,
		"primary", primary.Name, "standby", w.standby.Name)
	limit, cancel := context.WithTimeout(ctx, choreTime)
	defer cancel()
	err := chore.do(w, limit)
	a.mu.Lock()
	defer a.mu.Unlock()
	if err == nil {
		a.report.Chores[chore.name]++
	} else if ctx.Err() == nil && !a.Paused.Load() {
		a.failures[chore.name] = append(a.failures[chore.name], err)
	}
}

// copiesOf returns the nodes of a shard's primary and standbys.
func (c *Cluster) copiesOf(id shard.ID) (primary *Node, standbys []*Node) {
	route := c.Group.Routes.Route(id)
	for _, n := range c.Nodes {
		if n.Endpoint == route.Leader.Endpoint {
			primary = n
		} else if slices.ContainsFunc(route.Copies, func(m shard.Member) bool { return m.Endpoint == n.Endpoint }) {
			standbys = append(standbys, n)
		}
	}
	return primary, standbys
}

// CheckLeaders records a violation unless each shard accepts a write within leaderLimit after a fault. With one copy
// gone, a shard needs both others, and a server with a bad postgresql.conf can neither lead nor follow a new leader. If
// the administrator has broken that file, the time therefore counts from its repair.
func (a *Administrator) CheckLeaders(ctx context.Context, fault string) {
	injected := time.Now()
	a.failingOver.Store(true)
	defer a.failingOver.Store(false)
	ctx, cancel := context.WithTimeout(ctx, choreTime+2*leaderLimit)
	defer cancel()
	if !Sleep(ctx, adminLease+LeaseTime) { // until then, a write may succeed at the former primary
		return
	}
	took := make([]time.Duration, postgresShards)
	var wg sync.WaitGroup
	for _, id := range a.cluster.Group.Shards {
		wg.Go(func() {
			err := a.cluster.Group.WaitServing(ctx, []shard.ID{id})
			a.mu.Lock()
			took[id] = min(time.Since(injected), time.Since(a.repaired[id]))
			a.mu.Unlock()
			if err != nil || took[id] > leaderLimit {
				a.cluster.RecordViolation("a leader soon after a fault",
					"%s; shard %d accepted no write for %.1f s, want at most %s: %v",
					fault, id, took[id].Seconds(), leaderLimit, err)
			}
		})
	}
	wg.Wait()
	a.mu.Lock()
	defer a.mu.Unlock()
	a.report.LeaderSeconds = append(a.report.LeaderSeconds, slices.Max(took).Seconds())
}

// CheckNoFailover records a violation for each failover at a quiet time. Times are relative to start.
func (a *Administrator) CheckNoFailover(ctx context.Context, start time.Time, isQuiet func(time.Duration) bool) error {
	filter := &clusterpb.Filter{Group: GroupName, Kinds: []clusterpb.Kind{clusterpb.Kind_KIND_LEADER_CHANGED}}
	var resp *clusterpb.ListEventsResponse
	err := a.cluster.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) (err error) {
		resp, err = cl.ListEvents(ctx, &clusterpb.ListEventsRequest{Filter: filter})
		return err
	})
	if err != nil || len(resp.Unreachable) > 0 {
		return errors.Join(err, fmt.Errorf("list the failovers: nodes %v do not answer", resp.GetUnreachable()))
	}
	for _, e := range resp.Events {
		at := time.UnixMicro(e.UnixMicros).Sub(start)
		if isQuiet(at) && e.Message != "planned hand-over" {
			a.cluster.RecordViolation("no failover without a fault", "shard %d at %.1f s: %s",
				e.GetShard(), at.Seconds(), e.Message)
		}
	}
	return nil
}

// Finish returns the administrator's work, and a violation for each chore that has always failed.
func (a *Administrator) Finish() (work *AdminReport, found []linearizability.Violation) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for name, errs := range a.failures {
		if a.report.Chores[name] == 0 && len(errs) >= choreAttempts {
			what := fmt.Sprintf("%s always failed: %v", name, errors.Join(errs...))
			found = append(found, linearizability.Violation{Checker: "chores have an effect", What: what})
		}
	}
	return &a.report, found
}

func pick[T any](r *base.Rand, from []T) T { return from[r.Int63n(int64(len(from)))] }
