package conf

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
)

var (
	// secretOption matches a secret option of Barman or pgBackRest, in YAML or in pgBackRest's own format. A
	// reference to a secret of the cluster does not match.
	secretOption = regexp.MustCompile(
		`(?m)^[^#\n]*\b(repo\d*-(s3-key|s3-key-secret|s3-token|s3-sse-customer-key|azure-key|cipher-pass|` +
			`sftp-private-key-passphrase)|secret_access_key)["']?\s*[:=]\s*["']?[^$"'\s]`)
	// secretVariable matches a literal value for a variable such as AWS_SECRET_ACCESS_KEY, in a shell command.
	secretVariable = regexp.MustCompile(
		`\b[A-Z0-9_]*(SECRET|ACCESS_KEY|STORAGE_KEY|SODIUM_KEY|PASSWORD|PASSPHRASE|_PASS|TOKEN)=["']?[\w+/]`)
)

// ExposedSecrets describes the secrets of the backup tool or the hook that every account can read, or returns "".
// user is the account of the servers.
func (c *Config) ExposedSecrets(user string) string {
	files, commands := []string{c.File()}, []string{c.OnRoleChange, c.Parameters["archive_command"]}
	for _, tool := range []*backup.Config{c.Backup, c.RestoreFrom} {
		if tool == nil {
			continue
		}
		files = append(files, tool.PgBackRest["config"])
		if t := tool.Commands; t != nil {
			commands = append(commands, t.Archive, t.Fetch, t.Backup, t.List, t.Restore)
		}
	}
	var problems []string
	for _, path := range files {
		if !IsPublic(path) {
			continue
		}
		content, _ := os.ReadFile(path) // if the agent cannot read the file, then not every account can
		if !secretOption.Match(content) {
			continue
		}
		assign := "chown " + user // outside the agent's unit, this user lacks the group cairn-agent
		if path == c.File() {
			assign = "chgrp cairn-agent" // the node reads this file too
		}
		problems = append(problems, fmt.Sprintf("every account on this machine can read the repository's keys "+
			"in %s: run %s %s && chmod 640 %[3]s, and change the keys", path, assign, backup.ShellWords(path)))
	}
	if match := secretVariable.FindString(strings.Join(commands, "\n")); match != "" {
		name, _, _ := strings.Cut(match, "=")
		problems = append(problems, fmt.Sprintf("a command in the agent's file contains the value of %s, which every "+
			"account on this machine sees in the list of processes: put the value into a file that only the user %s "+
			"can read, write %[1]s=$(cat FILE) in the command, and restart the agent", name, user))
	}
	return strings.Join(problems, "; ")
}

// IsPublic reports whether a file exists, and every account may read it.
func IsPublic(path string) bool {
	if path == "" {
		return false
	}
	path, err := filepath.EvalSymlinks(path)
	if err != nil {
		return false
	}
	for needed := os.FileMode(0o004); ; needed, path = 0o001, filepath.Dir(path) {
		if info, err := os.Stat(path); err != nil || info.Mode()&needed == 0 {
			return false
		} else if path == filepath.Dir(path) {
			return true
		}
	}
}
