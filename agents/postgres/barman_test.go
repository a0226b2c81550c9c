//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/internal/rig"
)

const (
	weed     = "/opt/seaweedfs/bin/weed"
	s3Key    = "key-of-the-bucket"
	s3Secret = "secret/of+the'$bucket"

	logOwnBackup = `msg="taking a backup"`
)

// startS3 starts an S3 server with the bucket "backups", and returns the section of an agent's file for it.
func (c *cluster) startS3() map[string]any {
	_, barmanErr := exec.LookPath("barman-cloud-backup")
	if _, err := os.Stat(weed); err != nil || barmanErr != nil {
		c.Skip("SKIPPED: run apt-get install barman-cli-cloud, " +
			"and micromamba create -p /opt/seaweedfs -c conda-forge seaweedfs")
	}
	s3 := c.outsider("s3", 200)
	s3.ownDir("data")
	s3.Write("s3.json", fmt.Sprintf(`{"identities": [{"name": "test", "actions": ["Admin", "Read", "Write", "List"],
		"credentials": [{"accessKey": %q, "secretKey": %q}]}]}`, s3Key, s3Secret))
	// With the default port for gRPC, SeaweedFS 4.18 redirects its internal clients to the same master under another
	// name. If they reconnect too quickly, the master spins on a whole core from then on (seaweedfs/seaweedfs#10892).
	masterPort, grpcPort, s3Port := c.reservePort(), c.reservePort(), c.reservePort()
	fill := strings.NewReplacer("ADDRESS", s3.IP, "MASTER_PORT", masterPort, "GRPC_PORT", grpcPort, "S3_PORT", s3Port,
		"VOLUME_PORT", c.reservePort(), "FILER_PORT", c.reservePort())
	shell := func(script string) *exec.Cmd {
		cmd := exec.Command("sh", "-ec", fill.Replace(script))
		cmd.Dir = s3.Dir
		return cmd
	}
	_, err := rig.Output(shell("openssl req -x509 -newkey rsa:2048 -nodes -keyout s3.key -out s3.crt -subj /CN=s3 " +
		"-addext subjectAltName=IP:ADDRESS"))
	c.Must(err)
	server := shell("exec " + weed + " server -ip ADDRESS -ip.bind ADDRESS -dir data " +
		"-master.port MASTER_PORT -master.port.grpc GRPC_PORT " +
		"-volume.port VOLUME_PORT -filer.port FILER_PORT -s3.port S3_PORT " +
		"-master.volumeSizeLimitMB 256 -volume.max 16 -volume.minFreeSpace 0 " +
		"-s3 -s3.config s3.json -s3.key.file s3.key -s3.cert.file s3.crt")
	s3.Spawn(server, "s3.log")
	c.Await("the bucket", func() error {
		out, err := rig.Output(shell("curl -s --cacert s3.crt https://ADDRESS:S3_PORT; " +
			"echo 's3.bucket.create -name backups' | " +
			"timeout 20 " + weed + " shell -master ADDRESS:MASTER_PORT.GRPC_PORT"))
		return errors.Join(err, rig.Contains(out, "AccessDenied", "created bucket"))
	})
	return map[string]any{"barman": map[string]any{
		"url":               "s3://backups/shop",
		"endpoint_url":      "https://" + s3.IP + ":" + s3Port,
		"ca_file":           s3.Path("s3.crt"),
		"access_key_id":     "${secret:s3-key}",
		"secret_access_key": "${secret:s3-secret}",
		"retention":         "REDUNDANCY 2",
	}}
}

// reservePort returns a port that no other running test has, not even in another process. A separate address is not
// enough for SeaweedFS, which names its Unix sockets in /tmp after its ports alone.
func (c *cluster) reservePort() string {
	for port := 9400; ; port++ {
		lock, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
		if !errors.Is(err, syscall.EADDRINUSE) {
			c.Must(err)
			c.Cleanup(func() { _ = lock.Close() })
			return strconv.Itoa(port)
		}
	}
}

