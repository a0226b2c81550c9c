// Package provision makes a cluster match a declaration, and creates or restores a database. cairn apply, cairn setup,
// cairn demo and the sidecar of the Helm chart all call it. It knows no database: the agents check the settings and the
// objects, and they read the backups.
//
// Every call can be interrupted and repeated, also by another process, because the cluster has all the state.
//
//	declaration/  the format of the file
//	apply.go      applies a declaration, step by step
//	plan.go       finds those steps
//	group.go      converts between a group's declaration and its records
//	export.go     describes a cluster as a declaration
//	database.go   creates a database, empty or from backups
//	restore.go    restores the shards of a new database
//	grow.go       adds copies to a database that has started on one machine
package provision

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/replacement"
)

// Config has the connection to the cluster, and the ways to the user. Only Conn is required.
type Config struct {
	Conn   grpc.ClientConnInterface // of an admin
	Author string                   // for the history of documents, and for those who wait for the lock
	Gates  *metapb.RolloutPolicy    // of the rollouts of settings; nil: the defaults

	// Names replaces the IDs in a text of the cluster, such as n3, by names.
	Names func(text string) string
	// Report receives the progress and the warnings, one line at a time.
	Report func(line string)
	// Show receives the differences before they are applied. An error stops the call.
	Show func([]Change) error
}

// EnsureDefaults fills in the functions that are nil.
func (c *Config) EnsureDefaults() {
	if c.Names == nil {
		c.Names = func(text string) string { return text }
	}
	if c.Report == nil {
		c.Report = func(string) {}
	}
	if c.Show == nil {
		c.Show = func([]Change) error { return nil }
	}
}

// InvalidError lists the mistakes of a declaration or of a Database. A repetition would find them again.
type InvalidError struct{ Problems []error }

func (e *InvalidError) Error() string { return errors.Join(e.Problems...).Error() }

// FailedError means that a rollout or a restore has run and failed, or was cancelled. The steps before it are done.
type FailedError struct {
	Operation uint64
	Outcome   string
}

func (e *FailedError) Error() string {
	return fmt.Sprintf("operation %d did not succeed: %s", e.Operation, e.Outcome)
}

// Provisioner changes one cluster. It is not safe for concurrent use. Its methods wait until their context ends, or
// until the cluster has been unavailable for half a minute.
type Provisioner struct {
	cfg          Config
	cluster      clusterpb.ClusterClient
	declarations clusterpb.DeclarationsClient

	lastWait string // the last reason for waiting that was reported
}

// New returns a Provisioner. It makes no request.
func New(cfg Config) *Provisioner {
	cfg.EnsureDefaults()
	return &Provisioner{
		cfg:          cfg,
		cluster:      clusterpb.NewClusterClient(cfg.Conn),
		declarations: clusterpb.NewDeclarationsClient(cfg.Conn),
	}
}

// Await polls until check returns no reason for waiting, and reports each new reason. It also waits while the cluster
// is unavailable. If it stops waiting, it returns an *await.StoppedError with the last reason.
func (p *Provisioner) Await(ctx context.Context, check func(context.Context) (reason string, _ error)) error {
	return p.awaitWithin(ctx, 0 /* limit */, check)
}

// AwaitReplicated waits until the cluster's own metadata has three voters.
func (p *Provisioner) AwaitReplicated(ctx context.Context) error {
	return p.Await(ctx, p.whyNotReplicated)
}

// AwaitComplete waits until all shards of a group serve, and all their copies have caught up.
func (p *Provisioner) AwaitComplete(ctx context.Context, group string) error {
	return p.shardWait().Complete(ctx, group)
}

func (p *Provisioner) shardWait() *await.Shards {
	return await.NewShards(p.cluster, p.cfg.Names, p.cfg.Report)
}

// awaitWithin is like Await, but stops after a limit, unless that is 0.
func (p *Provisioner) awaitWithin(
	ctx context.Context, limit time.Duration, check func(context.Context) (string, error),
) error {
	var reason string
	wait := await.Loop{Limit: limit, Interval: pollInterval}
	err := wait.Until(ctx, func(ctx context.Context) (done bool, err error) {
		reason, err = check(ctx)
		if status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded {
			reason, err = status.Convert(err).Message(), await.Retryable(err)
		} else if err != nil {
			return false, err
		}
		if reason != "" && reason != p.lastWait {
			p.lastWait = reason
			p.reportf("waiting: %s", reason)
		}
		return reason == "", err
	})
	if stopped, ok := errors.AsType[*await.StoppedError](err); ok && !stopped.PollsFailed {
		stopped.Cause = errors.New(p.lastWait)
	}
	return err
}

// whyNotReplicated returns "" if `sys` and the index have three voters.
func (p *Provisioner) whyNotReplicated(ctx context.Context) (string, error) {
	for _, keyspace := range []base.KeyspaceID{base.KeyspaceSys, base.KeyspaceMeta} {
		resp, err := p.cluster.ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: keyspace.String()})
		if err != nil {
			return "", err
		}
		for _, r := range resp.Ranges {
			voters := slices.DeleteFunc(slices.Clone(r.Descriptor_.Replicas), func(r *metapb.Replica) bool {
				return r.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER
			})
			if len(voters) < 3 {
				return "the cluster is copying its own metadata to three nodes", nil
			}
		}
	}
	return "", nil
}

// awaitOperation reports the progress of an operation until it has ended. It returns a *FailedError unless the
// operation has succeeded.
func (p *Provisioner) awaitOperation(ctx context.Context, id uint64) error {
	var reported [3]string
	last, err := await.Operation(ctx, p.cluster, id, 0 /* limit */, func(op *metapb.Operation) {
		stage := replacement.Stage(op.Replacement)
		if op.Waiting != "" {
			stage = strings.TrimSpace(cmp.Or(op.Rollout.GetStage(), stage) + "  " + op.Waiting)
		}
		for i, news := range [3]string{op.Rollout.GetVerdict(), op.Rollout.GetFailure(), stage} {
			if news != "" && news != reported[i] {
				reported[i] = news
				p.reportf("operation %d: %s", id, news)
			}
		}
	})
	if err == nil && last.State != metapb.OperationState_OPERATION_STATE_DONE {
		return &FailedError{Operation: id, Outcome: p.cfg.Names(last.Outcome)}
	}
	return err
}

func (p *Provisioner) reportf(format string, args ...any) {
	p.cfg.Report(p.cfg.Names(fmt.Sprintf(format, args...)))
}

func (p *Provisioner) warnf(format string, args ...any) { p.reportf("warning: "+format, args...) }
