//go:build servers

package valkey_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/profile"
)

const passphrase = "correct horse"

// listedBackup is an element of the output of cairn shard backup ls.
type listedBackup struct {
	Name, Kind, Finished string
	Outdated, Damaged    bool
}

// addRepository gives all machines the same directory as their repository.
func (c *cluster) addRepository() {
	if _, err := exec.LookPath("rclone"); err != nil {
		c.Fatal("rclone is not installed: apt install rclone")
	}
	c.Must(os.Mkdir(c.repository(), 0o755))
	for _, m := range c.machines {
		m.config["backup"] = map[string]any{"url": c.repository()}
	}
}

func (c *cluster) repository() string { return filepath.Join(c.Dir, "repository") }

// startWithBackups starts a secure cluster with a repository, and creates the group with further arguments.
func (c *cluster) startWithBackups(args ...string) {
	c.Secure = true
	c.start()
	c.Await("the secret", func() error {
		_, err := rig.Output(c.Command(passphrase+"\n", "secret", "set", "valkey/"+profile.SecretPassphrase))
		return err
	})
	c.Cairn("policy", "set", "balance=off")
	c.create(args...)
}

func (c *cluster) backups(shard string) (all []listedBackup) {
	c.Helper()
	c.Must(json.Unmarshal([]byte(c.Cairn("shard", "backup", "ls", shard, "-o", "json")), &all))
	return all
}

// backUp takes a backup of a shard, and returns it.
func (c *cluster) backUp(shard string) listedBackup {
	c.Helper()
	c.Log(c.Cairn("shard", "backup", "create", shard, "--wait"))
	all := c.backups(shard)
	return all[len(all)-1]
}

// wantFailure runs a command of cairn, which must fail and print a text.
func (c *cluster) wantFailure(text string, args ...string) {
	c.Helper()
	out, err := c.Try(args...)
	if err == nil || !strings.Contains(fmt.Sprint(out, err), text) {
		c.Fatalf("cairn %s: got %q and the error %v, want a failure with %q", args, out, err, text)
	}
	c.Log(err)
}

func (c *cluster) wantValue(key, want string) {
	c.Helper()
	if got, _ := redis.String(c.do("GET", key), nil); got != want {
		c.Fatalf("got %q for the key %s, want %q", got, key, want)
	}
}

// wantNoScratch waits until no machine has the files of a backup, a restore or a drill.
func (c *cluster) wantNoScratch() {
	c.Helper()
	c.Await("the removal of temporary files", func() error {
		for _, pattern := range []string{"*/*staged*", "*/drill*", "*/data/uploading*"} {
			if found, _ := filepath.Glob(filepath.Join(c.Dir, "*", "valkey", pattern)); len(found) > 0 {
				return fmt.Errorf("found %s", found)
			}
		}
		return nil
	})
}

