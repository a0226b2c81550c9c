//go:build servers

package valkey_test

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// previousBinDir has the minor version before that of binDir. tools/install-valkey.sh installs it.
const previousBinDir = "/opt/valkey-previous/bin"

// TestUpgradePageLosesNoWrite runs the restart of docs/how-to/upgrade-valkey.md, and then again to go back.
func TestUpgradePageLosesNoWrite(t *testing.T) {
	if !disk.Exists(previousBinDir) {
		t.Skip("SKIPPED: needs a second version of Valkey: run tools/install-valkey.sh")
	}
	page, err := os.ReadFile("../../docs/how-to/upgrade-valkey.md")
	restart := regexp.MustCompile(`(?m)^\$ cairn (restart .*)`).FindSubmatch(page)
	if restart == nil {
		t.Fatalf("the page has no restart: %v", err)
	}
	c := newCluster(t, 3)
	install := func(dir string) {
		for _, m := range c.machines {
			c.Must(errors.Join(os.Symlink(dir, m.Path("next")), os.Rename(m.Path("next"), m.Path("bin"))))
		}
	}
	install(previousBinDir)
	for _, m := range c.machines {
		m.config["bin_dir"] = m.Path("bin")
		m.config["parameters"] = map[string]string{"appendonly": "yes"}
		m.Flags = []string{"--restart-command", filepath.Join(tools, "cairn-valkey") + " stop " + m.Path("valkey.yaml")}
	}
	c.start()
	c.create()
	w := c.startWriter()
	for _, dir := range []string{binDir, previousBinDir} {
		before := c.machines[0].info("valkey_version")
		install(dir)
		// Settings that change in the meantime are checked by the new program, and applied to the old one.
		for _, m := range c.machines {
			m.agent("reload")
		}
		for _, m := range c.others(c.settle(0)) {
			c.AwaitOutput("shard transfer valkey/0 --dry-run --to " + m.Name) // it inspects the server
		}
		for _, m := range c.machines {
			if got, warnings := m.info("valkey_version"), m.report(0).Warnings; got != before || len(warnings) > 0 {
				t.Fatalf("before the restart, %s runs %s with the warnings %q, want %s", m.Name, got, warnings, before)
			}
		}
		t.Log(c.Cairn(slices.Concat(strings.Fields(string(restart[1])), fastGates)...))
		c.settle(0)
		for _, m := range c.machines {
			t.Log(m.agent("status"), "full syncs: ", m.info("sync_full"))
			if m.info("valkey_version") == before {
				t.Fatalf("%s still runs %s", m.Name, before)
			}
		}
		w.awaitProgress()
	}
	w.wantAll()
}

func TestSetupRefusesPreviousVersionOnlyForShards(t *testing.T) {
	if !disk.Exists(previousBinDir) {
		t.Skip("SKIPPED: needs a second version of Valkey: run tools/install-valkey.sh")
	}
	self, err := user.Current()
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		dir    string
		shards int
		want   string
	}{
		{previousBinDir, 0, "[]"},
		{previousBinDir, 12, "version 9.1 or later is needed: this machine has 9.0"},
		{binDir, 12, "[]"},
	} {
		cfg := valkey.Config{BinDir: c.dir}
		cfg.User = self.Username
		r := valkey.CheckMachine(t.Context(), cfg, profile.CheckRequest{Step: profile.StepMachine, Shards: c.shards})
		if got := fmt.Sprint(r.Problems); !strings.Contains(got, c.want) {
			t.Errorf("%s with %d shards: got %s, want %s", c.dir, c.shards, got, c.want)
		}
	}
}
