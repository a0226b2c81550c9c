package start

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node/shards"
)

// agentRestartInterval is how often supervise checks that the agent runs. It also limits the rate at which a failing
// agent is restarted.
const agentRestartInterval = time.Second

// postgresAgent is the process cairn-postgres, for cairn start --postgres.
type postgresAgent struct {
	program, file string
	group         shards.Group
	separate      bool // a service manager runs the agent, as another user
}

// FindPostgresAgent returns the path of the cairn-postgres that a node starts if it runs the given binary.
func FindPostgresAgent(binary string) (string, error) {
	dir := filepath.Dir(binary)
	for _, name := range []string{filepath.Join(dir, "cairn-postgres"), "cairn-postgres"} {
		if program, err := exec.LookPath(name); err == nil {
			return program, nil
		}
	}
	return "", fmt.Errorf("cairn-postgres is neither in %s nor in PATH: build it with make build", dir)
}

// findPostgresAgent finds the program, and lets it check its configuration file.
func findPostgresAgent(file string) (*postgresAgent, error) {
	self, _ := os.Executable() // after an error, the search falls back to PATH
	return findPostgresAgentOf(self, file)
}

// findPostgresAgentOf is like findPostgresAgent, for a node that runs the given binary.
func findPostgresAgentOf(binary, file string) (a *postgresAgent, err error) {
	a = &postgresAgent{}
	a.program, err = FindPostgresAgent(binary)
	if err != nil {
		return nil, base.SettingErrorf("{postgres}: %v", err)
	}
	a.file, err = filepath.Abs(file)
	if err != nil {
		return nil, err
	}
	var stderr bytes.Buffer
	cmd := exec.Command(a.program, "describe", a.file)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		if message := strings.TrimSpace(strings.TrimPrefix(stderr.String(), "cairn-postgres: ")); message != "" {
			return nil, base.SettingErrorf("{postgres}: %s", message)
		}
		return nil, base.SettingErrorf("{postgres}: %s: %w", cmd, err)
	}
	var description struct {
		shards.Group
		Separate bool
	}
	err = json.Unmarshal(out, &description)
	a.group, a.separate = description.Group, description.Separate
	return a, err
}

// supervise starts the agent whenever none is running, until ctx ends. The agent outlives this process, so that its
// PostgreSQL standbys keep running while Cairn restarts.
func (a *postgresAgent) supervise(ctx context.Context, log *slog.Logger) {
	if a.separate {
		log.Info("the PostgreSQL agent runs as another user, so this node does not start it", "socket", a.group.Socket)
		return
	}
	logFile := filepath.Join(filepath.Dir(a.group.Socket), "agent.log")
	for ctx.Err() == nil {
		notBefore := time.After(agentRestartInterval)
		if conn, err := net.Dial("unix", a.group.Socket); err == nil {
			_ = conn.Close() // an open connection without a gRPC handshake would delay the agent's shutdown
		} else {
			log.Info("starting the PostgreSQL agent", "log", logFile)
			if err := a.run(logFile); ctx.Err() == nil {
				log.Warn("the PostgreSQL agent has exited", "error", err, "log", logFile)
			}
		}
		select {
		case <-notBefore:
		case <-ctx.Done():
		}
	}
}

func (a *postgresAgent) run(logFile string) error {
	out, err := os.OpenFile(logFile, os.O_WRONLY|os.O_CREATE|os.O_APPEND|platform.NoFollow, 0o644)
	if err != nil {
		return err
	}
	defer out.Close()
	cmd := exec.Command(a.program, "run", a.file)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = out, out, platform.OwnSession()
	// PostgreSQL inherits the agent's environment, where a superuser could read the join token.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "CAIRN_") })
	return cmd.Run()
}