//test:ci
func TestBackupIsDrilledAndRestored(t *testing.T) {
	c := newCluster(t, 3)
	c.addRepository()
	for _, m := range c.machines {
		m.config["parameters"] = map[string]string{"appendonly": "yes"}
	}
	c.startWithBackups()
	c.do("SET", "order", "paid in full")
	c.do("HSETEX", "session", "EX", 100_000, "FIELDS", 1, "user", "ann") // only Valkey 9's own format has this
	c.do("EVAL", "redis.call('select', 3) return redis.call('set', 'elsewhere', 1)", 0)
	c.Cairn("policy", "set", "valkey", "full_backups=@daily")
	c.AwaitOutput("shard backup ls valkey/0", "full")
	c.AwaitOutput("shard show valkey/0", "last backup  000001_")
	good := c.backups("valkey/0")[0]
	stored := filepath.Join(c.repository(), "valkey-0", good.Name+".rdb.bin")
	content, err := os.ReadFile(stored)
	c.Must(err)
	if strings.Contains(string(content), "paid in full") {
		t.Error("the snapshot in the repository is not encrypted")
	}
	out := c.Cairn("drill", "--yes")
	t.Log(out)
	c.Must(rig.Contains(out, "and back", "restored backup "+good.Name, "keys: 3"))

	// One bit changes in the repository. Neither a drill nor a restore accepts the backup.
	content[len(content)/2] ^= 1
	c.Must(os.WriteFile(stored, content, 0o600))
	c.do("SET", "order", "refunded")
	c.wantFailure("download backup "+good.Name, "drill", "--only", "restore", "--yes")
	c.wantFailure("the shard keeps its data", "shard", "restore", "valkey/0", "--latest", "--wait")
	c.wantValue("order", "refunded")
	c.wantNoScratch()
	content[len(content)/2] ^= 1
	c.Must(os.WriteFile(stored, content, 0o600))

	// The data is deleted by mistake, and a backup follows.
	c.MayLoseAll()
	c.do("FLUSHALL")
	c.backUp("valkey/0")
	c.wantFailure("fewer keys than "+good.Name, "shard", "restore", "valkey/0", "--latest", "--wait")
	c.wantFailure("use --to-time or --latest", "shard", "restore", "valkey/0", "--to-lsn", "0/1")
	c.do("SET", "after", "the mistake") // the laws of the rig look for this key in the data that is set aside
	t.Log(c.Cairn("shard", "restore", "valkey/0", "--to-time", good.Finished, "--dry-run"))
	t.Log(c.Cairn("shard", "restore", "valkey/0", "--to-time", good.Finished, "--wait"))
	primary := c.settle(0)
	c.wantValue("order", "paid in full")
	c.wantValue("after", "")
	if ttl, _ := redis.Ints(c.do("HTTL", "session", "FIELDS", 1, "user"), nil); len(ttl) != 1 || ttl[0] <= 0 {
		t.Errorf("got the time to live %v for the restored field, want one above 0", ttl)
	}
	for _, m := range c.machines {
		c.Must(rig.Contains(m.info("db3"), "keys=1"))
	}
	if got := primary.info("sync_partial_ok"); got != "2" {
		t.Errorf("%s replicas have continued from the restored snapshot, want 2", got)
	}
	t.Log(c.Cairn("shard", "backup", "ls", "valkey/0"), c.Cairn("shard", "kept", "ls"))
	c.wantNoScratch()

	// The restored data survives the crash of all machines.
	c.do("SET", "restored", "yes")
	c.do("WAITAOF", 1, 0, 0)
	for _, m := range c.machines {
		m.Kill()
	}
	c.start()
	c.wantValue("order", "paid in full")
	c.wantValue("restored", "yes")
}

func TestMachineThatMissesRestoreSetsItsDataAside(t *testing.T) {
	c := newCluster(t, 3)
	c.addRepository()
	c.startWithBackups()
	c.do("SET", "order", "first")
	c.backUp("valkey/0")
	c.do("SET", "order", "second")
	c.do("WAIT", 2, 0)
	absent := c.others(c.settle(0))[1]
	absent.shutDown()
	t.Log(c.Cairn("shard", "restore", "valkey/0", "--latest", "--wait"))
	c.wantValue("order", "first")
	absent.start()
	c.settle(0)
	c.transfer(absent)
	c.settle(0)
	c.wantValue("order", "first")
	if kept, _ := filepath.Glob(absent.Path("valkey/0/data.cairn-kept-*/dump.rdb")); len(kept) != 1 {
		t.Errorf("got the kept snapshots %v on the machine that was down, want one", kept)
	}
}

// holdUploads makes each upload of a manifest from a machine wait while that machine has the file "hold". A waiting
// upload creates the file "held". Call it before the machine starts.
func (m *machine) holdUploads() {
	const script = `#!/bin/sh
case "$*" in copyto*.json) while [ -e %s ]; do touch %s; sleep 0.1; done;; esac
exec %s "$@"
`
	rclone, err := exec.LookPath("rclone")
	m.cluster.Must(err)
	m.cluster.Must(os.MkdirAll(m.Path("bin"), 0o755))
	text := fmt.Sprintf(script, m.Path("hold"), m.Path("held"), rclone)
	m.cluster.Must(os.WriteFile(m.Path("bin/rclone"), []byte(text), 0o755))
	m.Wrapper = []string{"env", "PATH=" + m.Path("bin") + ":" + os.Getenv("PATH")}
}

