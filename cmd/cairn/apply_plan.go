package main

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
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/declaration"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
)

// This file compares a declaration with the cluster. It changes nothing, and records each mistake in applier.problems.

// startPatience is how long a plan waits for an agent or a leader that may just be starting. After that, it continues
// without them, because the declaration may be what repairs them.
const startPatience = 30 * time.Second

// plan returns the steps that make the cluster match the declaration.
func (a *applier) plan(ctx context.Context) ([]applyStep, error) {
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

// fetchGroups returns the shard groups whose creation has ended, by name.
func fetchGroups(ctx context.Context, cl clusterpb.ClusterClient) (map[string]*metapb.ShardGroup, error) {
	resp, err := cl.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
	groups := map[string]*metapb.ShardGroup{}
	for _, k := range resp.GetKeyspaces() {
		if k.ShardGroup != nil && k.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
			groups[k.Name] = k.ShardGroup
		}
	}
	return groups, err
}

// planGroup plans one group. present is nil if the group does not exist.
func (a *applier) planGroup(
	ctx context.Context, g *declaration.Group, present *metapb.ShardGroup,
) (steps []applyStep, err error) {
	var shape []applyStep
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
	a.problems = append(a.problems, a.file.Errorf(path, "%s", a.names.WithNames(fmt.Sprintf(format, args...))))
}

