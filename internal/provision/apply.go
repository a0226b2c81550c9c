package provision

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/provision/declaration"
)

// Change is a difference between a declaration and the cluster. Scripts rely on its JSON: fields may only be added.
type Change struct {
	Path string `json:"path"`
	Old  string `json:"old"`
	New  string `json:"new"`
	Cost string `json:"cost"` // empty: it takes effect at once
}

// ApplyOptions are the choices of one call of Apply.
type ApplyOptions struct {
	DryRun      bool     // only find the differences
	Later       bool     // with DryRun: the real run follows unattended, so refuse what it would refuse
	DeleteAllOf []string // the objects with data that the user has confirmed to delete, if they are declared absent
	MayWeaken   bool     // the user has confirmed policies that weaken a promise

	hasNoClients bool // the settings only admit the first users to a new database, so they need no gates
}

// step carries out some changes. It can be repeated.
type step struct {
	what    string
	changes []Change
	run     func(context.Context) error
}

// applier is one call of Apply.
type applier struct {
	*Provisioner
	ApplyOptions
	file     *declaration.File
	problems []error // of the declaration
}

// Apply makes the cluster match a declaration, and returns the differences that it has found. It checks the whole file
// before it changes anything, and returns an *InvalidError for mistakes. After a failed rollout it returns a
// *FailedError. Only one call runs in a cluster at a time, and the others wait.
func (p *Provisioner) Apply(ctx context.Context, file *declaration.File, o ApplyOptions) (changes []Change, _ error) {
	a := &applier{Provisioner: p, ApplyOptions: o, file: file}
	if !a.DryRun {
		unlock, err := a.lock(ctx)
		if err != nil {
			return nil, err
		}
		defer unlock()
	}
	steps, err := a.plan(ctx)
	if err != nil {
		return nil, err
	} else if len(a.problems) > 0 {
		return nil, &InvalidError{a.problems}
	}
	for _, s := range steps {
		changes = append(changes, s.changes...)
	}
	if err := a.cfg.Show(changes); err != nil || a.DryRun {
		return changes, err
	}
	for i, s := range steps {
		a.reportf("step %d of %d: %s", i+1, len(steps), s.what)
		if err := s.run(ctx); err != nil {
			a.reportf("stopped at step %d; the steps before it are done", i+1)
			return nil, err
		}
	}
	return changes, nil
}

// lock waits until no other apply runs, and keeps others waiting until unlock is called.
func (a *applier) lock(ctx context.Context) (unlock func(), _ error) {
	req := &clusterpb.LockDeclarationsRequest{Id: rand.Text(), Holder: a.cfg.Author}
	var ttl time.Duration
	err := a.Await(ctx, func(ctx context.Context) (string, error) {
		resp, err := a.declarations.LockDeclarations(ctx, req)
		ttl = time.Duration(resp.GetTtlMicros()) * time.Microsecond
		if resp.GetHeld() {
			return "", nil
		}
		return "another apply or a drill runs, by " + cmp.Or(resp.GetHolder(), "someone else"), err
	})
	if err != nil {
		return nil, err
	}
	renewing, stop := context.WithCancel(ctx)
	var renewer sync.WaitGroup
	renewer.Go(func() {
		_ = await.Loop{Interval: ttl / 5}.Until(renewing, func(ctx context.Context) (bool, error) { // until stop
			_, _ = a.declarations.LockDeclarations(ctx, req) // the lock is advisory
			return false, nil
		})
	})
	return func() {
		stop()
		renewer.Wait()
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), unlockTimeout)
		defer cancel()
		req.Release = true
		_, _ = a.declarations.LockDeclarations(ctx, req) // otherwise the lock expires
	}, nil
}

// rollOut replaces the stable text of a document, and waits until all nodes have the new one.
func (a *applier) rollOut(ctx context.Context, name, from, text string, gates *metapb.RolloutPolicy) error {
	if stable, err := stableDocument(ctx, a.cluster, name); err != nil || stable != from {
		return cmp.Or(err, fmt.Errorf("another rollout has changed the settings of %s: repeat the command", name))
	}
	stored, err := a.cluster.SetConfig(ctx,
		&clusterpb.SetConfigRequest{Name: name, Text: text, Author: a.cfg.Author, Comment: "cairn apply"})
	if err != nil {
		return err
	}
	r := &metapb.Rollout{
		Kind:     metapb.RolloutKind_ROLLOUT_KIND_CONFIG,
		Document: name,
		To:       stored.Document.Latest,
		Policy:   gates,
	}
	started, err := a.cluster.StartOperation(ctx, &clusterpb.StartOperationRequest{
		Operation: &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_ROLLOUT, Rollout: r},
	})
	if err != nil {
		return err
	}
	return a.awaitOperation(ctx, started.Operation.OpId)
}
