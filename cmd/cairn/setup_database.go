package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/shard/profile"
)

// databaseSetup is one run of cairn setup NAME. Each step can be repeated.
type databaseSetup struct {
	*installer
	layout  initial.Layout
	values  profile.Values     // without the password
	restore *provision.Restore // nil if the database starts empty

	layoutIsChosen bool // by a flag; otherwise an existing declaration decides

	keys      map[string]string       // of the bucket; set by readKeys
	placement *metapb.PlacementPolicy // that the group has now; set by report
	recovery  *setup.Recovery         // nil if the database has no such secrets, or if their file was moved away
}

func (s *databaseSetup) run(ctx context.Context, noWait bool) error {
	if text, err := os.ReadFile(setup.DeclarationFile); err == nil { // settleDeclaration reports the error
		s.adoptShards(string(text))
	}
	if s.layout.Shards > 0 {
		s.sayf("%s", s.describeShards())
	}
	if err := s.check(ctx, s.checkRepository); err != nil || s.checkOnly {
		return err
	}
	if err := s.found(ctx); err != nil {
		return err
	}
	defer func() { _ = s.conn.Close() }()
	if err := s.awaitAgent(ctx); err != nil {
		return err
	}
	if err := s.storeSecrets(ctx); err != nil {
		return err
	}
	_, err := findShardGroup(ctx, clusterpb.NewClusterClient(s.conn), s.machine.Agent.Group)
	isNew := status.Code(err) == codes.NotFound
	if err != nil && !isNew {
		return err
	}
	file, err := s.settleDeclaration(isNew)
	if err != nil {
		return err
	}
	if r := s.recovery; r != nil && isNew { // the number of shards is settled only now
		r.Shards = s.layout.Shards
		if _, err := r.Write(s.machine.Agent.Name); err != nil {
			return err
		}
	}
	s.warnOfLosses()
	var choices string
	if isNew {
		choices = describeSmallLayouts(s.machine.Agent.Profile)
	}
	if done, err := s.invite(ctx, s.layout.Replicas+s.layout.Witnesses, choices, noWait); done || err != nil {
		return err
	}
	if err := s.createDatabase(cli.WithoutNotices(ctx), file, isNew); err != nil {
		return withExitCode(err)
	}
	if s.layout.Grows { // other machines may have joined before the database existed
		if err := s.grow(ctx); err != nil {
			return err
		}
	}
	return s.report(ctx)
}

// checkRepository checks the repository before the first run has written anything. Later it has this cluster's backups.
func (s *databaseSetup) checkRepository(ctx context.Context) error {
	repository := s.machine.Repository()
	if repository == nil || s.isMember(ctx) {
		return nil
	}
	if err := s.readKeys(); err != nil {
		return err
	}
	secrets := map[string]string{}
	maps.Copy(secrets, s.keys)
	if s.restore != nil {
		secrets[profile.SecretPassphrase] = s.recovery.Passphrase
	}
	switch report, err := s.machine.Ask(ctx, profile.StepRepository, secrets); {
	case err != nil:
		return fmt.Errorf("backup: cannot use %s: %w", repository, err)
	case report.HasBackups && s.restore == nil:
		return fmt.Errorf("backup: %s has the backups of another database: choose another path, "+
			"or restore that database with --recover", repository)
	case !report.HasBackups && s.restore != nil:
		return fmt.Errorf("backup: %s has no backups", repository)
	}
	return nil
}

func (s *databaseSetup) warnOfLosses() {
	if l := s.layout; l.Witnesses > 0 {
		s.sayf("warning: while a copy is down, new commits may be on one disk only")
		s.sayf("%s must join without the database's name and flags, because a witness runs no database",
			cli.Plural(l.Witnesses, "machine", "machines"))
	}
	switch m := s.machine; {
	case m.RestoreFrom != nil:
		s.sayf("warning: this is a clone, which has no backups: only --take-over continues those of a lost cluster")
	case m.Agent.Backups && m.Backup == nil:
		s.sayf("warning: without --backup, nothing can undo a deletion, or the loss of all machines")
	}
}

