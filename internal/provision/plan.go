package provision

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/rollout"
)

// This file compares a declaration with the cluster. It changes nothing, and records each mistake in applier.problems.

// plan returns the steps that make the cluster match the declaration.
func (a *applier) plan(ctx context.Context) ([]step, error) {
	steps, err := a.planPolicy(ctx, "" /* group */, a.file.Policy, []string{"policy"})
	if err != nil {
		return nil, err
	}
	existing, err := fetchGroups(ctx, a.cluster)
	if err != nil {
		return nil, err
	}
	for i := range a.file.Groups {
		g := &a.file.Groups[i]
		more, err := a.planGroup(ctx, g, existing[g.Name])
		if err != nil {
			return nil, err
		}
		steps = append(steps, more...)
	}
	return steps, nil
}

// planGroup plans one group. present is nil if the group does not exist.
func (a *applier) planGroup(
	ctx context.Context, g *declaration.Group, present *metapb.ShardGroup,
) (steps []step, err error) {
	var shape []step
	problems := len(a.problems)
	if present == nil {
		shape, err = a.planCreation(ctx, g)
	} else if err = a.checkShape(ctx, g, present); err == nil {
		shape, err = a.planPolicy(ctx, g.Name, g.Policy, g.Path("policy"))
	}
	if err != nil {
		return nil, err
	}
	settings, err := a.planSettings(ctx, g, present != nil)
	if err != nil || len(a.problems) > problems {
		return nil, err
	}
	objects, err := a.planObjects(ctx, g, present != nil)
	return slices.Concat(settings, shape, objects), err
}

// refusal records an error of the cluster as a problem, if the declaration has caused it. It returns any other error.
func (a *applier) refusal(path []string, err error) error {
	if code := status.Code(err); code == codes.InvalidArgument || code == codes.FailedPrecondition ||
		code == codes.AlreadyExists {
		a.problemf(path, "%s", status.Convert(err).Message())
		return nil
	}
	return err
}

func (a *applier) problemf(path []string, format string, args ...any) {
	a.problems = append(a.problems, a.file.Errorf(path, "%s", a.cfg.Names(fmt.Sprintf(format, args...))))
}

func (a *applier) planPolicy(
	ctx context.Context, group string, want declaration.Policy, path []string,
) ([]step, error) {
	if len(want) == 0 {
		return nil, nil
	}
	current, err := a.cluster.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: group})
	if err != nil {
		return nil, err
	}
	before := current.Stored
	req := &clusterpb.SetPolicyRequest{Keyspace: group, Policy: proto.CloneOf(before)}
	for _, assignment := range want.Assignments() {
		if err := policy.Set(req.Policy, assignment); err != nil {
			a.problemf(path, "%v", err)
		}
	}
	s := step{what: "set the policy of " + cmp.Or(group, "the cluster")}
	for _, k := range policy.Keys() {
		if old, now := k.Get(before), k.Get(req.Policy); old != now {
			old, now = policy.Abbreviate(old), policy.Abbreviate(now)
			s.changes = append(s.changes, Change{strings.Join(path, ".") + "." + k.Name, old, now, policyCost(k)})
		}
	}
	if len(s.changes) == 0 {
		return nil, nil
	}
	check := proto.CloneOf(req)
	check.DryRun = true
	resp, err := a.cluster.SetPolicy(ctx, check)
	for _, w := range resp.GetWarnings() {
		a.warnf("%s", w)
	}
	for _, w := range resp.GetWeakened() {
		if a.MayWeaken || a.DryRun && !a.Later {
			a.warnf("%s", w.What)
		} else {
			a.problemf(path, "%s: confirm with cairn apply --yes, or the chart's value acceptWeakerPromise", w.What)
		}
	}
	s.run = func(ctx context.Context) error {
		_, err := a.cluster.SetPolicy(ctx, req)
		return err
	}
	return []step{s}, a.refusal(path, err)
}

