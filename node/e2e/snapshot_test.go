package e2e

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

// These tests lose the stores of all nodes, and restore a complete snapshot.

// savedSnapshot is a complete snapshot with its private key.
type savedSnapshot struct{ file, key string }

// newSnapshotKey returns the paths for a snapshot, and its public key.
func newSnapshotKey(t *testing.T) (_ savedSnapshot, recipient string) {
	s := savedSnapshot{filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "key")}
	out, err := run(time.Minute, "snapshot", "keygen", s.key)
	mustDo(t, err)
	return s, strings.TrimSpace(out)
}

func (c *cluster) saveCluster() savedSnapshot {
	s, recipient := newSnapshotKey(c.t)
	c.awaitOutput("(?s)is complete.*exit 0", "snapshot save "+s.file+" --recipient "+recipient)
	return s
}

// loseStores kills all nodes, deletes their stores, and restores a snapshot into that of one node.
func (c *cluster) loseStores(s savedSnapshot, first *proc) {
	c.t.Helper()
	for _, p := range c.procs {
		p.kill()
	}
	for _, p := range c.procs {
		mustDo(c.t, os.RemoveAll(p.store))
	}
	_, err := run(time.Minute, "snapshot", "restore", s.file, "--identity", s.key, "--store", first.store)
	mustDo(c.t, err)
}

// loseStores is cluster.loseStores for the storages in this process, whose slots the new nodes assign again.
func (c *resharded) loseStores(s savedSnapshot, first *proc) {
	c.t.Helper()
	c.cluster.loseStores(s, first)
	for _, storage := range c.storages {
		storage.latest.Clear()
	}
}

// startAgain starts nodes, and waits until they are active.
func (c *cluster) startAgain(procs ...*proc) {
	c.t.Helper()
	for _, p := range procs {
		p.start()
	}
	c.awaitOutput(fmt.Sprintf(`(?s)(active.*){%d}`, len(c.alive())), "node ls")
}

// highestEpoch returns the highest epoch that any storage has accepted.
func (c *resharded) highestEpoch() (highest shard.Epoch) {
	for _, s := range c.storages {
		copies, err := s.Status(c.t.Context())
		mustDo(c.t, err)
		for _, st := range copies {
			highest = max(highest, st.Accepted)
		}
	}
	return highest
}

// leaveBehind kills a node, and moves orders/0 to others. The node's storage keeps a stale copy.
func (c *resharded) leaveBehind(stale int, to string) {
	c.t.Helper()
	c.procs[stale].kill()
	c.awaitOutput(c.procs[stale].name+".*suspect", "node ls")
	c.awaitOutput("exit 0", "shard move orders/0 --wait --to "+to)
	c.wantAllKeys()
}

func TestRestoredClusterFindsMovedAndSplitShards(t *testing.T) {
	c := startPartitioned(t, 5, "--partition key")
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db2,db3 --wait")
	saved := c.saveCluster()
	c.leaveBehind(0, "db2,db3,db4")
	c.whileWriting(func() {
		c.must("shard split orders/0 --key m --wait")
		c.awaitOutput("exit 0", "shard move orders/2 --to db3,db4,db5 --wait")
		c.must("shard split orders/2 --key t --wait")
	})
	c.wantAllKeys()
	formerEpoch := c.highestEpoch()

	c.loseStores(saved, c.procs[0])
	c.startAgain(c.procs[:4]...)
	c.awaitOutput("orders was restored.*\n?.*cairn shard-group rediscover orders", "status")
	c.wantOutput("waits for its copies.*\nexit 1", "shard-group create orders --partition key")
	c.wantOutput("db5 may have copies, but has not joined.*\nexit 1", "shard-group rediscover orders")
	c.startAgain(c.procs[4])
	c.awaitOutput(`(?s)orders/1 +db.*orders/3 +db.*orders/4 +db.*orders/0 +db1 .*has ended.*exit 0`,
		"shard-group rediscover orders --dry-run")
	t.Log(c.cairn("shard-group", "rediscover", "orders", "--wait"))

	c.wantAllKeys() // with the client that has been running all the time
	c.awaitShardIDs(1, 3, 4)
	for _, key := range []string{"a", "n", "z"} {
		if epoch := shard.Epoch(c.routes.Find(key).Epoch); epoch <= formerEpoch {
			t.Errorf("the key %s has the epoch %d, want one above %d", key, epoch, formerEpoch)
		}
	}
	c.awaitOutput("exit 0", "shard move orders/1 --to db1,db2,db3 --wait")
	c.awaitOutput(`db1 +orders/\S+ +orders/0`, "shard kept ls")
	c.awaitOutput("exit 0", "shard split orders/1 --key f --wait")
	c.awaitOutput("exit 0", "shard merge orders/3 --wait")
	c.wantAllKeys()
	c.mustCheck(c.procs[0])
}

