//go:build servers

package valkey_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
)

// The servers outlive the stores of their nodes, and have the data in memory.
func TestRestoredClusterFindsRunningServers(t *testing.T) {
	c := startCluster(t, 3)
	offline := func(args ...string) string {
		out, err := rig.Output(exec.Command(c.Tool("cairn"), args...))
		c.Must(err)
		return strings.TrimSpace(out)
	}
	file, key := filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "key")
	c.Cairn("snapshot", "save", file, "--recipient", offline("snapshot", "keygen", key))
	c.transfer(c.others(c.settle(0))[0])
	c.settle(0)
	c.do("SET", "color", "red")

	for _, m := range c.machines {
		m.StopNode(syscall.SIGKILL)
	}
	for _, m := range c.machines {
		c.Must(os.RemoveAll(m.Path("cairn")))
	}
	first := c.machines[2]
	offline("snapshot", "restore", file, "--identity", key, "--store", first.Path("cairn"))
	first.start()
	c.AwaitOutput("node ls", "active")
	for _, m := range c.others(first) {
		m.start()
	}
	c.AwaitOutput("shard-group rediscover valkey --dry-run")
	t.Log(c.Cairn("shard-group", "rediscover", "valkey", "--wait"))
	c.settle(0)
	if got, err := redis.String(c.do("GET", "color"), nil); got != "red" {
		t.Errorf("got %q and the error %v, want red", got, err)
	}
}
