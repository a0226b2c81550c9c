package main

import (
	"bufio"
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"
)

const (
	weed = "/opt/seaweedfs/bin/weed"
	// bucket replaces the one in the guide. The S3 server is on the bridge, outside the machines.
	bucket  = "'s3://backups/shop?endpoint=s3.test:8333&style=path&ca=/etc/ssl/s3.crt'"
	s3Key   = "test-key"
	s3Pass  = "test-secret-of-the-bucket"
	withKey = "AWS_ACCESS_KEY_ID=" + s3Key + " AWS_SECRET_ACCESS_KEY=" + s3Pass + " "
	// withReadOnlyKey has the key of an account that cannot write.
	withReadOnlyKey = "AWS_ACCESS_KEY_ID=reader AWS_SECRET_ACCESS_KEY=" + s3Pass + " "
)

// lan is a bridge with the network 10.0.0.0/24, and machines that run systemd.
type lan struct {
	t        *testing.T
	dir      string
	bridge   string
	machines int
	exported string // by the cluster that the guide has created
}

// newLAN returns a bridge with a name that no other test uses.
func newLAN(t *testing.T, bridge string) *lan {
	l := &lan{t: t, dir: sandbox(t), bridge: bridge}
	l.run("ip link add name " + bridge + " up type bridge")
	return l
}

// startS3 gives the test itself an address in the network. Only one test may do that.
func (l *lan) startS3() {
	l.run(`ip link set lo up
		ip address add 10.0.0.254/24 dev ` + l.bridge + `
		openssl req -x509 -newkey rsa:2048 -nodes -keyout s3.key -out s3.crt -subj /CN=s3.test \
			-addext subjectAltName=DNS:s3.test
		mkdir s3
		echo '{"identities": [{"name": "test", "actions": ["Admin", "Read", "Write", "List"],
			"credentials": [{"accessKey": "` + s3Key + `", "secretKey": "` + s3Pass + `"}]},
			{"name": "reader", "actions": ["Read", "List"],
			"credentials": [{"accessKey": "reader", "secretKey": "` + s3Pass + `"}]}]}' >s3.json`)
	start(l.t, l.shell("exec "+weed+" server -ip 10.0.0.254 -dir s3 -master.volumeSizeLimitMB 256 -volume.max 16 "+
		"-volume.minFreeSpace 0 -s3 -s3.config s3.json -s3.key.file s3.key -s3.cert.file s3.crt"))
}

func (l *lan) shell(script string) *exec.Cmd {
	cmd := exec.Command("sh", "-ec", script)
	cmd.Dir = l.dir
	return cmd
}

func (l *lan) run(script string) string {
	l.t.Helper()
	return run(l.t, l.shell(script))
}

func (l *lan) createBucket() {
	await(l.t, func() error {
		return checkOutput(l.shell("echo 's3.bucket.create -name backups' | timeout 10 "+weed+
			" shell -master 10.0.0.254:9333 && curl -ks https://10.0.0.254:8333"), "AccessDenied")
	})
}

// add boots three machines with the package.
func (l *lan) add() []*machine {
	all := l.addWithoutPackage()
	_, version := artifact(l.t, "current", "deb")
	for _, m := range all {
		actual := strings.NewReplacer("VERSION", version, "amd64", runtime.GOARCH,
			"postgresql-15", "postgresql-"+m.run("ls /usr/lib/postgresql | tail -1"))
		// The machines have no way to Debian's servers, but they have the packages on which ours depend.
		m.run("cd /mnt/current; " + actual.Replace(guideCommands(l.t)[0]) + " --yes --no-install-recommends")
	}
	return all
}

// addWithoutPackage boots three machines on which Debian's own cluster runs.
func (l *lan) addWithoutPackage() (all []*machine) {
	for range 3 {
		m := l.boot()
		l.run("cp s3.crt " + m.root + "/etc/ssl/s3.crt")
		m.run(`rm -f /usr/lib/postgresql/*/lib/cairn.so
			pg_lsclusters --no-header | while read version name rest; do pg_dropcluster $version $name; done
			pg_createcluster --start $(ls /usr/lib/postgresql | tail -1) main -- --no-sync`)
		all = append(all, m)
	}
	return all
}

