//go:build servers

package valkey_test

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
)

const (
	oldPassword = "former"
	// fewKeys need several pages of SCAN, and manyKeys make an import last for longer than a switchover.
	fewKeys, manyKeys = 2000, 30_000
	// maxExpiryShift allows for the time that a key is under way, because MIGRATE sends the remaining time to live.
	maxExpiryShift = 5 * time.Second
)

// importedValues has a command that creates a value of each type, and a command that reads it. KEY stands for its key.
var importedValues = []struct{ write, read string }{
	{"SET KEY a\x00\xffb", "GET KEY"},
	{"RPUSH KEY c a b", "LRANGE KEY 0 -1"},
	{"SADD KEY 3 1 2", "SMEMBERS KEY"},
	{"ZADD KEY 1.5 a -2 b", "ZRANGE KEY 0 -1 WITHSCORES"},
	{"HSET KEY a 1 b 2", "HGETALL KEY"},
	{"XADD KEY 5-1 a 1", "XRANGE KEY - +"},
	{"XGROUP CREATE KEY readers 7-1 MKSTREAM", "XINFO GROUPS KEY"},
	{"PFADD KEY a b c", "PFCOUNT KEY"},
}

// importedKey is a key of the source, with the command that reads it.
type importedKey struct{ name, read string }

// servers is a connection to each primary of a source or of the group.
type servers []redis.Conn

// importPage runs the commands of docs/how-to/valkey/import.md on a machine outside the cluster.
type importPage struct {
	*shopGroup
	host                                            *rig.Machine
	snapshotServer, snapshotCluster, copyFile, load string // the page's blocks
}

//test:ci server native-cluster
func TestImportPageCopiesKeysToTheirShards(t *testing.T) {
	g := &shopGroup{cluster: newCluster(t, 3)}
	g.deploy()
	p := g.openImportPage()

	g.Step("server", func() {
		source := servers{p.startSource(101)}
		keys := p.fill(source, "server", fewKeys)
		_, binaryErr := source[0].Do("SET", "zero\x00byte", 1)
		_, otherErr := source[0].Do("EVAL", "redis.call('SELECT', 1) redis.call('SET', 'other', 1)", 0)
		g.Must(errors.Join(binaryErr, otherErr))
		p.run(p.snapshotServer, 101)
		g.Must(rig.Contains(p.run(p.load, 101),
			"NOT IMPORTED from snapshots/old1.rdb: db0:keys=1,", "NOT IMPORTED from snapshots/old1.rdb: db1:keys=1,"))
		p.wantCopied(source, keys)
	})

	g.Step("native-cluster", func() {
		source := p.startNativeCluster(111, 112, 113, 114)
		keys := p.fill(source, "native", fewKeys)
		p.run(p.snapshotCluster, 111)
		if out := p.run(p.load, 111); strings.Contains(out, "NOT IMPORTED") {
			g.Errorf("got %q, want all keys imported", out)
		}
		p.wantCopied(source, keys)
	})

	g.Step("expiring-field", func() {
		source := servers{p.startSource(131)}
		_, err := source.do("HSETEX KEY EXAT 4000000000 FIELDS 1 a 1", "hash")
		g.Must(err)
		_, err = rig.Output(p.command(p.snapshotServer, 131))
		log, _ := os.ReadFile(g.Dir + "/old131/server.log")
		if err == nil || rig.Contains(string(log), "Can't store key") != nil {
			g.Errorf("got %v and the log\n%s\nwant the failure that the page describes", err, log)
		}
		p.run(p.copyFile, 131)
		p.run(p.load, 131)
		p.wantCopied(source, []importedKey{{"hash", "HEXPIRETIME KEY FIELDS 1 a"}})
	})

	g.Step("interrupted", func() {
		source := servers{p.startSource(121)}
		keys := p.fill(source, "interrupted", manyKeys)
		p.run(p.snapshotServer, 121)
		ended := make(chan error, 1)
		go func() {
			_, err := rig.Output(p.command(p.load, 121))
			ended <- err
		}()
		old := g.settle(0)
		g.Await("the first keys", func() error {
			return rig.Contains(p.host.Read("import.log"), "Migrating interrupted")
		})
		g.transfer(g.others(old)[0])
		g.Must(rig.Contains(fmt.Sprint(<-ended), "Target instance replied with error"))
		g.settleAll()
		p.run(p.load, 121)
		p.wantCopied(source, keys)
	})

	// The script would otherwise empty that server.
	g.Step("port-in-use", func() {
		other := exec.Command(binDir+"/valkey-server", "--bind", p.host.IP, "--port", "6400", "--save", "")
		p.host.Spawn(other, "other.log")
		g.Await("the other server", func() error { return rig.Contains(p.host.Read("other.log"), "Ready to accept") })
		_, err := rig.Output(p.command(p.load, 0 /* source */))
		g.Must(rig.Contains(fmt.Sprint(err), "exit status 1: Another server has port 6400"))
	})
}

