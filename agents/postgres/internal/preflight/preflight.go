// Package preflight checks a machine for "cairn setup" and "cairn join", before the agent first runs on it.
package preflight

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"strconv"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// Check answers a request.
func Check(ctx context.Context, cfg *conf.Config, req profile.CheckRequest) (r profile.CheckReport) {
	var err error
	switch req.Step {
	case profile.StepMachine:
		return checkMachine(ctx, cfg)
	case profile.StepClear:
		r.Refuse("ports", disableDebianCluster(ctx, cfg))
	case profile.StepRepository:
		r.HasBackups, err = probeRepository(ctx, cfg, req.Secrets)
		r.Refuse("repository", err)
	case profile.StepJoined:
		r.Refuse("repository", probeAsAgent(ctx, cfg))
	default:
		r.Refuse(string(req.Step), errors.New("this version of cairn-postgres has no such check"))
	}
	return r
}

func checkMachine(ctx context.Context, cfg *conf.Config) (r profile.CheckReport) {
	r.Keys = map[string]string{"bin_dir": cfg.BinDir}
	// The agent looks for its module when it starts.
	programs := server.NewInstallations(server.ProgramsConfig{BinDir: cfg.BinDir, Module: "none"})
	if _, err := programs.Inspect(ctx, cfg.BinDir); err != nil {
		r.Refuse("postgres", fmt.Errorf("%w: install it, or name another directory with --set bin_dir=DIR", err))
	}
	if os.Geteuid() == 0 { // otherwise the servers run as this user, who is trying the demo
		r.Refuse("RemoveIPC", checkRemoveIPC(ctx, cfg.User))
	}
	idle, err := findDebianCluster(ctx, cfg)
	r.Refuse("ports", err)
	if idle != nil {
		r.Obstacle = fmt.Sprintf("Debian's PostgreSQL cluster %s is empty, but has the port %s", idle, idle.port)
	}
	if _, err := exec.LookPath("pgbackrest"); err != nil && len(pgBackRestOptions(cfg)) > 0 {
		r.Refuse("backup", errNoPgBackRest)
	}
	if cfg.WALDirectory == "" {
		return r
	}
	if _, err := cfg.RunAsUser(ctx, nil /* env */, "test", "-w", cfg.WALDirectory+"/."); err != nil {
		r.Refuse("WAL directory", fmt.Errorf("mount %s, and give it to the user %s", cfg.WALDirectory, cfg.User))
	} else {
		r.Directories = []string{cfg.WALDirectory}
	}
	return r
}

// checkRemoveIPC refuses a machine on which a logout of the servers' user would crash them.
func checkRemoveIPC(ctx context.Context, name string) error {
	account, err := user.Lookup(name)
	if err != nil {
		return err
	}
	if uid, _ := strconv.Atoi(account.Uid); process.LogoutRemovesSharedMemory(ctx, uid) {
		return fmt.Errorf("systemd would remove the shared memory of the user %s at each logout: "+
			"set RemoveIPC=no in /etc/systemd/logind.conf", name)
	}
	return nil
}
