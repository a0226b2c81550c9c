package valkey

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os/exec"

	"github.com/cairndb/cairn/agents/valkey/internal/repository"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// checkBackupTools returns an error if the agent has a repository, and the machine lacks a program for it.
func checkBackupTools(cfg Config) error {
	if cfg.source() == nil {
		return nil
	}
	if _, err := exec.LookPath(repository.Program); err != nil {
		return errors.New("rclone is not installed: apt install rclone")
	}
	if _, err := exec.LookPath(cfg.program(checkProgram)); err != nil {
		return fmt.Errorf("%w: apt install valkey-tools", err)
	}
	return nil
}

// checkRepository answers profile.StepRepository and profile.StepJoined.
func checkRepository(ctx context.Context, cfg Config, req profile.CheckRequest) (r profile.CheckReport) {
	ctx, cancel := context.WithTimeout(ctx, probeRepositoryTimeout)
	defer cancel()
	secrets := req.Secrets
	var err error
	if req.Step == profile.StepJoined {
		secrets, err = awaitSecrets(ctx, cfg)
	}
	if err == nil {
		r.HasBackups, err = probeRepository(ctx, cfg, req.Step, secrets)
	}
	r.Refuse("repository", err)
	return r
}

// awaitSecrets returns the secrets that the running agent has received.
func awaitSecrets(ctx context.Context, cfg Config) (secrets map[string]string, err error) {
	err = tasks.Poll(ctx, func() (bool, error) {
		secrets, err = cfg.readSecrets()
		if err == nil {
			_, err = cfg.source().Open(ctx, cfg.repositoryName(0), secrets, cfg.RunAsUser)
		}
		if errors.Is(err, repository.ErrNoSecret) {
			return false, nil
		}
		return true, err
	})
	if errors.Is(err, context.DeadlineExceeded) {
		return nil, errors.New("the agent has not received its secrets (see cairn secret ls)")
	}
	return secrets, err
}

// probeRepository tests the repository as the user of the servers, and reports whether it has backups. If it has, and
// secrets has a passphrase, that must decrypt them.
func probeRepository(
	ctx context.Context, cfg Config, step profile.Step, secrets map[string]string,
) (hasBackups bool, _ error) {
	all := map[string]string{profile.SecretPassphrase: "none"}
	maps.Copy(all, secrets)
	r, err := cfg.source().Open(ctx, cfg.repositoryName(0), all, cfg.RunAsUser)
	if err != nil {
		return false, err
	}
	if step == profile.StepJoined { // the first machine has created the directory, and this one must share it
		if err := r.CheckExists(ctx); err != nil {
			return false, err
		}
	}
	if cfg.Backup != nil {
		if err := r.CheckWrite(ctx); err != nil {
			return false, err
		}
	}
	if secrets[profile.SecretPassphrase] == "" {
		return r.HasBackups(ctx)
	}
	catalog, err := r.List(ctx)
	return len(catalog.Backups) > 0, err
}
