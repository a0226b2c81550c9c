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

// This file decides how many copies the database of cairn setup gets, and tells a user with few machines the choices.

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

// grow adds copies to a database that has only one, if there are machines for them.
func (in *installer) grow(ctx context.Context) error {
	p := provision.New(provisionConfig(ctx, in.env, in.conn))
	changed, err := p.Grow(cli.WithoutNotices(ctx), in.machine.Agent.Group, identityOf(ctx, in.conn).GetNodeId())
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
// operator has edited the file, it stays as it is. Without a flag for the layout, the file decides s.layout.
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
	if !s.layoutIsChosen || declared.Replicas == s.layout.Replicas && declared.Witnesses == s.layout.Witnesses {
		s.layout = declared
		return present, nil
	}
	if !isNew {
		return "", cli.UsageErrorf("the database exists, and %s declares other copies than the flags: "+
			"omit the flags, or change its policy and run cairn apply", setup.DeclarationFile)
	}
	if unedited, err := s.firstDeclaration(declared); err != nil || present != unedited {
		return "", cmp.Or(err, cli.UsageErrorf("%s declares other copies than the flags, and was edited or written "+
			"for other flags: change its policy, or remove the file", setup.DeclarationFile))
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