// createDatabase applies the declaration, unless an earlier run has finished. The operator may have changed the cluster
// since then, and the file would undo that.
func (s *databaseSetup) createDatabase(ctx context.Context, file *declaration.File, isNew bool) error {
	p, group := provision.New(provisionConfig(ctx, s.env, s.conn)), s.machine.Agent.Group
	if isNew {
		if err := os.RemoveAll(setup.SummaryFile); err != nil { // it may be that of an earlier group
			return err
		}
	}
	checkRestored := func(stage provision.Stage) error {
		if s.restore == nil || stage != provision.Created {
			return nil
		}
		return p.CheckRestored(ctx, group, *s.restore)
	}
	if _, err := os.Stat(setup.SummaryFile); err == nil {
		if err := checkRestored(provision.Created); err != nil {
			return err
		}
		s.sayf("the database exists: to change it, use cairn apply -f %s", setup.DeclarationFile)
		return p.AwaitComplete(ctx, group)
	}
	changed, err := p.Provision(ctx, provision.Database{
		Group:         group,
		File:          file,
		HasRepository: s.layout.Backups,
		Restore:       s.restore,
		Reached:       checkRestored,
	})
	s.changed = s.changed || changed
	return err
}

// report prints how to connect, and records that the setup has finished. Only a terminal gets the password.
func (s *databaseSetup) report(ctx context.Context) error {
	agent := s.machine.Agent
	err := provision.New(provisionConfig(ctx, s.env, s.conn)).Await(ctx, func(ctx context.Context) (string, error) {
		policy, err := clusterpb.NewClusterClient(s.conn).GetPolicy(ctx,
			&clusterpb.GetPolicyRequest{Keyspace: agent.Group})
		if err != nil {
			return "", err
		}
		s.placement = policy.Effective.GetPlacement()
		located, err := agent.Locate(ctx, s.conn, s.values)
		s.values = located
		if err == nil && located.Leader == "" {
			return "the database has no " + agent.Terms.Leader, nil
		}
		return "", err
	})
	if err != nil {
		return err
	}
	text, view, err := s.summarize(s.values)
	if err != nil {
		return err
	}
	shown := text
	if r := s.recovery; r != nil {
		private := s.values
		private.Password = r.Password
		withPassword, privateView, err := s.summarize(private)
		if err != nil {
			return err
		}
		r.Connection, r.Restoring = fmt.Sprint(privateView["connection"]), false
		if _, err := r.Write(agent.Name); err != nil {
			return err
		}
		if cli.IsTerminal(s.env.Out) {
			shown = withPassword
		}
	}
	if _, err := setup.WriteFile(setup.SummaryFile, text, 0o644); err != nil {
		return err
	}
	return s.out.Value(view, "%s", shown)
}

// summarize returns the result of the command, as text and for JSON.
func (s *databaseSetup) summarize(v profile.Values) (text string, view map[string]any, err error) {
	expand := func(template string) string {
		text, expandErr := v.Expand(template)
		err = errors.Join(err, expandErr)
		return text
	}
	agent := s.machine.Agent
	text = fmt.Sprint(s.placement.GetReplicas(), " copies are in sync")
	if v.Shards > 0 {
		text = fmt.Sprint(s.placement.GetReplicas(), " copies of each shard are in sync")
	}
	if s.placement.GetReplicas() == 1 {
		text = "The database serves"
	}
	if s.layout.Backups {
		text += ", and the repository has a backup"
	}
	text += ".\n" + describeSingleCopy(s.placement)
	if s.recovery != nil {
		text += "Copy " + setup.RecoveryFile + ", which has the password, to a safe place.\n"
	}
	text += "Clients "
	if v.RootsFile != "" {
		text += "need a copy of " + v.RootsFile + ", and "
	}
	view = map[string]any{"changed": s.changed, "connection": expand(agent.Connection)}
	text += fmt.Sprintf("connect to:\n\n  %s\n", view["connection"])
	for _, name := range slices.Sorted(maps.Keys(agent.OtherConnections)) {
		view[name] = expand(agent.OtherConnections[name])
		text += fmt.Sprintf("  %s\n", view[name])
	}
	for name, addresses := range v.Addresses {
		view[name] = addresses
	}
	if v.Shards > 0 {
		view["shards"] = v.Shards
		text += "\n" + s.describeShards() + "\n"
	}
	if agent.Advice != "" {
		text += "\n" + expand(agent.Advice) + "\n"
	}
	return text, view, err
}