func policyCost(k policy.Key) string {
	switch {
	case k.Name == "leaders":
		return "may switch leaders over"
	case slices.Contains([]string{"replicas", "witnesses", "observers"}, k.Name),
		strings.HasSuffix(k.Name, "constraints"):
		return "may clone or delete copies"
	}
	return ""
}

// planCreation waits until the cluster has the nodes for a new group. It never starts with fewer copies.
func (a *applier) planCreation(ctx context.Context, g *declaration.Group) ([]step, error) {
	group, problems := NewGroup(g)
	placement, more := FirstPlacement(desc.GroupMode(group), g.Policy.Assignments())
	if group.Shards == 0 {
		more = append(more, errors.New("a new group needs storage, shards or partition"))
	}
	if err := errors.Join(append(problems, more...)...); err != nil {
		a.problemf(g.Path(), "%v", err)
		return nil, nil
	}
	req := &clusterpb.CreateKeyspaceRequest{Name: g.Name, ShardGroup: group, Placement: placement, Storage: g.Storage}
	err := a.Await(ctx, func(ctx context.Context) (string, error) {
		reason, err := a.whyNoRoom(ctx, req)
		if a.DryRun && reason != "" {
			a.warnf("the command would wait: %s", reason)
			return "", err
		}
		return reason, err
	})
	s := step{what: "create " + g.Name}
	created := fmt.Sprintf("%s, %d shard", cmp.Or(g.Storage, "a group"), group.Shards)
	if group.Shards > 1 {
		created += "s"
	}
	s.changes = []Change{{Path: strings.Join(g.Path(), "."), New: created}}
	for _, key := range slices.Sorted(maps.Keys(g.Policy)) {
		s.changes = append(s.changes, Change{Path: strings.Join(g.Path("policy", key), "."), New: g.Policy[key]})
	}
	s.run = func(ctx context.Context) error {
		if _, err := a.cluster.CreateKeyspace(ctx, req); err != nil {
			return err
		}
		return a.AwaitComplete(ctx, g.Name)
	}
	return []step{s}, a.refusal(g.Path(), err)
}

// whyNoRoom returns what a new group has to wait for, or "".
func (a *applier) whyNoRoom(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) (string, error) {
	check := proto.CloneOf(req)
	check.DryRun = true
	if _, err := a.cluster.CreateKeyspace(ctx, check); status.Code(err) == codes.FailedPrecondition {
		return status.Convert(err).Message(), nil
	} else if err != nil {
		return "", err
	}
	if req.Placement.Replicas+req.Placement.Witnesses < 3 {
		return "", nil
	}
	return a.whyNotReplicated(ctx) // the group must not depend on the disk of the node that has founded the cluster
}

// checkShape refuses a change of what was fixed when a group was created.
func (a *applier) checkShape(ctx context.Context, g *declaration.Group, present *metapb.ShardGroup) error {
	is, err := describeGroup(ctx, a.cluster, g.Name, present)
	if err != nil {
		return err
	}
	if _, problems := NewGroup(g); errors.Join(problems...) != nil {
		a.problemf(g.Path(), "%v", errors.Join(problems...))
		return nil
	}
	for _, key := range []struct{ name, declared, actual string }{
		{"storage", g.Storage, cmp.Or(is.Storage, g.Storage)},
		{"shards", fmt.Sprint(cmp.Or(g.Shards, present.Shards)), fmt.Sprint(present.Shards)},
		{"replication", g.Replication, desc.GroupMode(present).String()},
		{"partition", g.Partition, cmp.Or(is.Partition, "modulo")},
		{"follow", g.Follow, present.Upstream},
	} {
		if key.declared != "" && key.declared != key.actual {
			a.problemf(g.Path(key.name), "it was fixed as %q when the group was created", key.actual)
		}
	}
	return nil
}

