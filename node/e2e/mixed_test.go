package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
)

// nextVersion is the minor version after that of this tree, and nextRelease is a release of it.
var (
	thisVersion, _ = base.ParseRelease(base.Release)
	nextVersion    = base.Version{Major: thisVersion.Major, Minor: thisVersion.Minor + 1}
	nextRelease    = nextVersion.String() + ".1"
)

// buildNext builds the programs of this tree into dir, and lets the linker make them nextRelease.
func buildNext(t *testing.T, dir string) programs {
	t.Helper()
	const module = "github.com/cairndb/cairn"
	build := exec.Command("go", "build", "-ldflags", "-X "+module+"/internal/base.Release="+nextRelease,
		"-o", dir+"/", module+"/cmd/cairn", module+"/examples/shardkv/cmd/shardkv")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build %s: %v\n%s", nextRelease, err, out)
	}
	return programsIn(dir)
}

func (c *cluster) etcdTraffic() *traffic {
	cl := c.client()
	put := func(ctx context.Context, key string) error {
		_, err := cl.Put(ctx, key, key)
		return err
	}
	return startTraffic(c.t, 4, 50*time.Millisecond, put, func(ctx context.Context, key string) (string, error) {
		resp, err := cl.Get(ctx, key)
		if err != nil || len(resp.Kvs) == 0 {
			return "", err
		}
		return string(resp.Kvs[0].Value), nil
	})
}

// clientTraffic writes through Cairn's Go client.
func (c *cluster) clientTraffic() *traffic {
	kv := c.cairnClient(client.Config{}).Keyspace("default")
	put := func(ctx context.Context, key string) error {
		_, err := kv.Put(ctx, "client/"+key, []byte(key))
		return err
	}
	return startTraffic(c.t, 8, 100*time.Millisecond, put, func(ctx context.Context, key string) (string, error) {
		item, _, err := kv.Get(ctx, "client/"+key)
		return string(item.Value), err
	})
}

// replacePrograms restarts a node and its database with another version, as "With your own tools" in
// docs/how-to/upgrade.md describes. The parameter at is the node that receives the request for the hold.
func (c *cluster) replacePrograms(p, at *proc, version programs) {
	c.t.Helper()
	var hold struct {
		ID uint64 `json:"hold_op"`
	}
	c.eventually(2*time.Minute, func() error { // the previous node may not have caught up
		out, err := run(time.Minute, "node", "safe-to-stop", p.name, "--hold", "10m", "-o", "json", "--host", at.addr)
		return errors.Join(err, json.Unmarshal([]byte(out), &hold))
	})
	stop := func(p *proc) {
		if code := p.term(); code != 0 {
			c.t.Errorf("%s: got exit code %d after SIGTERM", p.name, code)
		}
	}
	c.t.Logf("%s: restarting %s", time.Now().Format("15:04:05.000"), p.name)
	stop(p)
	if p.agent == nil { // the database embeds the node
		p.exe = version.shardKV
	} else {
		stop(p.agent)
		p.exe, p.agent.exe = version.cairn, version.shardKV
		p.agent.start()
	}
	p.start()
	c.eventually(time.Minute, func() error {
		_, err := run(time.Minute, "op", "cancel", fmt.Sprint(hold.ID), "--host", p.addr)
		return err
	})
}

// useWholeAPI uses each service through each node, with a watch at the next one.
func (c *cluster) useWholeAPI(name string) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*time.Minute)
	defer cancel()
	for i, p := range c.procs {
		cl, key := c.client(p.addr), fmt.Sprintf("%s/%d", name, i)
		session, err := concurrency.NewSession(cl, concurrency.WithContext(ctx))
		mustDo(c.t, err)
		mustDo(c.t, concurrency.NewMutex(session, name+"-lock").Lock(ctx)) // the previous session has ended
		mustDo(c.t, concurrency.NewElection(session, name+"-election").Campaign(ctx, p.name))
		txn, err := cl.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "=", 0)).
			Then(clientv3.OpPut(key, "v", clientv3.WithLease(session.Lease()))).Commit()
		mustDo(c.t, err)
		events := c.client(c.procs[(i+1)%len(c.procs)].addr).Watch(ctx, key, clientv3.WithRev(txn.Header.Revision))
		mustDo(c.t, session.Close())
		var got []string
		for len(got) < 2 && ctx.Err() == nil {
			for _, e := range (<-events).Events {
				got = append(got, e.Type.String())
			}
		}
		if members, err := cl.MemberList(ctx); fmt.Sprint(got) != "[PUT DELETE]" ||
			err != nil || len(members.Members) != len(c.procs) {
			c.t.Errorf("through %s: got events %v, members %v, error %v", p.name, got, members, err)
		}
		_, err = cl.Compact(ctx, txn.Header.Revision)
		mustDo(c.t, err)
	}
	for i, command := range []string{
		"keyspace create %s --sharded",
		"range split --keyspace %s --key m",
		"range merge --keyspace %s --key a",
		"policy set --keyspace %s replicas=" + fmt.Sprint(len(c.procs)),
		"shard ls orders",
		"events",
		"debug check",
		"snapshot save " + filepath.Join(c.t.TempDir(), "%s"),
		"keyspace drop %s --yes-delete-all-of %s",
	} {
		c.want(c.procs[i%len(c.procs)], strings.Fields(strings.ReplaceAll(command, "%s", name))...)
	}
}

