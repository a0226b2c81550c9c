package declaration

import (
	"fmt"
	"strings"

	"github.com/cairndb/cairn/shard/profile"
)

// Layout is what the user chooses about the group of a new database.
type Layout struct {
	Replicas, Witnesses int
	Backups             bool // the agents have a repository, so the group gets a weekly and a daily backup
}

// First returns the text of the first declaration of a database, from the profile of its agent.
func First(p profile.Profile, v profile.Values, l Layout) (string, error) {
	rest, err := v.Expand(p.Declaration)
	if err != nil {
		return "", fmt.Errorf("the profile of %s: %w", p.Name, err)
	}
	var b strings.Builder
	fmt.Fprintf(&b, "version: %d\ngroups:\n  %s:\n    storage: %s\n", Version, p.Group, p.Name)
	fmt.Fprintf(&b, "    policy:\n      replicas: %d\n", l.Replicas)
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
