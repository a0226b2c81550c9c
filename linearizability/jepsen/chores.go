package jepsen

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/internal/base"
)

// Chore is a task of an operator or an application that checks its own results, such as taking a backup and restoring
// it. Chores are repeated beside the workloads and the faults, where they may fail, but must never see a wrong result.
// After the last fault, each chore must succeed.
type Chore struct {
	Name  string
	About string // one line
	Needs []Capability
	// Percent applies only to finales (see AllFinales). It is the percentage of scenarios that may draw the chore.
	Percent int64
	// Do returns a *wrongResult if the cluster has violated a guarantee, and any other error if the chore could not
	// finish.
	Do func(ctx context.Context, c *Cluster, r *base.Rand) error
}

// Secure is the capability of a cluster that uses TLS and has users.
const Secure Capability = "secure"

// AllChores returns the chores that can run beside workloads.
func AllChores() []Chore {
	secure := []Capability{Secure}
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
		{Name: "users", About: "grants and revokes roles, certificates and passwords", Needs: secure, Do: manageUsers},
		{Name: "ca", About: "rotates the CA, and manages tokens", Needs: secure, Do: rotateCA},
	}
}

// wrongResult is the error for a violated guarantee. Unlike other errors, it fails the run even during a fault.
type wrongResult struct{ what string }

func (e *wrongResult) Error() string { return e.what }

func wrongf(format string, args ...any) error { return &wrongResult{fmt.Sprintf(format, args...)} }

const (
	// choreInterval scales the random pause between runs of a chore: before run n, the pause is below n*choreInterval.
	// The pauses grow so that a long wait for an operation is not filled with repetitions.
	choreInterval = 2 * time.Second
	// ChoreTimeout limits one run of a chore.
	ChoreTimeout = 10 * time.Minute
)

// startChores repeats each chore until stop is called. stop waits for the current runs. In virtual time, a chore starts
// when a node does something unusual (see AwaitRareStep), and often talks only to that node.
func (r *run) startChores(ctx context.Context, rand *base.Rand) (stop func()) {
	idle, stopped := context.WithCancel(ctx)
	var all sync.WaitGroup
	for _, task := range r.Chores {
		c, rand := r.cluster, base.NewRand(rand.Uint64())
		all.Go(func() {
			for runs := int64(1); Sleep(idle, time.Duration(rand.Int63n(runs*int64(choreInterval)))); runs++ {
				var gateway *Node
				if c.Machines != nil {
					gateway = OneOf(rand, nil, c.AwaitRareStep(idle, rand))
				}
				if idle.Err() == nil {
					_ = task.Run(WithGateway(ctx, gateway), c, rand) // a chore may fail during a fault
				}
			}
		})
	}
	return func() {
		stopped()
		all.Wait()
	}
}

type gatewayKey struct{}

// WithGateway returns a context in which new clients can reach only the gateway. If gateway is nil, they reach all
// nodes.
func WithGateway(ctx context.Context, gateway *Node) context.Context {
	return context.WithValue(ctx, gatewayKey{}, gateway)
}

