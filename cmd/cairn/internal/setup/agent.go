package setup

import (
	"net"
	"path/filepath"
)

// Agent has the names and ports in which the agents of the package differ.
type Agent struct {
	Group     string // the name of the shard group with the database
	RootsFile string // with which clients verify the servers

	name       string // of the storage, of its key in NodeFile, and of its flag
	port       string // of the server
	healthPort string
}

const (
	postgresGroup = "pg"
	postgresPort  = "5432"
	valkeyPort    = "6379"
	sentinelPort  = "26379"
)

func postgresAgent() *Agent {
	return &Agent{
		Group:      postgresGroup,
		RootsFile:  "/etc/cairn/pg-ca.crt",
		name:       "postgres",
		port:       postgresPort,
		healthPort: "8008",
	}
}

func valkeyAgent() *Agent {
	return &Agent{
		Group:      "valkey",
		RootsFile:  "/etc/cairn/valkey-ca.crt",
		name:       "valkey",
		port:       valkeyPort,
		healthPort: "8009",
	}
}

// Agent returns the agent of the machine, or nil if the machine runs no database.
func (m *Machine) Agent() *Agent {
	switch {
	case m.Postgres != 0:
		return postgresAgent()
	case m.Valkey != "":
		return valkeyAgent()
	}
	return nil
}

// Answers reports whether the agent has started.
func (a *Agent) Answers() bool {
	conn, err := net.Dial("unix", filepath.Join(a.directory(), "agent.sock"))
	return err == nil && conn.Close() == nil
}

// program is also the name of the unit.
func (a *Agent) program() string { return "cairn-" + a.name }

func (a *Agent) file() string { return "/etc/cairn/" + a.name + ".yaml" }

func (a *Agent) directory() string { return "/var/lib/" + a.program() }

func (a *Agent) dropInFile() string {
	return "/etc/systemd/system/" + a.program() + ".service.d/virtual-ip.conf"
}
