package preflight

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/shard/profile"
)

var errNoPgBackRest = errors.New("pgBackRest is not installed: apt install pgbackrest")

// pgBackRest runs that program as the user of the servers.
type pgBackRest struct {
	cfg    *conf.Config
	config string // the option that selects its file
	env    []string
}

// pgBackRestOptions returns the options for the repository that the group owns, or else for the one that it reads.
func pgBackRestOptions(cfg *conf.Config) map[string]string {
	return cmp.Or(cfg.Backup, cfg.RestoreFrom, &backup.Config{}).PgBackRest
}

// probeRepository tests the repository, and reports whether it has the backups of a database. If it has, and secrets
// has a passphrase, that must decrypt them.
func probeRepository(ctx context.Context, cfg *conf.Config, secrets map[string]string) (hasBackups bool, _ error) {
	if _, err := exec.LookPath("pgbackrest"); err != nil {
		return false, errNoPgBackRest
	}
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	all := map[string]string{profile.SecretPassphrase: "none"}
	maps.Copy(all, secrets)
	options, err := backup.ResolveSecrets(pgBackRestOptions(cfg), all)
	if err != nil {
		return false, err
	}
	tool := pgBackRest{cfg: cfg, config: "--no-config"}
	for name, value := range options { // unlike the arguments, other users cannot see the environment
		tool.env = append(tool.env, "PGBACKREST_"+strings.ToUpper(strings.ReplaceAll(name, "-", "_"))+"="+value)
	}
	listed, err := tool.probe(ctx)
	if err == nil && listed != "" && secrets[profile.SecretPassphrase] != "" {
		if _, err := tool.run(ctx, "repo-get", path.Join(tool.stanzaDir(), "backup.info")); err != nil {
			return true, fmt.Errorf("the passphrase does not decrypt the backups: %w", err)
		}
	}
	return listed != "", err
}

// probeAsAgent tests the repository with the file that the agent writes as soon as it has the group's secrets.
func probeAsAgent(ctx context.Context, cfg *conf.Config) error {
	file := filepath.Join(cfg.BackupDir(), "pgbackrest.conf")
	if cfg.Backup == nil {
		file = filepath.Join(cfg.RestoreFromDir(), "pgbackrest.conf")
	}
	timeout := time.After(secretsTimeout)
	for _, err := os.Stat(file); err != nil; _, err = os.Stat(file) {
		select {
		case <-time.After(secretsInterval):
		case <-timeout:
			return errors.New("the agent has not received its secrets (see cairn secret ls)")
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	_, err := pgBackRest{cfg: cfg, config: "--config=" + file}.probe(ctx)
	return err
}

// probe lists the backups. If the group owns the repository, it first writes and deletes a file there.
func (p pgBackRest) probe(ctx context.Context) (listed string, _ error) {
	if p.cfg.Backup != nil {
		name := "cairn-probe-" + rand.Text()
		if _, err := p.run(ctx, "repo-put", "--raw", name); err != nil {
			return "", err
		}
		if _, err := p.run(ctx, "repo-rm", name); err != nil {
			return "", err
		}
	}
	return p.run(ctx, "repo-ls", p.stanzaDir())
}

func (p pgBackRest) stanzaDir() string { return path.Join("backup", p.cfg.Group+"-0") }

func (p pgBackRest) run(ctx context.Context, args ...string) (string, error) {
	options := []string{p.config, "--log-level-console=off", "--log-level-stderr=error", "--io-timeout=10"}
	return p.cfg.RunAsUser(ctx, p.env, "pgbackrest", slices.Concat(options, args)...)
}