// Two of the three copies that are found are stale, so they would be a majority in an ordinary election.
func TestStaleMajorityDoesNotLeadAfterRestore(t *testing.T) {
	c := startPartitioned(t, 5, "--shards 1")
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db2,db3 --wait")
	saved := c.saveCluster()
	c.leaveBehind(0, "db2,db3,db4")
	c.leaveBehind(1, "db3,db4,db5")
	// If db3 has led all the time, the copies that were left behind may still follow it. A new epoch ends that.
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db4")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db3")
	c.wantAllKeys()

	c.loseStores(saved, c.procs[0])
	c.startAgain(c.procs[:3]...)
	const rediscover = "shard-group rediscover orders --without db4,db5"
	c.awaitOutput("exit 0", rediscover+" --accept-data-loss --dry-run")
	c.wantOutput("absent machines may have.*--accept-data-loss.*\nexit 1", rediscover)
	c.storages[2].fault.Store(&storageFault{method: "Fence", before: refuseCall})
	c.must(rediscover + " --accept-data-loss")
	<-time.After(30 * time.Second) // the stale copies must not open an epoch meanwhile
	c.wantOutput("all rediscovered copies must report", "shard show orders/0")
	c.storages[2].fault.Store(nil)
	c.wantAllKeys()
}

// The operator gives up the machines with the newest copies, and they return later.
func TestCopiesThatReturnAfterRediscoveryAreKept(t *testing.T) {
	c := startPartitioned(t, 5, "--partition key")
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db2,db3 --wait")
	c.wantAllKeys()
	replicated := slices.Clone(c.acked)
	c.leaveBehind(0, "db3,db4,db5")
	c.must("shard split orders/0 --key m --wait")
	c.awaitOutput("orders/2", "range ls --keyspace orders")
	saved := c.saveCluster()
	c.wantAllKeys()

	c.loseStores(saved, c.procs[0])
	c.startAgain(c.procs[:2]...)
	const rediscover = "shard-group rediscover orders --without db3,db4,db5"
	c.awaitOutput("exit 0", rediscover+" --accept-data-loss --dry-run")
	c.wantOutput("only older copies of its keys were found.*\nexit 1", rediscover)
	c.must(rediscover + " --accept-data-loss")
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	for _, key := range replicated {
		if _, found, err := c.kv.Get(ctx, key); err != nil || !found {
			t.Fatalf("get %s: found %t, error %v\n%s", key, found, err, c.cairn("events", "--all", "--group", "orders"))
		}
	}
	c.storages[2].fault.Store(&storageFault{method: "Follow", before: refuseCall})
	c.startAgain(c.procs[2:]...)
	// The data must be safe before the storage follows, because a move may end with Drop at any time.
	c.awaitOutput("exit 0", "shard move orders/1 --to db1,db3,db4")
	c.awaitOutput(`db3 +orders/\S+ +orders/1`, "shard kept ls")
}