// awaitRollout waits for the rollout of an interrupted apply, or of another command. It may fail.
func (a *applier) awaitRollout(ctx context.Context, document string) error {
	return a.Await(ctx, func(ctx context.Context) (string, error) {
		resp, err := a.cluster.ListOperations(ctx, &clusterpb.ListOperationsRequest{})
		i := slices.IndexFunc(resp.GetOperations(), func(op *metapb.Operation) bool {
			return op.Rollout.GetDocument() == document
		})
		if i < 0 {
			return "", err
		}
		op := resp.Operations[i]
		reason := fmt.Sprintf("operation %d is rolling out %s: see cairn op show %[1]d", op.OpId, document)
		if a.DryRun {
			a.warnf("the command would wait: %s", reason)
			return "", nil
		}
		return reason, nil
	})
}

func (a *applier) planSettings(ctx context.Context, g *declaration.Group, exists bool) (steps []step, _ error) {
	if g.Settings != nil {
		if err := a.awaitRollout(ctx, g.Name); err != nil {
			return nil, err
		}
	}
	stable, err := stableDocument(ctx, a.cluster, g.Name)
	if err != nil {
		return nil, err
	}
	text, err := declaration.Merge(stable, g.Settings)
	if err != nil {
		return nil, err
	}
	differences, err := declaration.Diff(stable, text)
	if err != nil {
		a.problemf(g.Path("settings"), "%v", err)
		return nil, nil
	}
	if len(differences) > 0 { // the document may have a schema
		_, err := a.cluster.SetConfig(ctx, &clusterpb.SetConfigRequest{Name: g.Name, Text: text, DryRun: true})
		if err := a.refusal(g.Path("settings"), err); err != nil {
			return nil, err
		}
	} else if g.Objects == nil && exists && len(rollout.SecretNames([]byte(stable))) == 0 { // a secret may be new
		return nil, nil
	}
	if len(differences) == 0 {
		text = stable
	}
	review, err := a.review(ctx, g, &clusterpb.ReviewDeclarationRequest{
		Group: g.Name, Settings: text, PreviousSettings: stable, Exists: exists, Objects: g.Objects,
	})
	if err != nil || len(differences) == 0 {
		return nil, err
	}
	gates := &metapb.RolloutPolicy{}
	proto.Merge(gates, a.cfg.Gates)
	if !exists || a.hasNoClients { // no client could meet a fault yet
		gates = &metapb.RolloutPolicy{Stages: []string{"100%"}, SettleMillis: 1, BakeMillis: 3000, MaxSlowdown: -1}
	}
	disturbs := func(d rollout.SettingChange) bool { return costOf(review, d.Path) != reloadCost }
	if !exists || !slices.ContainsFunc(differences, disturbs) {
		gates.IgnoreWindow = true // no client notices the rollout
	}
	latest := stable
	rollOut := func(what, text string) {
		from := latest
		latest = text
		run := func(ctx context.Context) error { return a.rollOut(ctx, g.Name, from, text, gates) }
		steps = append(steps, step{what: what, run: run})
	}
	for _, patch := range review.Steps {
		changes, err := declaration.ParseSettings(string(patch))
		between, mergeErr := declaration.Merge(stable, changes)
		if err := errors.Join(err, mergeErr); err != nil {
			return nil, err
		}
		rollOut(fmt.Sprintf("roll out %s to %s", patch, g.Name), between)
	}
	rollOut("roll out the settings of "+g.Name, text)
	for _, d := range differences {
		c := Change{Path: strings.Join(g.Path("settings", d.Path), "."), Old: d.Old, New: d.New}
		if exists {
			c.Cost = costOf(review, d.Path)
		}
		steps[len(steps)-1].changes = append(steps[len(steps)-1].changes, c)
	}
	return steps, nil
}

// reloadCost is the cost of a setting that a server takes over while it runs.
const reloadCost = "reload"

// costOf returns the cost of changing the setting at a path of rollout.SettingChange, which may start with an overlay.
func costOf(review *metapb.Review, path string) string {
	path = path[strings.LastIndex(path, " ")+1:]
	for _, cost := range review.Costs {
		if strings.EqualFold(strings.Join(cost.Path, "."), "settings."+path) {
			return cost.Text
		}
	}
	return reloadCost
}

