package valkey

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/suite"
)

const (
	agentProgram  = "cairn-valkey"
	password      = "bench"
	managedPort   = "6379"
	unmanagedPort = "6380"
	startTimeout  = 2 * time.Minute
)

const agentConfig = `directory: valkey
listen: %s:` + managedPort + `
user: root
bin_dir: %s
module: %s
password_file: password
parameters: {save: ""}
`

// managedDirective matches the lines of the agent's valkey.conf that an unmanaged server must not have.
var managedDirective = regexp.MustCompile(
	`(?m)^(loadmodule|user|replicaof|dir|port|unixsocket|replica-announce-port) .*\n`)

// servers are the subjects, and the IDs of the processes that manage one of them.
type servers struct {
	managed, unmanaged *primary
	nodes, agents      []int
}

// primary is a server with two replicas.
type primary struct{ name, host, port string }

func (p *primary) String() string { return p.name }

func startServers(ctx context.Context, env *suite.Env) (*servers, error) {
	c, err := startCairn(ctx, env)
	if err != nil {
		return nil, err
	}
	s := &servers{}
	err = poll(ctx, func(ctx context.Context) (err error) {
		for _, node := range c.Nodes {
			s.managed = &primary{suite.Cairn, node.Machine.IP, managedPort}
			if _, err = s.managed.cpuSeconds(ctx); err == nil {
				break
			}
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	s.unmanaged = &primary{"unmanaged", s.managed.host, unmanagedPort}
	for _, node := range c.Nodes {
		var agent int
		text, readErr := os.ReadFile(filepath.Join(node.Dir, "valkey/agent.pid"))
		_, scanErr := fmt.Sscan(string(text), &agent)
		if err := errors.Join(readErr, scanErr, startUnmanaged(node, s.unmanaged)); err != nil {
			return nil, err
		}
		s.nodes, s.agents = append(s.nodes, node.PID()), append(s.agents, agent)
	}
	return s, poll(ctx, func(ctx context.Context) error {
		_, err := s.unmanaged.cpuSeconds(ctx)
		return err
	})
}

func startCairn(ctx context.Context, env *suite.Env) (*suite.Cluster, error) {
	if _, err := exec.LookPath(program("valkey-server")); err != nil {
		return nil, fmt.Errorf("%w; run tools/install-valkey.sh", err)
	}
	agent, buildErr := suite.Build(ctx, agentProgram)
	machines, machinesErr := cluster.NewMachines(ctx, 1, cluster.Size)
	module := filepath.Join(env.Dir, "cairn-valkey.so")
	if err := errors.Join(buildErr, machinesErr); err != nil {
		return nil, err
	}
	if err := cluster.Run(ctx, agent, "install-module", "--output", module); err != nil {
		return nil, err
	}
	c, err := env.Start(ctx, suite.Cairn, cluster.Config{Machines: machines, SetUp: func(node *cluster.Node) error {
		file := filepath.Join(node.Dir, "valkey.yaml")
		node.Flags = []string{"--agent", "program=cairn-valkey,file=" + file}
		config := fmt.Appendf(nil, agentConfig, node.Machine.IP, filepath.Dir(program("valkey-server")), module)
		return errors.Join(
			os.WriteFile(file, config, 0o644),
			os.WriteFile(filepath.Join(node.Dir, "password"), []byte(password), 0o600),
		)
	}})
	if err != nil {
		return nil, err
	}
	return c, poll(ctx, func(ctx context.Context) error {
		return c.CLI(ctx, nil, "shard-group", "create", "valkey", "--storage", "valkey")
	})
}

// startUnmanaged starts a server with the settings of the managed one on the same machine.
func startUnmanaged(node *cluster.Node, p *primary) error {
	managed, err := os.ReadFile(filepath.Join(node.Dir, "valkey/0/valkey.conf"))
	if err != nil {
		return err
	}
	config := fmt.Appendf(managedDirective.ReplaceAll(managed, nil),
		"dir %q\nport %s\nrequirepass %s\nprimaryauth %[3]s\n",
		node.Dir, p.port, password)
	if node.Machine.IP != p.host {
		config = fmt.Appendf(config, "replicaof %s %s\n", p.host, p.port)
	}
	file := filepath.Join(node.Dir, "unmanaged.conf")
	if err := os.WriteFile(file, config, 0o600); err != nil {
		return err
	}
	// Linux shares the CPU between sessions first, and each managed server has its own.
	cmd := node.Machine.Command("setsid", "--wait", "setpriv", "--pdeathsig", "KILL", program("valkey-server"), file)
	_, err = cluster.StartProcess(cmd, filepath.Join(node.Dir, "unmanaged.log"))
	return err
}

// cpuSeconds returns the CPU time of the server. It fails unless that is a primary whose two replicas stream.
func (p *primary) cpuSeconds(ctx context.Context) (total float64, _ error) {
	output, err := cluster.Output(ctx, program("valkey-cli"), "-h", p.host, "-p", p.port, "-a", password,
		"info", "replication", "cpu")
	info := string(output)
	if err != nil || !strings.Contains(info, "role:master") || strings.Count(info, "state=online") != cluster.Size-1 {
		return 0, errors.Join(err, fmt.Errorf("%s:%s is no primary with two replicas: %s", p.host, p.port, info))
	}
	for _, field := range []string{"used_cpu_sys:", "used_cpu_user:"} {
		_, rest, _ := strings.Cut(info, field)
		value, _, _ := strings.Cut(rest, "\r")
		seconds, err := strconv.ParseFloat(value, 64)
		if err != nil {
			return 0, err
		}
		total += seconds
	}
	return total, nil
}

// program returns the path of one of Valkey's programs. Like the tests, it prefers the version that they are pinned to.
func program(name string) string {
	path, err := exec.LookPath(filepath.Join("/opt/valkey/bin", name))
	if err != nil {
		path, _ = exec.LookPath(name) // startCairn reports that Valkey is missing
	}
	return path
}

func poll(ctx context.Context, check func(context.Context) error) error {
	return load.Poll(ctx, 200*time.Millisecond, startTimeout, check)
}