func (g *shopGroup) openImportPage() importPage {
	text, err := os.ReadFile("../../docs/how-to/valkey/import.md")
	g.Must(err)
	blocks := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(string(text), -1)
	if len(blocks) != 4 {
		g.Fatalf("the page has %d blocks of commands, want 4", len(blocks))
	}
	p := importPage{
		shopGroup:       g,
		host:            g.Outsider("importer", 100),
		snapshotServer:  "rm -rf snapshots\n" + blocks[0][1],
		snapshotCluster: "rm -rf snapshots\n" + blocks[1][1],
		copyFile:        "rm -rf snapshots\n" + blocks[2][1],
		load:            blocks[3][1],
	}
	p.host.Write("old.password", oldPassword+"\n")
	p.host.Write("shop.password", password+"\n")
	p.run("openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=old -addext subjectAltName=DNS:old "+
		"-keyout old.key -out old-ca.pem", 0 /* source */)
	return p
}

// command returns a command for a script, in which old1 stands for the address with the last byte source.
func (p importPage) command(script string, source int) *exec.Cmd {
	old := fmt.Sprint(p.Subnet, source)
	addresses := strings.NewReplacer(
		"scp old1:/var/lib/valkey", fmt.Sprint("cp ", p.Dir, "/old", source),
		"-h old1", "-h "+old, "old1:", old+":", "db1", p.machines[0].IP, "127.0.0.1", p.host.IP)
	cmd := exec.CommandContext(p.Context(), "bash", "-ec", addresses.Replace(script))
	cmd.Dir = p.host.Dir
	cmd.Env = append(os.Environ(), "PATH="+tools+":"+binDir+":"+os.Getenv("PATH"), "CAIRN_HOST="+p.machines[0].Host())
	return cmd
}

func (p importPage) run(script string, source int) string {
	p.Helper()
	began := time.Now()
	out, err := rig.Output(p.command(script, source))
	p.Must(err)
	p.Logf("after %.1f s: %s", time.Since(began).Seconds(), out[max(0, len(out)-300):])
	return out
}

// startSource starts a server with TLS and a password, at the address with a last byte.
func (p importPage) startSource(host int, flags ...string) (conn redis.Conn) {
	m := p.Outsider(fmt.Sprint("old", host), host)
	certificate := p.host.Path("old-ca.pem")
	m.Spawn(exec.Command(binDir+"/valkey-server", append([]string{
		"--dir", m.Dir, "--bind", m.IP, "--bind-source-addr", m.IP, "--port", "0", "--tls-port", "6379",
		"--tls-cert-file", certificate, "--tls-key-file", p.host.Path("old.key"), "--tls-ca-cert-file", certificate,
		"--tls-auth-clients", "no", "--requirepass", oldPassword, "--save", "", "--repl-diskless-sync-delay", "0",
	}, flags...)...), "server.log")
	config := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "old"}
	config.RootCAs.AppendCertsFromPEM([]byte(p.host.Read("old-ca.pem")))
	p.Await("the source", func() (err error) {
		conn, err = p.dial(m.IP+":6379",
			redis.DialPassword(oldPassword), redis.DialUseTLS(true), redis.DialTLSConfig(config))
		return err
	})
	p.Cleanup(func() { _ = conn.Close() })
	return conn
}