func TestEachShardKeepsItsBackupsThroughFailover(t *testing.T) {
	c := newCluster(t, 3)
	c.addRepository()
	for _, m := range c.machines {
		m.config["backup"].(map[string]any)["keep"] = 2
		m.holdUploads()
	}
	c.startWithBackups("--shards", "2")
	c.settle(1)
	c.do("SET", "order", "in shard 0")
	c.Cairn("policy", "set", "valkey", "incremental_backups=@daily")
	for shard, keys := range []string{"keys: 1", "keys: 0"} {
		c.AwaitOutput(fmt.Sprint("shard backup ls valkey/", shard), "full")
		c.Must(rig.Contains(c.Cairn("shard", "restore", fmt.Sprint("valkey/", shard), "--latest", "--dry-run"), keys))
	}

	// The primary crashes between the snapshot and its manifest.
	primary := c.settle(0)
	primary.Write("hold", "")
	c.Cairn("shard", "backup", "create", "valkey/0")
	c.Await("the upload", func() error {
		_, err := os.Stat(primary.Path("held"))
		return err
	})
	primary.Kill()
	c.awaitPrimary(primary)
	if got := c.backups("valkey/0"); len(got) != 1 {
		t.Fatalf("got the backups %v after an interrupted upload, want only the first", got)
	}
	c.Must(os.Remove(primary.Path("hold")))
	primary.start()
	c.settle(0)
	second, third := c.backUp("valkey/0"), c.backUp("valkey/0")
	want := []string{
		second.Name + ".json.bin", second.Name + ".rdb.bin", third.Name + ".json.bin", third.Name + ".rdb.bin",
	}
	entries, err := os.ReadDir(filepath.Join(c.repository(), "valkey-0"))
	c.Must(err)
	if !slices.EqualFunc(entries, want, func(e os.DirEntry, name string) bool { return e.Name() == name }) {
		t.Errorf("got the files %v, want %v", entries, want)
	}
	c.wantNoScratch()

	// The repository's volume disappears.
	c.Must(os.Rename(c.repository(), c.repository()+".unmounted"))
	c.wantFailure("mount its volume", "shard", "backup", "create", "valkey/0", "--wait")
	c.Must(os.Mkdir(c.repository(), 0o755))
	c.wantFailure("has lost all its backups", "shard", "backup", "create", "valkey/0", "--wait")
	c.Await("the problem", func() error {
		out, err := c.Try("status")
		return rig.Contains(fmt.Sprint(out, err), "has lost all its backups")
	})
}

// provision provisions a group with one copy, as cairn setup and the Helm chart do.
func (c *cluster) provision(db provision.Database) error {
	c.Helper()
	return c.provisionWith("{}", db, func(string) {})
}

// provisionWith is like provision for a group with settings. The provisioner waits while report handles its progress.
func (c *cluster) provisionWith(settings string, db provision.Database, report func(line string)) error {
	c.Helper()
	const text = "{version: 1, groups: {valkey: {storage: valkey, policy: {replicas: 1}, settings: %s}}}"
	file, err := declaration.Parse("cluster.yaml", fmt.Sprintf(text, settings))
	c.Must(err)
	conn, err := dial.Direct(c.machines[0].Address())
	c.Must(err)
	defer conn.Close()
	db.Group, db.File = "valkey", file
	p := provision.New(provision.Config{Conn: conn, Report: func(line string) {
		c.Log(line)
		report(line)
	}})
	_, err = p.Provision(c.Context(), db)
	return err
}

// startAloneWithSecrets starts the only machine of a cluster that is not secure, so that the provisioner needs no
// certificate. Such a cluster sends no secrets, so the test stores them in its place.
func (m *machine) startAloneWithSecrets() {
	m.cluster.Must(os.MkdirAll(m.Path("valkey"), 0o700))
	m.Write("valkey/repository-secrets.json", fmt.Sprintf("{%q: %q}", profile.SecretPassphrase, passphrase))
	m.start()
	m.cluster.AwaitOutput("node ls", m.Name)
}