// review lets the agents of a group check its declaration, and returns their combined result.
func (a *applier) review(
	ctx context.Context, g *declaration.Group, req *clusterpb.ReviewDeclarationRequest,
) (*metapb.Review, error) {
	var resp *clusterpb.ReviewDeclarationResponse
	began := time.Now()
	err := a.Await(ctx, func(ctx context.Context) (_ string, err error) {
		resp, err = a.declarations.ReviewDeclaration(ctx, req)
		nodes := slices.Sorted(maps.Keys(resp.GetUnchecked()))
		if len(nodes) == 0 || req.Exists || time.Since(began) > startPatience {
			return "", err
		}
		return fmt.Sprintf("n%d: %s", nodes[0], resp.Unchecked[nodes[0]]), nil
	})
	if err != nil {
		return nil, err
	}
	for _, node := range slices.Sorted(maps.Keys(resp.Unchecked)) {
		a.warnf("n%d has not checked the declaration of %s: %s", node, g.Name, resp.Unchecked[node])
	}
	if len(resp.Reviews) == 0 && len(resp.Unchecked) > 0 {
		return nil, fmt.Errorf("no node can check the declaration of %s: to change its settings anyway, "+
			"use cairn config rollout", g.Name)
	}
	combined, problems := declaration.Combine(resp.Reviews)
	for _, p := range problems {
		a.problemf(g.Path(p.Path...), "%s", p.Text)
	}
	return combined, nil
}

// planObjects compares the objects of each shard. Without a leader, only the step can find out what is missing.
func (a *applier) planObjects(ctx context.Context, g *declaration.Group, exists bool) ([]step, error) {
	if g.Objects == nil {
		return nil, nil
	}
	s := step{what: "declare the objects of " + g.Name}
	s.run = func(ctx context.Context) error {
		_, err := a.declareObjects(ctx, g, false /* dryRun */)
		if err == nil && len(a.problems) > 0 {
			return errors.Join(a.problems...) // the steps before this one are done, so it is no InvalidError
		}
		return err
	}
	var err error
	if exists {
		s.changes, err = a.declareObjects(ctx, g, true /* dryRun */)
	}
	if _, stopped := errors.AsType[*await.StoppedError](err); !exists || stopped && ctx.Err() == nil {
		s.changes = []Change{{Path: strings.Join(g.Path("objects"), "."), New: "as declared"}}
	} else if err != nil || len(s.changes) == 0 {
		return nil, err
	}
	return []step{s}, nil
}

// declareObjects declares the objects of all shards of a group, and returns the distinct changes.
func (a *applier) declareObjects(ctx context.Context, g *declaration.Group, dryRun bool) (changes []Change, _ error) {
	shards, err := listShardIDs(ctx, a.cluster, g.Name)
	if err != nil {
		return nil, err
	}
	var patience time.Duration
	if dryRun {
		patience = startPatience
	}
	for _, id := range shards {
		var resp *clusterpb.DeclareObjectsResponse
		err := a.awaitWithin(ctx, patience, func(ctx context.Context) (_ string, err error) {
			resp, err = a.declarations.DeclareObjects(ctx, &clusterpb.DeclareObjectsRequest{
				Group: g.Name, Shard: id, Objects: g.Objects, DryRun: dryRun, DeleteAllOf: a.DeleteAllOf,
			})
			return "", err
		})
		if err != nil {
			return nil, err
		}
		if resp.Result == nil {
			a.problemf(g.Path("objects"), "the storage takes no objects")
		}
		for _, p := range resp.Result.GetProblems() {
			a.problemf(g.Path(p.Path...), "%s", p.Text)
		}
		if len(a.problems) > 0 {
			return nil, nil
		}
		for _, found := range resp.Result.Changes {
			c := Change{Path: strings.Join(g.Path(found.Path...), "."), Old: found.Old, New: found.New}
			if !slices.Contains(changes, c) {
				changes = append(changes, c)
			}
		}
	}
	return changes, nil
}