// ClientEndpoints returns the endpoints and the options for a new client.
func (c *Cluster) ClientEndpoints(ctx context.Context) ([]string, []grpc.DialOption) {
	gateway, _ := ctx.Value(gatewayKey{}).(*Node)
	if gateway == nil {
		return c.Endpoints(), nil
	}
	firewall := func(ctx context.Context, address string) (net.Conn, error) {
		if address != gateway.ClientAddr {
			return nil, syscall.ECONNREFUSED
		}
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	return []string{gateway.ClientAddr}, []grpc.DialOption{grpc.WithContextDialer(firewall)}
}

// Run runs the chore once, and records a wrong result. It returns other errors.
func (chore Chore) Run(ctx context.Context, c *Cluster, rand *base.Rand) error {
	ctx, cancel := c.WithTimeout(ctx, ChoreTimeout)
	defer cancel()
	addresses, _ := c.ClientEndpoints(ctx)
	c.Logger.Info("chore started", "chore", chore.Name, "endpoints", addresses)
	c.ChoresStarted.Add(1)
	err := chore.Do(ctx, c, rand)
	c.ChoresEnded.Add(1)
	c.Logger.Info("chore ended", "chore", chore.Name, "error", err)
	if _, wrong := errors.AsType[*wrongResult](err); wrong {
		c.RecordViolation("chore "+chore.Name, "%v", err)
		return nil
	}
	return err
}

// finishChores runs each chore in the healthy cluster, and then the finale. A virtual cluster must also become idle,
// and stop cleanly.
func (r *run) finishChores(ctx context.Context) {
	c, rand := r.cluster, base.NewRand(r.Seed)
	reportViolations := func() { r.report.addViolations(wholeRun, c.TakeViolations()) }
	defer reportViolations()
	check := func(name string, do func() error) {
		reportViolations()
		if len(r.report.Failures) > 0 {
			return // the cluster may be broken, and then each further check would only wait for its timeout
		}
		if err := do(); err != nil {
			r.report.fail(wholeRun, name, "%v", err)
		}
	}
	if c.Machines != nil && !r.skipIdle {
		check("the cluster becomes idle", func() error { return c.AwaitQuiet(ctx) })
	}
	c.FaultFreeSince.Store(0) // a finale may inject faults
	for _, task := range slices.Concat(r.Chores, r.Finale) {
		check("chore "+task.Name+" succeeds without faults", func() error { return task.Run(ctx, c, rand) })
	}
	if c.Machines != nil {
		check("nodes stop gracefully", c.StopAll)
		for _, stacks := range c.Config.World.Leaks() {
			r.report.fail(wholeRun, "no leaked goroutines", "%s", stacks)
		}
	}
}

// inspect runs some of the read-only commands.
func inspect(ctx context.Context, c *Cluster, r *base.Rand) error {
	for range 4 {
		line := OneOf(r, readOnlyCommands(c, r)...)
		_, err := c.RunCLI(ctx, r, "%s -o %s", line, OneOf(r, "table", "json"))
		if line == "debug check" && ExitCode(err) == ExitInconsistent {
			return wrongf("%v", err)
		}
		if code := ExitCode(err); code != 0 && code <= ExitUsage { // higher codes are answers, such as "not safe"
			return err
		}
	}
	if !OneIn(r, 8) {
		return nil
	}
	bundle := c.NewPath("bundle") + ".tar.gz"
	if _, err := c.RunCLI(ctx, r, "debug bundle %s", bundle); err != nil {
		return err
	}
	if _, err := c.Command(ctx, "replay", bundle); ExitCode(err) == ExitInconsistent {
		return wrongf("%v", err)
	}
	return nil
}

func readOnlyCommands(c *Cluster, r *base.Rand) []string {
	node, ownRange := OneOf(r, c.Nodes...).Name, 2+r.Int63n(3) // r1 is not in the index
	lines := []string{
		"status --ranges", "node ls", "node matrix", "node safe-to-stop " + node, "keyspace ls", "range ls",
		fmt.Sprint("range show ", ownRange), fmt.Sprint("range why ", ownRange), "op ls --all", "events --limit 50",
		"events --node " + node, "policy show", "what-if --stop " + node, "what-if --drain " + node,
		"what-if replicas=3",
		"upgrade status", "config ls", "debug check", "debug records", "debug metrics", "shard-group ls",
	}
	if c.Group != nil {
		shard := c.Group.ShardName(OneOf(r, c.Group.Shards...))
		lines = append(lines, "shard ls "+GroupName, "shard-group show "+GroupName,
			"shard show "+shard, "shard why "+shard)
	}
	if c.Config.Secure {
		lines = append(lines, "ca status", "cert ls", "token ls", "user ls")
	}
	return lines
}