// upgradeUnderLoad takes a cluster from this version to the next one, back, and forward again, and finalizes the
// upgrade. No request of etcd's client, of Cairn's client or of the database's client may fail.
func (c *cluster) upgradeUnderLoad(old, next programs) {
	awaitAllRun := func(release string) {
		c.awaitOutput(fmt.Sprintf(`(?s)(active +%s .*){%d}`, regexp.QuoteMeta(release), len(c.procs)), "status")
	}
	awaitAllRun(base.Release)
	c.wantOutput("exit 0", "shard-group create orders --shards 10 --wait")
	loads := []*traffic{c.etcdTraffic(), c.clientTraffic(), c.databaseTraffic("orders", 4)}

	for i, p := range c.procs {
		c.replacePrograms(p, p, next)
		if i == 1 {
			c.useWholeAPI("up")
			c.wantOutput("exit 0", "debug bundle "+filepath.Join(c.t.TempDir(), "bundle.zip"))
			c.wantOutput(`db\d last ran `+base.Release+".*\nexit 1", "upgrade finalize")
		}
	}
	c.awaitOutput("cluster version "+thisVersion.String()+"; all nodes run .*going back is possible", "upgrade status")
	for i, p := range c.procs {
		c.replacePrograms(p, c.procs[0], old)
		if i == 1 {
			c.useWholeAPI("down")
		}
	}
	awaitAllRun(base.Release)
	for _, p := range c.procs {
		c.replacePrograms(p, p, next)
	}
	c.awaitOutput("cluster version "+nextVersion.String()+" finalized", "upgrade finalize")
	c.setConfig("orders", "commit_delay: 1ms")
	// After this rollout, each node has also learned the version.
	c.roll(fmt.Sprintf("%d of %[1]d nodes changed", len(c.procs)), "config rollout orders --stages 1"+quick)
	c.useWholeAPI("finalized")
	for _, l := range loads {
		l.end()
	}
}

func TestUpgradeOfEmbeddedNodesUnderLoad(t *testing.T) {
	needQuietMachine(t)
	old, next := currentPrograms(t), buildNext(t, t.TempDir())
	old.startDatabase(t, "orders", "orders", "orders").upgradeUnderLoad(old, next)
}

// Five nodes are upgraded together with their agents. After finalizing there is no way back.
func TestUpgradeWithAgentsUnderLoad(t *testing.T) {
	needQuietMachine(t)
	old, next := currentPrograms(t), buildNext(t, t.TempDir())
	c := old.startAgents(t, 5)
	c.upgradeUnderLoad(old, next)

	newcomer := newProc(t, "db6", freeAddrs(t, 1)[0], "--join", c.procs[1].addr)
	c.procs[0].kill()
	for p, want := range map[*proc]string{
		c.procs[0]: "written by a newer version",
		newcomer:   "older than the cluster",
	} {
		p.exe = old.cairn
		p.start()
		if p.wait(time.Minute) != 10 || !strings.Contains(p.log.String(), want) {
			t.Errorf("%s with the previous binary: want exit code 10 and %q", p.name, want)
		}
	}
}

// shortDir returns a directory whose path is short enough for sockets.
func shortDir(t *testing.T) string {
	dir, err := os.MkdirTemp("", "")
	mustDo(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// The launcher takes back a binary that does not start. An upgrade can be cancelled halfway, and a policy finalizes it.
func TestUpgradeByRolloutUnderLoad(t *testing.T) {
	needQuietMachine(t)
	good, broken, binaries := nextRelease, nextVersion.String()+".0", t.TempDir()
	buildNext(t, filepath.Join(binaries, good))
	mustDo(t, os.Mkdir(filepath.Join(binaries, broken), 0o755))
	mustDo(t, os.WriteFile(filepath.Join(binaries, broken, "cairn"),
		[]byte("#!/bin/sh\n[ $1 = version ] && echo cairn "+broken), 0o755))
	c := startCluster(t, 3, "--binaries", binaries)
	load := c.etcdTraffic()
	allRun := func(version string) string {
		return fmt.Sprintf(`(n\d|:\d+|-\d+) +%s .*\n.* %[1]s .*\n.* %[1]s .*\n`, regexp.QuoteMeta(version))
	}

	c.wantOutput("too new for a cluster of version.*\nexit 1", "upgrade start 9.9.9")
	c.roll("has no binary", "upgrade start "+nextVersion.String()+".7")
	c.roll(`could not start .* and runs .* again; rolled back`, "upgrade start "+broken+quick)

	id := fmt.Sprint(c.startOperation(c.procs[0], strings.Fields("upgrade start "+good+quick)...))
	c.awaitOutput(`progress +1 of 3`, "op show "+id)
	c.awaitOutput("exit 0", "op cancel "+id)
	c.awaitOutput(`cancelled; rolled back\n`, "op show "+id)
	c.awaitOutput(allRun(base.Release), "upgrade status")

	c.roll("3 of 3 nodes changed", "upgrade start "+good+quick)
	c.awaitOutput(allRun(good)+".*going back is possible", "upgrade status")
	c.wantOutput("exit 0", "policy set finalize_after=1s")
	c.awaitOutput("cluster version "+nextVersion.String()+"; all nodes run it", "upgrade status")
	c.wantOutput("older than the cluster.*\nexit 1", "upgrade start "+base.Release)
	load.end()
}