func TestGroupYoungerThanSnapshotIsRediscovered(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.must("shard split orders/0 --key m --wait")
	c.wantAllKeys()
	empty := startCluster(t, 1)
	saved := empty.saveCluster()
	empty.procs[0].kill()

	c.loseStores(saved, c.procs[0])
	c.startAgain(c.procs...)
	c.awaitOutput("from before the restore.*--rediscover.*\nexit 1", "shard-group create orders --partition key")
	c.awaitOutput("(?s)restored.*exit 0", "shard-group create orders --partition key --rediscover")
	c.awaitOutput("exit 0", "shard-group rediscover orders --wait")
	c.reconnect() // the group has a new identity
	c.wantAllKeys()
}

// The snapshot names both copies as in sync, but only the standby has the later writes.
func TestRestoredClusterFindsOnlyCopyInSync(t *testing.T) {
	c := startWitnessedAgents(t, 2, "")
	saved := c.saveCluster()
	c.copies[0].kill()
	c.agents[0].kill()
	c.awaitInSync(1)
	c.awaitOutput(`orders/0 +led +db2`, "shard ls orders")
	for range 10 {
		c.wantWrites("after the failover", true)
	}

	c.loseStores(saved, c.witness)
	c.agents[0].start()
	c.startAgain(c.witness, c.copies[0])
	c.awaitOutput("(?s)--accept-data-loss.*exit 1", "shard-group rediscover orders --without db2")
	c.startAgain(c.copies[1])
	c.awaitOutput("exit 0", "shard-group rediscover orders --wait")
	c.wantNoLoss()
	c.awaitInSync(2)
	c.eventually(2*time.Minute, func() error { return c.output("exit 0", "status --check") })
}

// The stores are lost between the switch to a backup and its first leader. db1 has missed that switch, so its copy has
// the highest position. The first snapshot is older than the restore, and the second is newer.
func TestReplacedDataDoesNotLeadAfterRediscovery(t *testing.T) {
	c := startPartitioned(t, 3, "--shards 1")
	saved, replacedKey := c.saveCluster(), c.acked[0]
	backup := filepath.Join(t.TempDir(), "backup.json")
	restore := "shard restore orders/0 --latest --option file=" + strings.Repeat("../", 16) + backup
	wantBackup := func(want string) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		got, _, err := c.kv.Get(ctx, "backup")
		mustDo(t, err)
		if _, found, err := c.kv.Get(ctx, replacedKey); found || err != nil || string(got) != want {
			t.Fatalf("got backup %q, want %q; the replaced data is served: %t, error %v", got, want, found, err)
		}
		c.acked = []string{"backup"}
	}
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db2")
	c.procs[0].kill()
	c.awaitOutput("db1.*suspect", "node ls")
	for _, s := range c.storages[1:] {
		s.fault.Store(&storageFault{method: "Fence", before: refuseCall})
	}
	mustDo(t, os.WriteFile(backup, []byte(`{"backup": "1"}`), 0o600))
	c.must(restore)
	for _, s := range c.storages[1:] {
		c.eventually(2*time.Minute, func() error {
			if copies, err := s.Status(t.Context()); err != nil || copies[0].Lineage == 0 {
				return fmt.Errorf("got %+v and the error %v, want a copy that has switched", copies, err)
			}
			return nil
		})
	}

	c.loseStores(saved, c.procs[0])
	for _, s := range c.storages {
		s.fault.Store(nil)
	}
	c.startAgain(c.procs...)
	c.awaitOutput("exit 0", "shard-group rediscover orders --wait")
	wantBackup("1")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	wantBackup("1")
	c.wantOutput("db1 +orders/", "shard kept ls")
	c.wantAllKeys()

	c.loseStores(c.saveCluster(), c.procs[0])
	c.startAgain(c.procs...)
	c.awaitOutput(`orders/0( +db\d \(epoch \d+\),?){3}`, "shard-group rediscover orders --dry-run")
	c.must("shard-group rediscover orders --wait")
	c.wantAllKeys()
	mustDo(t, os.WriteFile(backup, []byte(`{"backup": "2"}`), 0o600))
	c.must(restore + " --wait")
	wantBackup("2")
}