func (a *applier) planPolicy(
	ctx context.Context, group string, want declaration.Policy, path []string,
) ([]applyStep, error) {
	if len(want) == 0 {
		return nil, nil
	}
	scope := policyScope{keyspace: group}
	before, req, err := scope.buildChange(ctx, a.cluster, want.Assignments())
	if err != nil {
		return nil, err
	}
	step := applyStep{what: "set the policy of " + cmp.Or(group, "the cluster")}
	for _, k := range policy.KeysOf(before) {
		if old, now := k.Get(before), k.Get(req.Policy); old != now {
			step.changes = append(step.changes, change{strings.Join(path, ".") + "." + k.Name, old, now, policyCost(k)})
		}
	}
	if len(step.changes) == 0 {
		return nil, nil
	}
	check := proto.CloneOf(req)
	check.DryRun = true
	resp, err := a.cluster.SetPolicy(ctx, check)
	for _, w := range resp.GetWarnings() {
		a.warnf("%s", w)
	}
	step.run = func(ctx context.Context) error {
		_, err := a.cluster.SetPolicy(ctx, req)
		return err
	}
	return []applyStep{step}, a.refusal(path, err)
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

func flagsOf(g *declaration.Group) groupFlags {
	return groupFlags{
		shards:      g.Shards,
		storage:     g.Storage,
		replication: g.Replication,
		follow:      g.Follow,
		partition:   cmp.Or(g.Partition, "modulo"),
	}
}

// planCreation waits until the cluster has the nodes for a new group. It never starts with fewer copies.
func (a *applier) planCreation(ctx context.Context, g *declaration.Group) ([]applyStep, error) {
	flags := flagsOf(g)
	group, problems := flags.group()
	placement, more := firstPlacement(desc.GroupMode(group), g.Policy.Assignments())
	if group.Shards == 0 {
		more = append(more, errors.New("a new group needs storage, shards or partition"))
	}
	if err := errors.Join(append(problems, more...)...); err != nil {
		a.problemf(g.Path(), "%v", err)
		return nil, nil
	}
	if err := checkStorageIsUnderstood(ctx, a.cluster, g.Storage); err != nil {
		return nil, err
	}
	req := &clusterpb.CreateKeyspaceRequest{Name: g.Name, ShardGroup: group, Placement: placement, Storage: g.Storage}
	err := a.await(ctx, 0 /* limit */, func(ctx context.Context) (string, error) {
		reason, err := a.whyNoRoom(ctx, req)
		if a.dryRun && reason != "" {
			a.warnf("the command would wait: %s", reason)
			return "", err
		}
		return reason, err
	})
	a.names = cli.FetchDirectory(ctx, a.cluster)
	step := applyStep{what: "create " + g.Name}
	created := fmt.Sprintf("%s, %s", cmp.Or(g.Storage, "a group"), cli.Plural(int(group.Shards), "shard", "shards"))
	step.changes = []change{{Path: strings.Join(g.Path(), "."), New: created}}
	for _, key := range slices.Sorted(maps.Keys(g.Policy)) {
		step.changes = append(step.changes, change{Path: strings.Join(g.Path("policy", key), "."), New: g.Policy[key]})
	}
	step.run = func(ctx context.Context) error {
		if _, err := a.cluster.CreateKeyspace(ctx, req); err != nil {
			return err
		}
		return newShardWait(a.env, a.cluster, a.silentPrinter()).awaitComplete(ctx, g.Name)
	}
	return []applyStep{step}, a.refusal(g.Path(), err)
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

// whyNotReplicated returns "" if `sys` and the index have three voters.
func (a *applier) whyNotReplicated(ctx context.Context) (string, error) {
	for _, keyspace := range []base.KeyspaceID{base.KeyspaceSys, base.KeyspaceMeta} {
		resp, err := a.cluster.ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: keyspace.String()})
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

// checkShape refuses a change of what was fixed when a group was created.
func (a *applier) checkShape(ctx context.Context, g *declaration.Group, present *metapb.ShardGroup) error {
	is, err := describeGroup(ctx, a.cluster, g.Name, present)
	if err != nil {
		return err
	}
	flags := flagsOf(g)
	if _, problems := flags.group(); errors.Join(problems...) != nil {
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

// stableDocument returns the text of the document that all nodes have, or "".
func stableDocument(ctx context.Context, cl clusterpb.ClusterClient, name string) (string, error) {
	resp, err := getConfig(ctx, cl, name, latestVersion)
	if err == nil && resp.Document.Stable != resp.Document.Latest && resp.Document.Stable != 0 {
		resp, err = getConfig(ctx, cl, name, resp.Document.Stable)
	}
	if status.Code(err) == codes.NotFound || err == nil && resp.Document.Stable == 0 {
		return "", nil
	}
	return resp.GetVersion().GetText(), err
}

// awaitRollout waits for the rollout of an interrupted apply, or of another command. It may fail.
func (a *applier) awaitRollout(ctx context.Context, document string) error {
	return a.await(ctx, 0 /* limit */, func(ctx context.Context) (string, error) {
		op, err := activeRollout(ctx, a.cluster, func(r *metapb.Rollout) bool { return r.Document == document })
		if op == nil {
			return "", err
		}
		reason := fmt.Sprintf("operation %d is rolling out %s: see cairn op show %[1]d", op.OpId, document)
		if a.dryRun {
			a.warnf("the command would wait: %s", reason)
			return "", nil
		}
		return reason, nil
	})
}

func (a *applier) planSettings(ctx context.Context, g *declaration.Group, exists bool) (steps []applyStep, _ error) {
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
	} else if g.Objects == nil && exists {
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
	gates := a.gates
	if !exists { // no server could show a fault yet
		gates = &metapb.RolloutPolicy{Stages: []string{"100%"}, SettleMillis: 1, BakeMillis: 3000, MaxSlowdown: -1}
	}
	latest := stable
	rollOut := func(what, text string) {
		from := latest
		latest = text
		run := func(ctx context.Context) error { return a.rollOut(ctx, g.Name, from, text, gates) }
		steps = append(steps, applyStep{what: what, run: run})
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
		c := change{Path: strings.Join(g.Path("settings", d.Path), "."), Old: d.Old, New: d.New}
		if exists {
			c.Cost = costOf(review, d.Path)
		}
		steps[len(steps)-1].changes = append(steps[len(steps)-1].changes, c)
	}
	return steps, nil
}

// costOf returns the cost of changing the setting at a path of rollout.SettingChange, which may start with an overlay.
func costOf(review *metapb.Review, path string) string {
	path = path[strings.LastIndex(path, " ")+1:]
	for _, cost := range review.Costs {
		if strings.EqualFold(strings.Join(cost.Path, "."), "settings."+path) {
			return cost.Text
		}
	}
	return "reload"
}

// review lets the agents of a group check its declaration, and returns their combined result.
func (a *applier) review(
	ctx context.Context, g *declaration.Group, req *clusterpb.ReviewDeclarationRequest,
) (*metapb.Review, error) {
	var resp *clusterpb.ReviewDeclarationResponse
	began := time.Now()
	err := a.await(ctx, 0 /* limit */, func(ctx context.Context) (_ string, err error) {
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
func (a *applier) planObjects(ctx context.Context, g *declaration.Group, exists bool) ([]applyStep, error) {
	if g.Objects == nil {
		return nil, nil
	}
	step := applyStep{what: "declare the objects of " + g.Name}
	step.run = func(ctx context.Context) error {
		_, err := a.declareObjects(ctx, g, false /* dryRun */)
		if err == nil && len(a.problems) > 0 {
			return errors.Join(a.problems...)
		}
		return err
	}
	var err error
	if exists {
		step.changes, err = a.declareObjects(ctx, g, true /* dryRun */)
	}
	if _, stopped := errors.AsType[*cli.StoppedError](err); !exists || stopped && ctx.Err() == nil {
		step.changes = []change{{Path: strings.Join(g.Path("objects"), "."), New: "as declared"}}
	} else if err != nil || len(step.changes) == 0 {
		return nil, err
	}
	return []applyStep{step}, nil
}

// declareObjects declares the objects of all shards of a group, and returns the distinct changes.
func (a *applier) declareObjects(ctx context.Context, g *declaration.Group, dryRun bool) (changes []change, _ error) {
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
		err := a.await(ctx, patience, func(ctx context.Context) (_ string, err error) {
			resp, err = a.declarations.DeclareObjects(ctx, &clusterpb.DeclareObjectsRequest{
				Group: g.Name, Shard: id, Objects: g.Objects, DryRun: dryRun, DeleteAllOf: a.deleteAllOf,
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
			c := change{Path: strings.Join(g.Path(found.Path...), "."), Old: found.Old, New: found.New}
			if !slices.Contains(changes, c) {
				changes = append(changes, c)
			}
		}
	}
	return changes, nil
}
