// Package chore does the work of operators and applications on a cluster, and checks the results. All lists the chores
// that run beside faults, and Finales those that can only end a run.
package chore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// Chore is a task of an operator or an application that checks its own results, such as taking a backup and restoring
// it. Chores are repeated beside the workloads and the faults, where they may fail, but must never see a wrong result.
// After the last fault, each chore must succeed.
type Chore struct {
	Name  string
	About string // one line
	Needs []cluster.Capability
	// Percent applies only to finales (see Finales). It is the percentage of scenarios that may draw the chore.
	Percent int64
	Waits   time.Duration // for which the chore waits on purpose; it is added to its time limit
	// Do returns a *wrongResult if the cluster has violated a guarantee, and any other error if the chore could not
	// finish.
	Do func(ctx context.Context, c *cluster.Cluster, r *base.Rand) error
}

// ShardCommands is the name of the chore that upgrades and restores a shard.
const ShardCommands = "shard-commands"

func needsSpareShard() []cluster.Capability {
	return []cluster.Capability{cluster.Virtual, cluster.Shards, cluster.EqualCopies}
}

// All returns the chores that can run beside workloads.
func All() []Chore {
	secure := []cluster.Capability{cluster.Secure}
	return []Chore{
		{Name: "inspect", About: "runs read-only commands", Do: inspect},
		{Name: "keyspace", About: "creates, uses and drops a keyspace, with the Go client", Do: keyspaceLifecycle},
		{Name: "backup", About: "saves snapshots, and restores them into new clusters", Do: backUp},
		{Name: "sessions", About: "competes for locks and leaderships, with the Go client", Do: compete},
		{Name: "etcd", About: "uses watches, leases, locks and maintenance with etcd's client", Do: useEtcdClient},
		{Name: "leases", About: "grants, uses and revokes many leases over several ranges", Do: churnLeases},
		{Name: "services", About: "competes through etcd's Lock and Election services", Do: useServices},
		{Name: "http", About: "uses the health checks, the metrics, the REST API and etcd's gateway", Do: useHTTP},
		{Name: "config", About: "starts, cancels and reverts rollouts of settings", Do: rollOut},
		{Name: "commands", About: "changes keyspaces, ranges, policies and operations, and checks each command's claim",
			Needs: []cluster.Capability{cluster.Virtual}, Do: runCommands},
		{Name: ShardCommands, About: "moves, upgrades, backs up, restores and drills a shard, and checks each claim",
			Needs: append(needsSpareShard(), cluster.CairnElects), Do: replaceShardData},
		{Name: "users", About: "judges random requests by a model of the permissions", Needs: secure, Do: manageUsers},
		{Name: "ca", About: "rotates the CA", Needs: secure, Do: rotateCA},
	}
}

// wrongResult is the error for a violated guarantee. Unlike other errors, it fails the run even during a fault.
type wrongResult struct{ what string }

func (e *wrongResult) Error() string { return e.what }

func wrongf(format string, args ...any) error { return &wrongResult{fmt.Sprintf(format, args...)} }

// Run runs the chore once, and records a wrong result. It returns other errors.
func (chore Chore) Run(ctx context.Context, c *cluster.Cluster, rand *base.Rand) error {
	ctx, cancel := c.WithTimeout(ctx, cluster.ChoreTimeout+chore.Waits)
	defer cancel()
	addresses, _ := c.ClientEndpoints(ctx)
	c.Logger.Info("chore started", "chore", chore.Name, "endpoints", addresses)
	c.ChoresStarted.Add(1)
	err := chore.Do(context.WithValue(ctx, startKey{}, time.Now()), c, rand)
	c.ChoresEnded.Add(1)
	c.Logger.Info("chore ended", "chore", chore.Name, "error", err)
	if _, wrong := errors.AsType[*wrongResult](err); wrong {
		c.RecordViolation("chore "+chore.Name, "%v", err)
		return nil
	}
	return err
}

// promptly limits a step that needs only a few round trips and syncs.
const promptly = 4 * time.Second

// startKey is the key of the context value that holds the time at which the chore has started.
type startKey struct{}

// expectWithin records a violation unless stop is called within the limit. A fault since the start of the chore excuses
// any delay, because the chore's connections may still be backing off.
func expectWithin(ctx context.Context, c *cluster.Cluster, limit time.Duration, promise string) (stop func() bool) {
	return time.AfterFunc(limit, func() {
		if c.HadNoFaultSince(ctx.Value(startKey{}).(time.Time)) {
			c.RecordViolation(promise, "not within %s, although no fault is active", limit)
		}
	}).Stop
}

// inspect runs some of the read-only commands.
func inspect(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	for range 4 {
		line := cluster.OneOf(r, readOnlyCommands(c, r)...)
		_, err := c.RunCLI(ctx, r, "%s -o %s", line, cluster.OneOf(r, "table", "json"))
		if line == "debug check" && cluster.ExitCode(err) == cluster.ExitInconsistent {
			return wrongf("%v", err)
		}
		if code := cluster.ExitCode(err); code != 0 &&
			code <= cluster.ExitUsage { // higher codes are answers, such as "not safe"
			return err
		}
	}
	if !cluster.OneIn(r, 8) {
		return nil
	}
	bundle := c.NewPath("bundle") + ".tar.gz"
	if _, err := c.RunCLI(ctx, r, "debug bundle %s", bundle); err != nil {
		return err
	}
	if _, err := c.Command(ctx, "debug", "replay", bundle); cluster.ExitCode(err) == cluster.ExitInconsistent {
		return wrongf("%v", err)
	}
	return nil
}

func readOnlyCommands(c *cluster.Cluster, r *base.Rand) []string {
	node, ownRange := cluster.OneOf(r, c.Nodes...).Name, 2+r.Int63n(3) // r1 is not in the index
	lines := []string{
		"status --ranges", "node ls", "node matrix", "node safe-to-stop " + node, "keyspace ls", "range ls",
		fmt.Sprint("range show ", ownRange), fmt.Sprint("range why ", ownRange), "op ls --all", "events --limit 50",
		"events --all --node " + node, "policy show", "what-if --stop " + node, "what-if --drain " + node,
		"what-if replicas=3",
		"upgrade status", "config ls", "debug check", "debug records", "debug metrics", "shard-group ls",
	}
	if c.Group != nil {
		shard := c.Group.ShardName(cluster.OneOf(r, c.Group.Shards...))
		lines = append(lines, "shard ls "+cluster.GroupName, "shard-group show "+cluster.GroupName,
			"shard show "+shard, "shard why "+shard)
	}
	if c.Config.Secure {
		lines = append(lines, "ca status", "cert ls", "token ls", "user ls")
	}
	return lines
}