// startBarmanCluster is like startCluster, with TLS and a bucket. It does not run in parallel with other tests, because
// Barman starts Python for each file of WAL, which keeps a small machine busy.
func startBarmanCluster(t *testing.T, configure func(*machine)) *cluster {
	c := newCluster(t, 3)
	c.Secure, c.tls = true, "on"
	section := c.startS3()
	for _, m := range c.machines {
		m.config["backup"] = section
		configure(m)
		m.start()
	}
	c.setSecret("s3-key", s3Key)
	c.setSecret("s3-secret", s3Secret)
	c.create()
	c.healthy().exec("create table t (v text)")
	return c
}

func (c *cluster) setSecret(name, value string) {
	c.Await("the secret", func() error {
		_, err := rig.Output(c.Command(value, "secret", "set", "pg/"+name))
		return err
	})
}

func (c *cluster) wantBackups(n int) {
	c.Helper()
	var out string
	c.Await("the list of backups", func() (err error) { // on a busy machine, Barman can outlast a request
		out, err = c.Try("shard", "backup", "ls", "pg/0")
		return err
	})
	if strings.Count(out, " full ") != n {
		c.Fatalf("got\n%s\nwant %d backups", out, n)
	}
}

// suspendBackup starts a backup, and suspends the tool on the standby that takes it.
func (c *cluster) suspendBackup() (donor *machine, awaitBackup func()) {
	c.Helper()
	standbys := c.others(c.healthy())
	create := c.Command("", "shard", "backup", "create", "pg/0", "--wait")
	c.Must(create.Start())
	c.Await("a backup on a standby", func() error {
		for _, donor = range standbys {
			if donor.SignalMatching("bin/barman-cloud-backup\x00", syscall.SIGSTOP) > 0 {
				return nil
			}
		}
		return errors.New("none runs")
	})
	return donor, func() { c.Must(create.Wait()) }
}

// awaitNoProcess waits until no process of the machine has a word in its command line.
func (m *machine) awaitNoProcess(word string) {
	m.cluster.Helper()
	m.cluster.Await("the end of "+word, func() error {
		if n := m.SignalMatching(word, 0); n > 0 {
			return fmt.Errorf("%d processes run on %s", n, m.Name)
		}
		return nil
	})
}

// wantKeysHidden searches the logs, the servers' settings and the arguments of all processes.
func (c *cluster) wantKeysHidden() {
	c.Helper()
	for _, pattern := range []string{
		"/proc/*/cmdline", c.Dir + "/db*/*.log", c.Dir + "/db*/pg/*.log", c.Dir + "/db*/pg/0/*.log",
		c.Dir + "/db*/pg/0/data/pg_replslot/*.conf",
	} {
		paths, _ := filepath.Glob(pattern) // the pattern is valid
		if len(paths) == 0 {
			c.Errorf("no file matches %s", pattern)
		}
		for _, path := range paths {
			text, _ := os.ReadFile(path)                 // a process may have ended
			unquoted, _, _ := strings.Cut(s3Secret, "'") // the part that no quoting changes
			if strings.Contains(string(text), s3Key) || strings.Contains(string(text), unquoted) {
				c.Errorf("%s has a key of the bucket", path)
			}
		}
	}
}

func TestBarmanRestoresAcrossFailover(t *testing.T) {
	c := startBarmanCluster(t, func(m *machine) {
		withWALDirectory(m)
		withTablespaceVolume(m)
		m.parameters["timezone"] = "Asia/Tokyo"
	})
	old := c.primary()
	old.awaitValue("create tablespace fast location '"+old.mount+"/fast'", "")
	old.exec("alter table t set tablespace fast", "insert into t values ('a')")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	old.wantLog(logOwnBackup, 0)
	c.wantBackups(1)

	// The primary dies with a segment that it could not archive.
	c.setSecret("s3-secret", s3Secret+"wrong")
	c.Await("the wrong key", func() error { return rig.Contains(old.Read("pg/backup/barman.env"), "wrong") })
	old.writeSegments(1)
	c.awaitProblem("Forbidden")
	old.Kill()
	p := c.successor(old)
	c.setSecret("s3-secret", s3Secret)
	p.exec("insert into t values ('b')")
	target := present()
	p.exec("insert into t values ('c')")
	p.archiveAll()

	old.reclone()
	c.Must(rig.Contains(old.Read("pg/0/data/backup_label.old"), "Barman", "BACKUP FROM: standby"))
	c.awaitRows("a,b,c,s")
	c.restore("--to-time", target)
	c.awaitRows("a,b,s")
	c.wantKeysHidden()
}