func (p importPage) startNativeCluster(hosts ...int) (nodes servers) {
	create := "valkey-cli --tls --cacert old-ca.pem -a " + oldPassword + " --cluster-yes --cluster create"
	for _, host := range hosts {
		nodes = append(nodes, p.startSource(host, "--cluster-enabled", "yes", "--tls-cluster", "yes"))
		create += fmt.Sprint(" ", p.Subnet, host, ":6379")
	}
	p.run(create, 0 /* source */)
	for _, node := range nodes {
		p.Await("the native cluster", func() error {
			info, err := redis.String(node.Do("CLUSTER", "INFO"))
			return errors.Join(err, rig.Contains(info, "cluster_state:ok"))
		})
	}
	return nodes
}

// fill writes plain keys, and values of each type. Every second key has a time to live.
func (p importPage) fill(source servers, prefix string, plainKeys int) (keys []importedKey) {
	add := func(name, write, read string) {
		_, err := source.do(write, name)
		if err == nil && len(keys)%2 == 0 {
			_, err = source.do(fmt.Sprint("EXPIRE KEY ", 3600+60*len(keys)), name)
		}
		p.Must(err)
		keys = append(keys, importedKey{name, read})
	}
	for i, value := range importedValues {
		for _, suffix := range slices.Concat(shardTags, []string{" with a space", "\xff%s", ""}) {
			add(fmt.Sprint(prefix, ":type", i, suffix), value.write, value.read)
		}
	}
	for i := range plainKeys {
		add(fmt.Sprint(prefix, ":", i), fmt.Sprint("SET KEY ", i), "GET KEY")
	}
	return keys
}

// wantCopied fails unless the group has exactly the keys, with the values and expiry times that the source still has.
// It then empties the group.
func (p importPage) wantCopied(source servers, keys []importedKey) {
	var group servers
	for shard := range shardTags {
		group = append(group, p.dialShard(p.settle(shard), shard))
	}
	for _, key := range keys {
		want, wantErr := source.do(key.read, key.name)
		got, gotErr := group.do(key.read, key.name)
		wantExpiry, wantExpiryErr := redis.Int64(source.do("PEXPIRETIME KEY", key.name))
		gotExpiry, gotExpiryErr := redis.Int64(group.do("PEXPIRETIME KEY", key.name))
		p.Must(errors.Join(wantErr, gotErr, wantExpiryErr, gotExpiryErr))
		shift := time.Duration(gotExpiry-wantExpiry) * time.Millisecond
		if fmt.Sprint(got) != fmt.Sprint(want) || gotExpiry == -2 || shift.Abs() > maxExpiryShift {
			p.Fatalf("%q: got %q, which expires at %d, want %q and %d", key.name, got, gotExpiry, want, wantExpiry)
		}
	}
	total := 0
	for _, conn := range group {
		size, sizeErr := redis.Int(conn.Do("DBSIZE"))
		_, flushErr := conn.Do("FLUSHALL")
		p.Must(errors.Join(sizeErr, flushErr))
		total += size
	}
	if total != len(keys) {
		p.Errorf("the group has %d keys, want %d", total, len(keys))
	}
}

// do runs a command on the server that owns its key.
func (s servers) do(command, key string) (reply any, err error) {
	words := strings.Split(command, " ")
	words[slices.Index(words, "KEY")] = key
	for _, conn := range s {
		reply, err = conn.Do(words[0], redis.Args{}.AddFlat(words[1:])...)
		if !strings.HasPrefix(fmt.Sprint(err), "MOVED ") {
			break
		}
	}
	return reply, err
}