// check returns the answer of the agent's program to a request of cairn setup.
func (m *machine) check(step profile.Step, secrets map[string]string) (r profile.CheckReport) {
	config := strings.Replace(m.Read("valkey.yaml"), `"valkey"`, fmt.Sprintf("%q", m.Path("valkey")), 1)
	request, err := json.Marshal(profile.CheckRequest{Step: step, File: config, Secrets: secrets})
	m.cluster.Must(err)
	cmd := exec.Command(m.cluster.Tool("cairn-valkey"), "check")
	cmd.Stdin = strings.NewReader(string(request))
	out, err := rig.Output(cmd)
	m.cluster.Must(errors.Join(err, json.Unmarshal([]byte(out), &r)))
	return r
}

//test:ci
func TestNewGroupWritesToRepositoryOnlyAfterTakingItOver(t *testing.T) {
	c := newCluster(t, 1)
	c.addRepository()
	m := c.machines[0]
	m.startAloneWithSecrets()
	if r := m.check(profile.StepRepository, nil); r.HasBackups || len(r.Problems) > 0 {
		t.Fatalf("got %+v for a new repository, want neither backups nor problems", r)
	}
	c.Must(c.provision(provision.Database{HasRepository: true}))
	c.do("SET", "order", "paid")
	c.backUp("valkey/0")
	if r := m.check(profile.StepJoined, nil); !r.HasBackups || len(r.Problems) > 0 {
		t.Errorf("got %+v for a repository in use, want backups and no problems", r)
	}
	wrong := m.check(profile.StepRepository, map[string]string{profile.SecretPassphrase: "wrong"})
	c.Must(rig.Contains(fmt.Sprint(wrong.Problems), "backup-passphrase"))

	c.Cairn("shard-group", "drop", "valkey", "--yes-delete-all-of", "valkey", "--force")
	c.Must(rig.Contains(fmt.Sprint(c.provision(provision.Database{HasRepository: true})), "of another database"))
	c.wantFailure("has the backups of another group", "shard", "backup", "create", "valkey/0", "--wait")
	c.wantFailure("take-over-repository=true", "shard", "restore", "valkey/0", "--latest")
	restore := &provision.Restore{TakeOver: true, Time: time.Now().Add(time.Second)}
	c.Must(c.provision(provision.Database{HasRepository: true, Restore: restore}))
	c.wantValue("order", "paid")
	if got := c.backups("valkey/0"); len(got) != 3 || got[2].Outdated {
		t.Errorf("got the backups %+v, want the two of the former group, and one of the restored data", got)
	}

	// A clone only reads.
	c.Cairn("shard-group", "drop", "valkey", "--yes-delete-all-of", "valkey", "--force")
	m.shutDown()
	m.config["restore_from"] = m.config["backup"]
	delete(m.config, "backup")
	m.start()
	c.AwaitOutput("node ls", m.Name)
	before, _ := filepath.Glob(filepath.Join(c.repository(), "*", "*"))
	c.Must(c.provision(provision.Database{Restore: &provision.Restore{}}))
	c.wantValue("order", "paid")
	c.wantFailure("no repository", "shard", "backup", "create", "valkey/0", "--wait")
	if after, _ := filepath.Glob(filepath.Join(c.repository(), "*", "*")); !slices.Equal(before, after) {
		t.Errorf("the clone has changed the repository from %v to %v", before, after)
	}
}

func TestGroupAdmitsNoClientBeforeItsFirstRestore(t *testing.T) {
	const settings = "{agent_password: agents, users: {default: {password: " + password + "}}}"
	c := newCluster(t, 1)
	c.addRepository()
	m := c.machines[0]
	m.startAloneWithSecrets()
	fresh := provision.Database{HasRepository: true}
	restored := provision.Database{HasRepository: true, Restore: &provision.Restore{TakeOver: true}}
	c.Must(c.provisionWith(settings, fresh, func(string) {}))
	c.do("SET", "order", "paid")
	c.backUp("valkey/0")
	drop := func() { c.Cairn("shard-group", "drop", "valkey", "--yes-delete-all-of", "valkey", "--force") }
	wantNoLogin := func(when string) {
		conn, err := c.dialServer(m.IP + ":6379")
		if err == nil {
			defer conn.Close()
			_, err = conn.Do("SET", "order", "lost")
		}
		if !strings.Contains(fmt.Sprint(err), "WRONGPASS") {
			t.Errorf("%s: got the error %v for a write, want a refused login", when, err)
		}
	}

	// The operator forgets to ask for the restore, and then gives the empty group its users by hand.
	drop()
	c.Must(rig.Contains(fmt.Sprint(c.provisionWith(settings, fresh, func(string) {})), "of another database"))
	wantNoLogin("after the refusal")
	m.Write("users.yaml", "{version: 1, groups: {valkey: {settings: "+settings+"}}}")
	c.Cairn(append([]string{"apply", "-f", m.Path("users.yaml")}, fastGates...)...)
	err := c.provisionWith(settings, restored, func(string) {})
	if !strings.Contains(fmt.Sprint(err), "may be in use") {
		t.Errorf("got the error %v for the restore of a group with users, want a refusal", err)
	}
	c.do("PING")

	drop()
	hasTried := false
	c.Must(c.provisionWith(settings, restored, func(line string) {
		if strings.HasPrefix(line, "restoring valkey") {
			wantNoLogin("before the restore")
			hasTried = true
		}
	}))
	if !hasTried {
		t.Error("the provisioner has not reported the restore")
	}
	c.wantValue("order", "paid")
}

