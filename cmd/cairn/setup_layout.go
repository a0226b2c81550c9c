package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/shard/profile"
)

// This file decides how many copies and shards the database of cairn setup gets, and tells a user with few machines the
// choices.

const declarationHeader = `# yaml-language-server: $schema=/usr/share/cairn/declaration.schema.json
# After a change, run: cairn apply -f ` + setup.DeclarationFile + "\n"

const (
	oneMachineFlags = "--replicas 1"
	witnessFlags    = "--replicas 2 --witnesses 1"

	clusterServesAlready = "With fewer machines, you can stop here. The cluster serves already, and machines can " +
		"join later.\nIt survives the loss of a machine only when it has three.\n"
)

// smallLayoutFlags returns the flags for fewer than three machines with a database.
func smallLayoutFlags(p profile.Profile) []string {
	if p.Witnesses {
		return []string{oneMachineFlags, witnessFlags}
	}
	return []string{oneMachineFlags}
}

func describeSmallLayouts(p profile.Profile) string {
	meanings := map[string]string{
		oneMachineFlags: "start now on one or two machines; there is no failover until a third has joined",
		witnessFlags:    "two machines for the database, and a small third one that only votes",
	}
	var text strings.Builder
	text.WriteString("With fewer machines, stop here, and repeat this command with:\n\n")
	for _, flags := range smallLayoutFlags(p) {
		fmt.Fprintf(&text, "  %-*s  %s\n", len(witnessFlags), flags, meanings[flags])
	}
	return text.String()
}

// describeSingleCopy returns what a database with one voting copy does not survive, or "" for any other.
func describeSingleCopy(p *metapb.PlacementPolicy) string {
	const next = "For a failover, it needs three machines: add one with cairn setup --print-join.\n"
	switch {
	case p.GetReplicas() != 1:
		return ""
	case p.Observers > 0:
		return "It stops with the machine of its first copy. The second copy only follows, and may lag.\n" + next
	}
	return "It has one copy: it stops with this machine, and the loss of the disk loses all that is not in a " +
		"backup.\n" + next
}

func (s *databaseSetup) setShards(n int) {
	s.machine.Shards = n
	s.layout.Shards = n
	s.values.Shards = n
}

// adoptShards takes the number of shards from the declaration of an earlier run, unless --shards or --recover has
// decided it.
func (s *databaseSetup) adoptShards(declared string) {
	if _, group, err := s.parseDeclaration(declared); err == nil && s.layout.Shards == 0 && s.restore == nil {
		s.setShards(initial.ShardsOf(s.machine.Agent.Profile, group))
	}
}

// describeShards returns the ports and the limits of a sharded database.
func (s *databaseSetup) describeShards() string {
	agent, n := s.machine.Agent, s.layout.Shards
	return strings.TrimSpace(fmt.Sprintf("The database has %s, on the ports %d to %d of each machine.\n%s",
		cli.Plural(n, "shard", "shards"), agent.Port, agent.Port+n-1, agent.Sharding.Limits))
}

// grow adds copies to a database that has only one, if there are machines for them.
func (in *installer) grow(ctx context.Context) error {
	p := provision.New(provisionConfig(ctx, in.env, in.conn))
	group, self := in.machine.Agent.Group, identityOf(ctx, in.conn).GetNodeId()
	changed, err := p.Grow(cli.WithoutNotices(ctx), group, max(in.machine.Shards, 1), self)
	in.changed = in.changed || changed
	return err
}

// settleDeclaration returns the declaration, and makes it agree with s.layout. isNew means that there is no group.
func (s *databaseSetup) settleDeclaration(isNew bool) (*declaration.File, error) {
	present, err := os.ReadFile(setup.DeclarationFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	text, err := s.chooseDeclaration(string(present), isNew)
	if err != nil {
		return nil, err
	}
	changed, err := setup.WriteFile(setup.DeclarationFile, text, 0o644)
	if err != nil {
		return nil, err
	}
	s.changed = s.changed || changed
	file, group, err := s.parseDeclaration(text)
	if err == nil && isNew && s.layout.Grows {
		policy := declaration.Policy{"replicas": "1"}
		maps.Copy(policy, group.Policy)
		group.Policy = policy
	}
	return file, err
}

// chooseDeclaration returns the text that the declaration should have. present is its text now, or "". Once the
// operator has edited the file, it stays as it is. Without a flag for the copies, the file decides their number.
func (s *databaseSetup) chooseDeclaration(present string, isNew bool) (string, error) {
	if present == "" {
		return s.firstDeclaration(s.layout)
	}
	_, group, err := s.parseDeclaration(present)
	if err != nil {
		return "", err
	}
	declared := initial.LayoutOf(present, group)
	declared.Backups = s.layout.Backups
	declared.Shards = initial.ShardsOf(s.machine.Agent.Profile, group)
	hasSameCopies := declared.Replicas == s.layout.Replicas && declared.Witnesses == s.layout.Witnesses
	if !s.layoutIsChosen || hasSameCopies {
		shards := s.layout.Shards
		s.layout = declared
		s.layout.Shards = shards
	}
	subject, key := "copies", "its policy"
	switch {
	case s.layout == declared:
		return present, nil
	case s.layout.Shards != declared.Shards && !isNew:
		return "", cli.UsageErrorf("the database exists, and %s declares other shards than the flags: "+
			"their number cannot change", setup.DeclarationFile)
	case s.layout.Shards != declared.Shards:
		subject, key = "shards", "them there"
	case !isNew:
		return "", cli.UsageErrorf("the database exists, and %s declares other copies than the flags: "+
			"omit the flags, or change its policy and run cairn apply", setup.DeclarationFile)
	}
	if unedited, err := s.firstDeclaration(declared); err != nil || present != unedited {
		return "", cmp.Or(err, cli.UsageErrorf("%s declares other %s than the flags, and was edited or written "+
			"for other flags: change %s, or remove the file", setup.DeclarationFile, subject, key))
	}
	return s.firstDeclaration(s.layout)
}

func (s *databaseSetup) firstDeclaration(l initial.Layout) (string, error) {
	text, err := initial.Declaration(s.machine.Agent.Profile, s.values, l)
	return declarationHeader + text, err
}

// parseDeclaration also returns the group of the database, which points into the file.
func (s *databaseSetup) parseDeclaration(text string) (*declaration.File, *declaration.Group, error) {
	file, err := declaration.Parse(setup.DeclarationFile, text)
	if err != nil {
		return nil, nil, err
	}
	i := slices.IndexFunc(file.Groups, func(g declaration.Group) bool { return g.Name == s.machine.Agent.Group })
	if i < 0 {
		return nil, nil, fmt.Errorf("%s does not declare the group %s: add it, or remove the file",
			setup.DeclarationFile, s.machine.Agent.Group)
	}
	return file, &file.Groups[i], nil
}
