package start

import (
	"context"
	"encoding/json"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/installed"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node/shards"
)

// agentRestartInterval is how often supervise checks that the agent runs. It also limits the rate at which a failing
// agent is restarted.
const agentRestartInterval = time.Second

// agentProgram names an agent that the node starts. It has the commands of supervisor.Main.
type agentProgram struct {
	name string // a path, or a name that installed.FindProgram searches for
	file string // the agent's configuration
}

// agentProcess is the process of an agentProgram.
type agentProcess struct {
	program, file string
	group         shards.Group
	separate      bool // a service manager runs the agent, as another user
}

// agentPrograms returns the agents that the node starts.
func (f *startFlags) agentPrograms() []agentProgram {
	_, programs, _ := parseAgents(f.agents) // config reports the error
	return programs
}

// findAgents finds the programs of agents for a node that runs the given binary, or this one if binary is empty. It
// lets each program check its configuration file.
func (f *startFlags) findAgents(binary string, programs []agentProgram) (all []*agentProcess, _ error) {
	if binary == "" {
		binary, _ = os.Executable() // after an error, the search falls back to PATH
	}
	for _, p := range programs {
		a, err := p.describe(binary)
		if err != nil {
			return nil, f.invalid(err)
		}
		all = append(all, a)
	}
	return all, nil
}

// describe runs the command describe of the program. Its errors name the setting.
func (p agentProgram) describe(binary string) (a *agentProcess, err error) {
	defer func() {
		if err != nil {
			err = base.Settings{"agent"}.Errorf("{agent}: %w", err)
		}
	}()
	a = &agentProcess{}
	a.program, err = installed.FindProgram(binary, p.name)
	if err != nil {
		return nil, err
	}
	a.file, err = filepath.Abs(p.file)
	if err != nil {
		return nil, err
	}
	out, err := installed.Run(context.Background(), a.program, nil /* input */, "describe", a.file)
	if err != nil {
		return nil, err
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
// servers keep running while Cairn restarts.
func (a *agentProcess) supervise(ctx context.Context, log *slog.Logger) {
	log = log.With("group", a.group.Name)
	if a.separate {
		log.Info("the agent runs as another user, so this node does not start it", "socket", a.group.Socket)
		return
	}
	logFile := filepath.Join(filepath.Dir(a.group.Socket), "agent.log")
	for ctx.Err() == nil {
		notBefore := time.After(agentRestartInterval)
		if conn, err := net.Dial("unix", a.group.Socket); err == nil {
			_ = conn.Close() // an open connection without a gRPC handshake would delay the agent's shutdown
		} else {
			log.Info("starting the agent", "log", logFile)
			if err := a.run(logFile); ctx.Err() == nil {
				log.Warn("the agent has exited", "error", err, "log", logFile)
			}
		}
		select {
		case <-notBefore:
		case <-ctx.Done():
		}
	}
}

func (a *agentProcess) run(logFile string) error {
	out, err := platform.OpenLog(logFile) // the directory belongs to the agent's user
	if err != nil {
		return err
	}
	defer out.Close()
	cmd := exec.Command(a.program, "run", a.file)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = out, out, platform.OwnSession()
	// The servers inherit the agent's environment, where their administrators could read the join token.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "CAIRN_") })
	return cmd.Run()
}