// boot boots one more machine.
func (l *lan) boot() *machine {
	l.machines++
	name := fmt.Sprint("db", l.machines)
	m := newMachineIn(l.t, l.dir+"/"+name)
	m.network = l.dir + "/" + name + ".net"
	l.run(fmt.Sprintf(`touch %[1]s
		unshare --net=%[1]s true
		ip link add %[5]s%[2]s up master %[5]s type veth peer name eth0 netns %[1]s
		nsenter --net=%[1]s sh -ec 'ip address add 10.0.0.%[3]d/24 dev eth0; ip link set eth0 up; ip link set lo up'
		echo %[2]s >%[4]s/etc/hostname
		printf '127.0.0.1 localhost\n127.0.1.1 %[2]s\n10.0.0.254 s3.test\n' >%[4]s/etc/hosts`,
		m.network, name, l.machines, m.root, l.bridge))
	m.boot()
	return m
}

// query runs a statement outside the machines, with the connection string and the root that setup has written.
func (l *lan) query(first *machine, sql string) {
	l.t.Helper()
	connection := first.run("sed -n 's/^connection: //p' /etc/cairn/recovery.txt")
	connection = strings.Replace(connection, "/etc/cairn", first.root+"/etc/cairn", 1) + "&connect_timeout=3"
	await(l.t, func() error { return checkOutput(exec.Command("psql", connection, "-Atc", sql), "ok") })
}

// guideCommands returns the commands of the installation guide: apt install, cairn setup postgres and cairn drill.
func guideCommands(t *testing.T) (commands []string) {
	for _, block := range regexp.MustCompile("```sh\n(.*)\n```").FindAllSubmatch(readFile(t, installPage), 3) {
		commands = append(commands, strings.Replace(string(block[1]), "s3://bucket/shop", bucket, 1))
	}
	return commands
}

var joinLine = regexp.MustCompile(`CAIRN_TOKEN=.*`)

// runKilled kills a command after ever longer times, until it ends by itself, and returns its last output.
func (m *machine) runKilled(command string) string {
	m.t.Helper()
	for limit := 50 * time.Millisecond; ; limit = limit * 3 / 2 {
		limited := strings.Replace(command, "cairn ", fmt.Sprintf("timeout -s KILL %f cairn ", limit.Seconds()), 1)
		cmd := m.shell(limited + " || { [ $? = 137 ] && echo was killed; }")
		if out := run(m.t, cmd); !strings.Contains(out, "was killed") {
			return out
		}
	}
}

// runKilledAtEachStep kills a command whenever it reports a new step, until it succeeds, and returns its last output.
func (m *machine) runKilledAtEachStep(command string) string {
	m.t.Helper()
	seen, variable := map[string]bool{}, regexp.MustCompile(`\d+|^waiting.*|^warning.*|.*  .*`)
	for kills := 0; ; kills++ {
		var stdout, progress strings.Builder
		cmd := m.shell(command)
		cmd.Stdout = &stdout
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		stderr, err := cmd.StderrPipe()
		must(m.t, err)
		must(m.t, cmd.Start())
		killed := false
		for lines := bufio.NewScanner(stderr); !killed && lines.Scan(); {
			fmt.Fprintln(&progress, lines.Text())
			if step := variable.ReplaceAllString(lines.Text(), ""); !seen[step] && !strings.HasPrefix(step, "cairn:") {
				seen[step] = true
				killed = true
				must(m.t, syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL))
			}
		}
		if err := cmd.Wait(); err == nil {
			m.t.Logf("killed %d times: %.30s", kills, command[strings.Index(command, "cairn "):])
			return stdout.String()
		} else if !killed {
			m.t.Fatalf("%s: %v:\n%s", command, err, &progress)
		}
	}
}

func (m *machine) wantRefusal(command, reason string) {
	m.t.Helper()
	must(m.t, checkOutput(m.shell(command+" 2>&1 || [ $? = 2 ]"), reason))
	m.run("ls /etc/cairn | xargs | grep -x node.yaml")
}

func TestSetup(t *testing.T) {
	if !*withSystemd {
		t.Skip("run make test-packages PACKAGES_FLAGS=-systemd")
	} else if _, err := os.Stat(weed); err != nil {
		t.Skip("SKIPPED: run micromamba create -p /opt/seaweedfs -c conda-forge seaweedfs")
	}
	l := newLAN(t, "setup0")
	l.startS3()
	l.createBucket()
	t.Run("guide", l.followGuide)
	t.Run("killed", l.killAtEachStep)
	t.Run("ansible", l.runAnsibleRole)
}

