package setup

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
)

// ProbeRepository writes and deletes a file in a repository, as the user of the servers, and reports whether it has the
// backups of a database. If it has, the passphrase must decrypt them. secrets has the values by name.
func ProbeRepository(ctx context.Context, r *pgurl.Repository, secrets map[string]string) (hasDatabase bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	var env []string // unlike the arguments, other users cannot see the environment
	for name, value := range r.Options(func(name string) string { return cmp.Or(secrets[name], "none") }) {
		env = append(env, "PGBACKREST_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))+"="+value)
	}
	tool := pgBackRest{config: "--no-config", env: env}
	if err := tool.writeAndDelete(ctx); err != nil {
		return false, err
	}
	stanza := path.Join("backup", postgresGroup+"-0")
	listed, err := tool.run(ctx, "repo-ls", stanza)
	if err == nil && listed != "" && secrets[pgurl.SecretPassphrase] != "" {
		if _, err := tool.run(ctx, "repo-get", path.Join(stanza, "backup.info")); err != nil {
			return true, fmt.Errorf("the passphrase does not decrypt the backups: %w", err)
		}
	}
	return listed != "", err
}

// AgentHasRepository reports whether the agent has configured pgBackRest, for which it needs the group's secrets.
func AgentHasRepository() bool { return exists(agentBackupFile) }

// ProbeAgentRepository writes and deletes a file in the repository, with the settings and the keys of the agent.
func ProbeAgentRepository(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	return pgBackRest{config: "--config=" + agentBackupFile}.writeAndDelete(ctx)
}

// pgBackRest runs that program as the user of the servers.
type pgBackRest struct {
	config string // the option that selects its file
	env    []string
}

func (p pgBackRest) writeAndDelete(ctx context.Context) error {
	name := "cairn-probe-" + rand.Text()
	if _, err := p.run(ctx, "repo-put", "--raw", name); err != nil {
		return err
	}
	_, err := p.run(ctx, "repo-rm", name)
	return err
}

func (p pgBackRest) run(ctx context.Context, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, "runuser", slices.Concat([]string{"-u", "postgres", "--", "pgbackrest",
		p.config, "--log-level-console=off", "--log-level-stderr=error", "--io-timeout=10"}, args)...)
	cmd.Env = append([]string{"PATH=" + os.Getenv("PATH")}, p.env...)
	cmd.WaitDelay = slowSync
	return output(cmd)
}
