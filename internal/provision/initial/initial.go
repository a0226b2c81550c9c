// Package initial writes the first declaration of a database. It is separate from package declaration, because a node
// links that package, and must not link the templates of a profile (see docs/dependencies.md).
package initial

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/shard/profile"
)

// Layout is what the user chooses about the group of a new database.
type Layout struct {
	Replicas, Witnesses int
	Backups             bool // the agents have a repository, so the group gets a weekly and a daily backup
	// Grows is set if the single copy is only a start. The declaration then has no number of copies, because applying
	// it later would delete the new ones.
	Grows bool
	// Shards is profile.Values.Shards.
	Shards int
}

const growsComment = "# The policy has no replicas, because cairn join raises them from 1 to 3."

// LayoutOf returns the copies and witnesses that the text of a declaration gives to a new group.
func LayoutOf(text string, g *declaration.Group) Layout {
	if g.Policy["replicas"] == "" && strings.Contains(text, growsComment) {
		return Layout{Replicas: 1, Grows: true}
	}
	replicas, _ := strconv.Atoi(g.Policy["replicas"]) // the value may be missing, or "default"
	witnesses, _ := strconv.Atoi(g.Policy["witnesses"])
	if witnesses > 0 {
		return Layout{Replicas: cmp.Or(replicas, witnesses+1), Witnesses: witnesses}
	}
	return Layout{Replicas: cmp.Or(replicas, 3)}
}

// ShardsOf returns the number of shards if a declaration describes a sharded group of a database, and otherwise 0.
func ShardsOf(p profile.Profile, g *declaration.Group) int {
	if p.Sharding == nil || g.Settings[p.Sharding.Setting] != true {
		return 0
	}
	return int(max(g.Shards, 1))
}

// Declaration returns the text of the first declaration of a database, from the profile of its agent.
func Declaration(p profile.Profile, v profile.Values, l Layout) (string, error) {
	v.Shards = l.Shards
	rest, err := v.Expand(p.Declaration)
	if err != nil {
		return "", fmt.Errorf("the profile of %s: %w", p.Name, err)
	}
	var b strings.Builder
	fmt.Fprintf(&b, "version: %d\ngroups:\n  %s:\n    storage: %s\n", declaration.Version, p.Group, p.Name)
	if l.Shards > 0 {
		fmt.Fprintf(&b, "    shards: %d\n", l.Shards)
	}
	switch {
	case l.Grows && l.Backups:
		fmt.Fprintf(&b, "    %s\n    policy:\n", growsComment)
	case l.Grows:
		fmt.Fprintf(&b, "    %s\n", growsComment)
	default:
		fmt.Fprintf(&b, "    policy:\n      replicas: %d\n", l.Replicas)
	}
	if l.Witnesses > 0 {
		fmt.Fprintf(&b, "      witnesses: %d\n", l.Witnesses)
	}
	if l.Backups {
		b.WriteString("      full_backups: 0 2 * * SUN\n      incremental_backups: 0 2 * * *\n")
	}
	for line := range strings.Lines(rest) {
		if strings.TrimSpace(line) != "" {
			fmt.Fprintf(&b, "    %s\n", strings.TrimRight(line, "\n"))
		}
	}
	return b.String(), nil
}