// followGuide follows the installation guide, and then destroys all machines and follows the page about disasters.
func (l *lan) followGuide(t *testing.T) {
	l.t = t
	all := l.add()
	first := all[0]
	setup, drill := guideCommands(t)[1], guideCommands(t)[2]
	first.wantRefusal(setup+" --yes", "AWS_ACCESS_KEY_ID")
	first.wantRefusal(strings.Replace(withKey, s3Pass, "wrong", 1)+setup+" --yes", "backup: cannot use")
	first.wantRefusal(withKey+setup, "add --yes")
	first.wantRefusal(withKey+strings.Replace(setup, "10.0.0.100", "10.0.0.254", 1), "another machine has 10.0.0.254")
	first.run("ip address add 10.0.0.99/32 dev lo")
	first.wantRefusal("cairn setup postgres --address 10.0.0.99", "--clients")
	first.run("ip address del 10.0.0.99/32 dev lo")
	const control = "pg_ctlcluster $(ls /usr/lib/postgresql | tail -1) main "
	first.run("runuser -u postgres createdb precious; " + control + "stop")
	first.wantRefusal(withKey+setup+" --yes", "may have data")
	first.run(control + "start; runuser -u postgres dropdb precious; " + control + "stop")

	began := time.Now()
	first.run(withKey + setup + " --yes >/root/out 2>/root/err </dev/null &")
	join := first.retry("grep CAIRN_TOKEN /root/err")
	for _, m := range all[1:] {
		m.run(join + " --yes")
	}
	first.retry("grep -e postgresql:// -e '^cairn: ' /root/out /root/err")
	t.Logf("the setup took %s, and printed:\n%s", time.Since(began), first.run("cat /root/err /root/out"))
	first.run("grep -q sslmode=verify-full /root/out")
	t.Logf("the drill printed:\n%s\nall commands took %s", first.run(drill+" --yes 2>&1"), time.Since(began))
	l.exported = first.run("cairn export")
	must(t, checkOutput(first.shell("cairn status"), "No problems found"))
	must(t, checkOutput(first.shell("cairn shard backup ls pg/0"), "full"))
	must(t, checkOutput(first.shell(setup+" -o json"), `"changed": false`))
	must(t, checkOutput(all[1].shell(join+" -o json"), `"changed": false`))
	must(t, checkOutput(first.shell("cairn export | cairn apply -f - --dry-run"), "no change"))
	l.checkNothingInClear(first)
	l.checkNoSecrets(all)
	drivers := l.startDrivers(first, setup, "psql", "pgx", "JDBC", "node-postgres")

	beforeFailover := time.Now()
	primary := primaryOf(all)
	primary.run("ip link set eth0 down")
	l.query(first, "insert into t values ('after the failover') returning 'ok'")
	for _, d := range drivers {
		d.write(t, 2) // the first attempt may use the connection to the former primary
	}
	primary.run("ip link set eth0 up")
	first.retry("cairn shard backup create pg/0 --incremental --wait")
	recovery := first.run("cat /etc/cairn/recovery.txt")
	for _, m := range all {
		m.powerOff()
	}

	l.checkClone(recovery, beforeFailover)

	all = l.add()
	first = all[0]
	first.wantRefusal(withKey+setup+" --yes", "has the backups of another database")
	must(t, os.WriteFile(first.root+"/root/recovery.txt", []byte(recovery), 0o600))
	setup = withKey + "cairn setup postgres --recover /root/recovery.txt --take-over --yes"
	join = joinLine.FindString(first.runKilled(setup + " --no-wait"))
	must(t, checkOutput(first.shell("cairn setup postgres --database shop 2>&1 || true"), "with --recover"))
	for _, m := range all[1:] {
		m.runKilled(join + " --yes")
	}
	first.runKilled(setup)
	l.query(first, "select 'ok' from t having count(*) = 2")
	l.startDrivers(first, setup, "psql", "pgx", "JDBC") // node-postgres takes no list of hosts
	first.retry("cairn shard backup create pg/0 --wait && cairn status | grep 'No problems found'")
}