func TestTokensOfOwnersGrowAcrossRestores(t *testing.T) {
	s := newService(t, 3, 3, 4, "")
	s.start(s.procs...)
	s.awaitOwners(s.procs...)
	saved := s.saveCluster()
	for range 2 { // the history of the service checks the tokens
		s.loseStores(saved, s.procs[0])
		s.start(s.procs...)
		s.awaitOwners(s.procs...)
	}
}

// The first node of the restored cluster runs no database, so it has to pass the secret on.
func TestScheduledSnapshotRestoresSecureCluster(t *testing.T) {
	c, addrs, socket := &cluster{t: t}, freeAddrs(t, 3), filepath.Join(shortDir(t), "db2")
	token, err := run(time.Minute, "token", "create", "--bootstrap")
	mustDo(t, err)
	serveFaultyStorage(t, socket, addrs[2])
	db1 := newProc(t, "db1", addrs[0], "--name", "db1", "--secure", "--bootstrap-expect", "1")
	db2 := newProc(t, "db2", addrs[1], "--name", "db2", "--join", addrs[0],
		"--agent", "group=orders,socket="+socket+",endpoint="+addrs[2])
	c.procs = []*proc{db1, db2}
	for _, p := range c.procs {
		p.env = []string{"CAIRN_TOKEN=" + strings.TrimSpace(token)}
		p.start()
	}
	admin := func(pattern, command string) {
		t.Helper()
		c.eventually(2*time.Minute, func() error {
			out, err := run(time.Minute, append(strings.Fields(command), "--host", db1.store)...)
			if err != nil || !regexp.MustCompile(pattern).MatchString(out) {
				return fmt.Errorf("cairn %s: got %q, %v; want %#q", command, out, err, pattern)
			}
			return nil
		})
	}
	files, certificates := t.TempDir(), filepath.Join(t.TempDir(), "app")
	mustDo(t, os.WriteFile(filepath.Join(files, "document"), []byte("colour: green"), 0o600))
	admin("", "user add app --role readwrite --out "+certificates)
	c.eventually(time.Minute, func() error {
		set := exec.Command(binary, "secret", "set", "orders/password", "--host", db1.store)
		set.Stdin = strings.NewReader("correct horse")
		return set.Run()
	})
	admin("", "config set paint -f "+filepath.Join(files, "document"))
	admin("", "keyspace create app --sharded")
	admin("", "policy set --keyspace app split_size=77MiB")
	credentials, err := client.LoadCredentials(certificates)
	mustDo(t, err)
	app := c.cairnClient(client.Config{Credentials: credentials})
	put := func() (revision int64) {
		c.eventually(time.Minute, func() (err error) {
			revision, err = app.Put(t.Context(), "k", []byte("v"))
			return err
		})
		return revision
	}
	put()
	saved, recipient := newSnapshotKey(t)
	dir := t.TempDir()
	admin("", "policy set snapshots=@daily snapshot_dir="+dir+" snapshot_recipients="+recipient)
	saved.file = c.awaitSnapshots(dir, "n1", 1)[0]
	raw, err := os.ReadFile(saved.file)
	mustDo(t, err)
	if strings.Contains(string(raw), "green") {
		t.Error("the snapshot is not encrypted")
	}
	if _, err := run(time.Minute, "snapshot", "status", saved.file); !strings.Contains(fmt.Sprint(err), "--identity") {
		t.Errorf("status without the key: got %v, want advice to give it", err)
	}
	out, err := run(time.Minute, "snapshot", "status", saved.file, "--identity", saved.key)
	t.Log(out, err)
	for range 10 {
		put()
	}
	formerRevision := put()

	db2.kill()
	admin("suspect", "node ls")
	_, err = run(time.Minute, "snapshot", "save", filepath.Join(files, "incomplete"), "--host", db1.store)
	if !strings.Contains(fmt.Sprint(err), "would lack secret/orders/password") {
		t.Errorf("save without the secret's only reader: got %v, want a refusal", err)
	}

	c.loseStores(saved, db1)
	db1.start()
	db2.start()
	admin(`orders/password .*\sdb2\s`, "secret ls")
	admin("green", "config get paint")
	admin("77 ?MiB", "policy show app")
	if revision := put(); revision <= formerRevision { // with the certificates of the lost cluster
		t.Errorf("got the revision %d, want one above %d", revision, formerRevision)
	}
}

