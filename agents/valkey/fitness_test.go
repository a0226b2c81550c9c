//go:build servers

package valkey_test

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

// wantFewEpochs fails if elections keep following each other. No event can show that they have stopped.
func (c *cluster) wantFewEpochs() {
	c.Helper()
	const observed, maxEpochs = 15 * time.Second, 20
	rig.Sleep(c.Context(), observed)
	for _, m := range c.machines {
		epoch := m.report(0).Epoch
		c.Logf("%s is at epoch %d", m.Name, epoch)
		if epoch > maxEpochs {
			c.Errorf("%s is at epoch %d, want at most %d", m.Name, epoch, maxEpochs)
		}
	}
}

func (c *cluster) createWithoutWaiting() {
	c.Await("the group", func() error {
		_, err := c.Try("shard-group", "create", "valkey", "--storage", "valkey")
		return err
	})
}

//test:ci
func TestAgentsWithoutPasswordReportItAndWait(t *testing.T) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		delete(m.config, "password_file")
		m.MayFailOver()
	}
	c.start()
	c.createWithoutWaiting()
	c.wantFewEpochs()
	c.AwaitOutput("shard show valkey/0", "the agents have no password")
	for _, m := range c.machines {
		m.shutDown()
		m.config["password_file"] = "password"
		m.start()
	}
	c.settle(0)
}

func TestAgentsWithDifferentPasswordsReportIt(t *testing.T) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.Write("password", m.Name)
		m.MayFailOver()
	}
	c.start()
	c.createWithoutWaiting()
	c.wantFewEpochs()
	c.AwaitOutput("shard show valkey/0", "the primary refuses the password of this agent")
}

// otherModule does nothing, but has a name.
const otherModule = `int ValkeyModule_OnLoad(void *ctx, void **argv, int argc) {
	void (*name)(void *, const char *, int, int);
	((int (*)(const char *, void *)) *(void **) ctx)("ValkeyModule_SetModuleAttribs", &name);
	name(ctx, "other", 1, 1);
	return 0;
}`

func TestReplicaThatCouldNotServeIsPassedOver(t *testing.T) {
	for name, c := range map[string]struct {
		spoil func(c *cluster, primary, replica *machine)
		text  string
	}{
		"user": {func(_ *cluster, _, replica *machine) {
			replica.agent("cli", "--", "acl", "setuser", "default", "resetpass")
		}, "lack their declared passwords or rules: default"},
		"maxmemory": {func(_ *cluster, _, replica *machine) {
			replica.agent("cli", "--", "config", "set", "maxmemory", "1")
		}, "would evict keys or refuse writes"},
		"module": {func(c *cluster, primary, replica *machine) {
			primary.Write("other.c", otherModule)
			module := primary.Path("other.so")
			_, err := rig.Output(exec.Command("cc", "-shared", "-fPIC", "-o", module, primary.Path("other.c")))
			c.Must(err)
			for _, m := range []*machine{c.others(primary, replica)[0], primary} {
				m.agent("cli", "--", "module", "load", module)
			}
		}, "lacks these modules of its primary: other"},
	} {
		t.Run(name, func(t *testing.T) {
			cl := newCluster(t, 3)
			for _, m := range cl.machines {
				m.config["parameters"] = map[string]string{"enable-module-command": "local"}
			}
			cl.start()
			cl.create()
			cl.Cairn("policy", "set", "balance=off")
			primary := cl.settle(0)
			spoiled, fit := cl.others(primary)[0], cl.others(primary)[1]
			c.spoil(cl, primary, spoiled)
			cl.AwaitOutput("shard show valkey/0", c.text)
			_, err := cl.Try("shard", "transfer", "valkey/0", "--to", spoiled.Name)
			cl.Must(rig.Contains(fmt.Sprint(err), c.text))
			primary.Kill()
			cl.awaitPrimary(primary, spoiled)
			if warnings := strings.Join(fit.report(0).Warnings, "; "); strings.Contains(warnings, c.text) {
				t.Errorf("the fit copy warns: %s", warnings)
			}
		})
	}
}

func TestReplicaThatRefusesLoginsIsRestarted(t *testing.T) {
	c, primary := startBusyCluster(t)
	replica := c.others(primary)[0]
	replica.agent("cli", "--", "acl", "setuser", "cairn-peer", "off")
	c.AwaitOutput("shard show valkey/0", "cannot log in at "+replica.IP)
	c.Await("the restart", func() error {
		users, _ := replica.tryAgent("cli", "--", "acl", "list")
		return rig.Contains(users, "cairn-peer on")
	})
	c.settle(0)
	c.transfer(replica)
	c.wantKept()
}
