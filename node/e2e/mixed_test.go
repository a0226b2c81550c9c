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

	"github.com/cairndb/cairn/internal/base"
)

// previousCommit is release 0.2.1. Every change must keep the upgrade from it working, and the way back.
const previousCommit = "a6389309"

// buildPrevious builds the binary of previousCommit.
func buildPrevious(t *testing.T) string {
	t.Helper()
	if exec.Command("git", "cat-file", "-e", previousCommit).Run() != nil {
		t.Skipf("SKIPPED: this copy of the repository lacks commit %s: run git fetch --unshallow", previousCommit)
	}
	dir := t.TempDir()
	script := fmt.Sprintf(
		"git -C ../.. archive %s | tar -x -C %s && cd %[2]s && CGO_ENABLED=0 go build -trimpath -buildvcs=false ./cmd/cairn",
		previousCommit, dir)
	if out, err := exec.Command("bash", "-o", "pipefail", "-c", script).CombinedOutput(); err != nil {
		t.Fatalf("build %s: %v\n%s", previousCommit, err, out)
	}
	return filepath.Join(dir, "cairn")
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

// replaceBinary restarts a node with another binary as an operator does by hand: hold, drain, restart, uncordon. The
// parameter at is the node that receives the request for the hold.
func (c *cluster) replaceBinary(p, at *proc, exe string) {
	c.t.Helper()
	var hold struct {
		ID uint64 `json:"hold_op"`
	}
	c.eventually(2*time.Minute, func() error { // the previous node may not have caught up
		out, err := run(time.Minute, "node", "safe-to-stop", p.name, "--hold", "10m", "-o", "json", "--host", at.addr)
		return errors.Join(err, json.Unmarshal([]byte(out), &hold))
	})
	c.want(p, "node", "drain", p.name, "--wait")
	if code := p.term(); code != 0 {
		c.t.Errorf("%s: got exit code %d after SIGTERM", p.name, code)
	}
	p.exe = exe
	p.start()
	c.eventually(time.Minute, func() error {
		_, err := run(time.Minute, "node", "uncordon", p.name, "--host", p.addr)
		return err
	})
	c.want(p, "op", "cancel", fmt.Sprint(hold.ID))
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
		"policy set --keyspace %s replicas=5",
		"shard ls orders",
		"events",
		"debug check",
		"snapshot save " + filepath.Join(c.t.TempDir(), "%s"),
		"keyspace drop %s --yes-delete-all-of %s",
	} {
		c.want(c.procs[i%len(c.procs)], strings.Fields(strings.ReplaceAll(command, "%s", name))...)
	}
}

// Five nodes with a database go from the previous version to this one and back, under load. After finalizing there is
// no way back.
func TestUpgradeFromPreviousVersionUnderLoad(t *testing.T) {
	needQuietMachine(t)
	previous := buildPrevious(t)
	c := startAgents(t, 5, previous)
	c.awaitOutput(`(?s)(active +0\.2\.1.*){5}`, "status")
	c.wantOutput("exit 0", "shard-group create orders --shards 10 --wait")
	loads := []*traffic{c.etcdTraffic(), c.databaseTraffic("orders", 4)}

	for i, p := range c.procs {
		if c.replaceBinary(p, p, binary); i == 1 {
			c.useWholeAPI("up")
			c.wantOutput("exit 0", "debug bundle "+filepath.Join(t.TempDir(), "bundle.zip"))
			c.wantOutput(`db\d last ran 0\.2\.1.*\nexit 1`, "upgrade finalize")
		}
	}
	c.awaitOutput(`cluster version 0\.2; all nodes run .*going back is possible`, "upgrade status")
	for i, p := range c.procs {
		if c.replaceBinary(p, c.procs[0], previous); i == 1 {
			c.useWholeAPI("down")
		}
	}
	for _, l := range loads {
		l.end()
	}

	for _, p := range c.procs {
		p.kill()
		p.exe = binary
		p.start()
	}
	c.awaitOutput(`cluster version 0\.3 finalized`, "upgrade finalize")
	c.setConfig("orders", "commit_delay: 1ms")
	// After this rollout, each node has also learned the version.
	c.roll("5 of 5 nodes changed", "config rollout orders --stages 1 --settle 1ms --bake 3s")
	newcomer := newProc(t, "db6", freeAddrs(t, 1)[0], "--join", c.procs[1].addr)
	c.procs[0].kill()
	for p, want := range map[*proc]string{
		c.procs[0]: "written by a newer version",
		newcomer:   "older than the cluster",
	} {
		p.exe = previous
		if p.start(); p.wait(time.Minute) != 10 || !strings.Contains(p.log.String(), want) {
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
	this, _ := base.ParseRelease(base.Release)
	next := base.Version{Major: this.Major, Minor: this.Minor + 1}
	good, broken, binaries := next.String()+".1", next.String()+".0", t.TempDir()
	build := exec.Command("go", "build", "-ldflags", "-X main.version="+good,
		"-o", filepath.Join(binaries, good, "cairn"), "github.com/cairndb/cairn/cmd/cairn")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build %s: %v\n%s", good, err, out)
	}
	mustDo(t, os.Mkdir(filepath.Join(binaries, broken), 0o755))
	mustDo(t, os.WriteFile(filepath.Join(binaries, broken, "cairn"),
		[]byte("#!/bin/sh\n[ $1 = version ] && echo cairn "+broken), 0o755))
	c := startCluster(t, 3, "--binaries", binaries)
	load := c.etcdTraffic()
	allRun := func(version string) string {
		return fmt.Sprintf(`(n\d|:\d+|-\d+) +%s .*\n.* %[1]s .*\n.* %[1]s .*\n`, regexp.QuoteMeta(version))
	}

	c.wantOutput("too new for a cluster of version.*\nexit 1", "upgrade start 9.9.9")
	c.roll("has no binary", "upgrade start "+next.String()+".7")
	c.roll(`could not start .* and runs .* again; rolled back`, "upgrade start "+broken+quick)

	id := fmt.Sprint(c.startOperation(c.procs[0], strings.Fields("upgrade start "+good+quick)...))
	c.awaitOutput(`progress +1 of 3`, "op show "+id)
	c.awaitOutput("exit 0", "op cancel "+id)
	c.awaitOutput(`cancelled; rolled back\n`, "op show "+id)
	c.awaitOutput(allRun(base.Release), "upgrade status")

	c.roll("3 of 3 nodes changed", "upgrade start "+good+quick)
	c.awaitOutput(allRun(good)+".*going back is possible", "upgrade status")
	c.wantOutput("exit 0", "policy set finalize_after=1s")
	c.awaitOutput("cluster version "+next.String()+"; all nodes run it", "upgrade status")
	c.wantOutput("older than the cluster.*\nexit 1", "upgrade start "+base.Release)
	load.end()
}