// awaitSnapshots waits until a directory has a number of scheduled snapshots of a node, and returns them in order.
func (c *cluster) awaitSnapshots(dir, node string, count int) (paths []string) {
	c.t.Helper()
	c.eventually(3*time.Minute, func() (err error) {
		paths, err = filepath.Glob(filepath.Join(dir, "cairn-*-"+node+".snap.age"))
		if err == nil && len(paths) != count {
			err = fmt.Errorf("got the snapshots %v of %s, want %d", paths, node, count)
		}
		return err
	})
	return paths
}

func TestScheduledSnapshotsAreKeptAndWatched(t *testing.T) {
	needMachines(t) // it takes minutes
	c, dir := startCluster(t, 3), t.TempDir()
	c.waitReplicated(3)
	_, recipient := newSnapshotKey(t)
	c.wantOutput("needs snapshot_recipients.*\nexit [12]", "policy set snapshots=@daily")
	c.want(c.procs[0], "policy", "set", "snapshots=@every 1m", "snapshot_keep=2", "snapshot_dir="+dir,
		"snapshot_recipients="+recipient)
	c.wantOutput(`snapshot_recipients +age1pq1\w{12}… `, "policy show")
	first := c.awaitSnapshots(dir, "n2", 2)[0]
	c.eventually(3*time.Minute, func() error {
		if paths := c.awaitSnapshots(dir, "n2", 2); paths[0] == first {
			return fmt.Errorf("%s is still kept", first)
		}
		return nil
	})
	c.awaitSnapshots(dir, "n1", 2)
	c.awaitSnapshots(dir, "n3", 2)
	c.awaitMetricLine(`cairn_scheduled_snapshot_timestamp_seconds [1-9]`)

	_, otherRecipient := newSnapshotKey(t)
	c.wantOutput("exit 0", "policy set snapshots=@daily snapshot_keep=1 snapshot_recipients="+otherRecipient)
	c.awaitSnapshots(dir, "n1", 3) // the files for the former key stay

	unmounted := filepath.Join(dir, "unmounted")
	c.wantOutput("exit 0", "policy set snapshot_dir="+unmounted)
	c.eventually(3*time.Minute, func() error { return c.output("the scheduled snapshot has failed", "status") })
	t.Log(c.cairn("status"))
	c.awaitMetricLine(`cairn_scheduled_snapshot_failures_total [1-9]`)
	mustDo(t, os.Mkdir(unmounted, 0o700))
	c.eventually(3*time.Minute, func() error {
		if out := c.cairn("status"); strings.Contains(out, "snapshot") {
			return fmt.Errorf("the status still has the warning:\n%s", out)
		}
		return nil
	})
}

// awaitMetricLine waits until the metrics of the first node match a pattern.
func (c *cluster) awaitMetricLine(pattern string) {
	c.t.Helper()
	c.eventually(time.Minute, func() error {
		resp, err := http.Get("http://" + c.procs[0].addr + "/metrics")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if text, err := io.ReadAll(resp.Body); !regexp.MustCompile(pattern).Match(text) {
			return fmt.Errorf("no metric matches %#q (error: %v)", pattern, err)
		}
		return nil
	})
}