func TestStandbyTakesBackupOnlyWhileThatIsSafe(t *testing.T) {
	c := startBarmanCluster(t, func(*machine) {})
	p := c.primary()
	p.exec("insert into t values ('a')")
	p.archiveAll()

	t.Log("A backup does not count before its WAL is archived.")
	p.SignalMatching("archiver", syscall.SIGSTOP)
	donor, awaitBackup := c.suspendBackup()
	c.wantKeysHidden()
	donor.SignalMatching("barman-cloud-backup", syscall.SIGCONT)
	donor.awaitNoProcess("barman-cloud-backup\x00")
	c.wantBackups(0)
	p.SignalMatching("archiver", syscall.SIGCONT)
	awaitBackup()
	c.wantBackups(1)
	p.wantLog(logOwnBackup, 0)

	t.Log("The primary takes over from a standby that fails.")
	donor, awaitBackup = c.suspendBackup()
	donor.SignalMatching("barman-cloud-backup", syscall.SIGKILL)
	awaitBackup()
	p.wantLog(logOwnBackup, 1)

	t.Log("Standbys that do not replay are not asked.")
	for _, m := range c.others(p) {
		m.exec("select pg_wal_replay_pause()")
	}
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	p.wantLog(logOwnBackup, 2)
	p.wantLog("asking a standby", 2)
	for _, m := range c.others(p) {
		m.exec("select pg_wal_replay_resume()")
	}

	t.Log("A promotion abandons the backup, and the new primary asks another standby.")
	donor, awaitBackup = c.suspendBackup()
	c.transfer(donor)
	donor.awaitNoProcess("barman-cloud-backup\x00")
	awaitBackup()
	donor.wantLog(logOwnBackup, 0)
	c.wantBackups(2) // the retention has deleted the others
	donor.exec("insert into t values ('b')")
	p.reclone() // the retention has left the last backup and its WAL
	c.Must(rig.Contains(p.Read("pg/0/data/backup_label.old"), "Barman", "BACKUP FROM: standby"))
	c.awaitRows("a,b")
}

func TestBarmanDoesNotOverwriteArchive(t *testing.T) {
	c := newCluster(t, 1)
	m := c.machines[0]
	m.config["backup"] = c.startS3()
	m.writeConfig()
	cfg, err := postgres.ReadConfig(m.Path("postgres.yaml"))
	c.Must(err)
	c.Must(cfg.Backup.Install(m.Dir, map[string]string{"s3-key": s3Key, "s3-secret": s3Secret}))
	archive := cfg.Backup.Open(m.Dir, backup.Server{Group: "pg", DataDir: m.Dir})
	const name = "000000020000000000000003"
	for _, content := range []string{"ours", "ours", "theirs"} {
		m.Write(name, content)
		if err := archive.Push(t.Context(), m.Path(name)); (err == nil) != (content == "ours") {
			t.Errorf("push %q: got the error %v", content, err)
		}
	}
	c.Must(archive.Fetch(t.Context(), name, m.Path("fetched")))
	c.Must(rig.Contains(m.Read("fetched"), "ours"))
}

func TestBarmanPassesDrill(t *testing.T) {
	c := startBarmanCluster(t, func(*machine) {})
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.wantDrill("", 0, "restore +passed")
}

// The test has one copy, because Barman takes a second of CPU time for each file, and each copy replays several times.
func TestBarmanRestoresLatest(t *testing.T) {
	c := newCluster(t, 1)
	c.Secure = true
	m := c.machines[0]
	m.config["backup"] = c.startS3()
	m.start()
	c.setSecret("s3-key", s3Key)
	c.setSecret("s3-secret", s3Secret)
	c.create("replicas=1")
	c.primary().exec("create table t (v text)")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	m.exec("insert into t values ('a')")
	c.restore("--latest")
	m.awaitValue("select v from t", "a")
}