// An empty directory takes the place of the repository, as on a machine that has not mounted its volume.
func TestNewPrimaryDoesNotBackUpToEmptyMountPoint(t *testing.T) {
	c := newCluster(t, 3)
	c.addRepository()
	c.startWithBackups()
	c.backUp("valkey/0")
	successor := c.others(c.settle(0))[0]
	known := successor.Path("valkey/0/repository")
	c.Await("the replica's record of the backup", func() error {
		_, err := os.Stat(known)
		return err
	})
	c.Must(os.Rename(c.repository(), c.repository()+".unmounted"))
	c.Must(os.Mkdir(c.repository(), 0o755))
	c.transfer(successor)
	c.settle(0)
	c.wantFailure("has lost all its backups", "shard", "backup", "create", "valkey/0", "--wait")
	c.Await("the problem", func() error {
		out, err := c.Try("status")
		return rig.Contains(fmt.Sprint(out, err), "has lost all its backups")
	})

	// The backups are really gone, and the operator starts again.
	c.Must(os.Remove(known))
	c.backUp("valkey/0")
}

// editManifest changes a field in the manifest of a backup. It runs rclone as docs/reference/valkey-backups.md does.
func (c *cluster) editManifest(name, field string, value int64) {
	const script = `export RCLONE_CRYPT_PASSWORD=$(echo "$passphrase" | rclone obscure -)
export RCLONE_CRYPT_REMOTE=$1 RCLONE_CRYPT_FILENAME_ENCRYPTION=off
manifest=$(rclone cat ":crypt:valkey-0/$2.json")
echo "$manifest" | sed -E "s/\"$3\":[0-9]+/\"$3\":$4/" | rclone rcat ":crypt:valkey-0/$2.json"`
	cmd := exec.Command("sh", "-ec", script, "sh", c.repository(), name, field, fmt.Sprint(value))
	cmd.Env = append(os.Environ(), "passphrase="+passphrase)
	_, err := rig.Output(cmd)
	c.Must(err)
}

func TestBackupsSpareMemoryAndDisk(t *testing.T) {
	c := newCluster(t, 1)
	c.addRepository()
	m := c.machines[0]
	volume := m.Mount("valkey/0/data", 256)
	m.startAloneWithSecrets()
	c.Must(c.provision(provision.Database{HasRepository: true}))
	c.do("SET", "order", "paid")
	name := c.backUp("valkey/0").Name
	drill := []string{"drill", "--only", "restore", "--yes"}
	t.Log(c.Cairn(drill...))
	c.editManifest(name, "keys", 2)
	c.wantFailure("has loaded 1 keys instead of 2", drill...)
	c.editManifest(name, "memory_bytes", 1<<50)
	c.wantFailure("and was not loaded, because a second server needs", drill...)
	c.wantFailure("for servers", "shard", "restore", "valkey/0", "--latest")
	c.wantFailure("is a mount point", "shard", "restore", "valkey/0", "--latest")

	c.Must(os.WriteFile(m.Path("valkey/0/data/ballast"), make([]byte, 100<<20), 0o600))
	volume.LeaveFree(1)
	c.wantFailure("would fill the disk", "shard", "backup", "create", "valkey/0", "--wait")
	c.do("SET", "order", "shipped")
}
