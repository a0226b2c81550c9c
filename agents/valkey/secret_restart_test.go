//go:build servers

package valkey_test

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

func TestChangedSecretWaitsForRollingRestart(t *testing.T) {
	c := newCluster(t, 3)
	c.Secure = true
	for _, m := range c.machines {
		m.Flags = []string{"--restart-command", filepath.Join(tools, "cairn-valkey") + " stop " + m.Path("valkey.yaml")}
	}
	c.start()
	c.create()
	setSecret := func(value string) {
		c.Await("the secret", func() error {
			_, err := rig.Output(c.Command(value, "secret", "set", "valkey/count"))
			return err
		})
	}
	servers := func() (pids []int) {
		for _, m := range c.machines {
			pids = append(pids, m.pids("valkey/0/server.pid")...)
		}
		return pids
	}
	setSecret("1004")
	const document = `parameters: {databases: "${secret:count}"}`
	_, err := rig.Output(c.Command(document, "config", "set", "valkey", "--file", "-"))
	c.Must(err)
	c.Cairn(append([]string{"config", "rollout", "valkey", "--wait"}, fastGates...)...)
	c.settle(0)
	w, before := c.startWriter(), servers()

	setSecret("1008")
	c.WantAlways("the same servers", func() error {
		if after := servers(); !slices.Equal(after, before) {
			return fmt.Errorf("got the servers %v, want %v", after, before)
		}
		return nil
	})
	c.Await("the advice for all nodes", func() error {
		out, _ := c.Try("config", "status", "valkey") // it fails because of the differences
		return rig.Contains(strings.Replace(out, "cairn restart --all", "", len(c.machines)-1), "cairn restart --all")
	})
	c.Cairn(append([]string{"restart", "--all", "--wait"}, fastGates...)...)
	c.settle(0)
	for _, m := range c.machines {
		c.Must(rig.Contains(m.agent("cli", "config", "get", "databases"), "1008"))
	}
	w.awaitProgress()
	w.wantAll()
}