// checkClone restores the state at an earlier time, with a key that would make any write to the repository fail.
func (l *lan) checkClone(recovery string, at time.Time) {
	all := l.add()
	first := all[0]
	must(l.t, os.WriteFile(first.root+"/root/recovery.txt", []byte(recovery), 0o600))
	setup := withReadOnlyKey + "cairn setup postgres --recover /root/recovery.txt --yes --to-time " +
		at.UTC().Format(time.RFC3339Nano)
	first.wantRefusal(setup+" --take-over", "backup: cannot use")
	join := joinLine.FindString(first.run(setup + " --no-wait"))
	for _, m := range all[1:] {
		m.run(join + " --yes")
	}
	first.run(setup)
	l.query(first, "select 'ok' from t having count(*) = 1")
	latest, _, _ := strings.Cut(setup, " --to-time")
	must(l.t, checkOutput(first.shell("! "+latest+" 2>&1"), "not known to come from the restore"))
	l.query(first, "insert into t values ('in the clone') returning 'ok'")
	first.retry("cairn status | grep 'No problems found'")
	for _, m := range all {
		m.powerOff()
	}
}

// killAtEachStep must reach the same end as followGuide. The steps of the setup include those of an apply.
func (l *lan) killAtEachStep(t *testing.T) {
	l.t = t
	all := l.add()
	first := all[0]
	setup := withKey + strings.Replace(guideCommands(t)[1], "backups/shop", "backups/killed", 1) + " --yes"
	join := joinLine.FindString(first.runKilledAtEachStep(setup + " --no-wait"))
	for _, m := range all[1:] {
		m.runKilledAtEachStep(join + " --yes")
	}
	first.runKilledAtEachStep(setup)
	l.query(first, "select 'ok'")
	if got := first.run("cairn export"); got != l.exported {
		t.Errorf("got the declaration\n%s\nwant\n%s", got, l.exported)
	}
	must(t, checkOutput(first.shell("cairn shard backup ls pg/0"), "full"))
	must(t, checkOutput(first.shell("cairn status"), "No problems found"))
	checkLaterJoins(first, all[1], join)
}

// checkLaterJoins repeats the join of a member after mistakes of the operator. It destroys the cluster.
func checkLaterJoins(first, second *machine, join string) {
	t := first.t
	first.run("cairn setup --print-join 2>&1 | grep -c . | grep -x 1; echo 'peers: all' >>/etc/cairn/postgres.yaml")
	must(t, checkOutput(first.shell("cairn setup --print-join 2>&1"), "give the new machine the same peers"))
	second.run("rm /etc/ssl/s3.crt")
	must(t, checkOutput(second.shell("! "+join+" 2>&1"), "has joined, but cannot use"))
	first.run("systemctl stop cairn; rm -r /var/lib/cairn; cairn setup --no-wait")
	must(t, checkOutput(second.shell("! "+join+" 2>&1"), "a member of another cluster"))
}

func primaryOf(all []*machine) *machine {
	for _, m := range all {
		if strings.Contains(m.run("ip address"), "10.0.0.100") {
			return m
		}
	}
	all[0].t.Fatal("no machine has the virtual address")
	return nil
}

// checkNothingInClear captures the traffic of all machines while a row is written, replicated and archived.
func (l *lan) checkNothingInClear(first *machine) {
	const row, control = "a-row-that-is-private", "a-text-in-clear"
	stop := start(l.t, l.shell("exec tcpdump -i "+l.bridge+" -Z root -U --immediate-mode -w capture"))
	captured := func(text string) error {
		_, _ = output(first.shell("curl -s http://10.0.0.2:8008/" + text)) // only the request matters
		return checkOutput(l.shell("grep -c "+text+" capture"), "")
	}
	await(l.t, func() error { return captured(control) })
	l.query(first, "create table if not exists t (v text); insert into t values ('"+row+"') returning 'ok'")
	await(l.t, func() error { return captured(control + "-again") })
	stop()
	if bytes.Contains(readFile(l.t, l.dir+"/capture"), []byte(row)) {
		l.t.Error("the traffic has a row in clear")
	}
}

// checkNoSecrets searches what other users, and the viewers of the cluster, can see.
func (l *lan) checkNoSecrets(all []*machine) {
	secrets := all[0].run("sed -n 's/^\\(password\\|passphrase\\): //p' /etc/cairn/recovery.txt")
	for _, m := range all {
		visible := m.run(`journalctl; ps axww; cat /root/out /root/err /etc/cairn/*.yaml 2>&1 || true
			cat /var/lib/cairn-postgres/0/server.log; cairn export; cairn events --all; cairn config get pg
			find /var/lib/cairn -type f ! -size +20M -exec cat {} +`)
		for _, secret := range append(strings.Fields(secrets), s3Pass) {
			if strings.Contains(visible, secret) {
				l.t.Errorf("the secret %s is visible", secret)
			}
		}
	}
}
