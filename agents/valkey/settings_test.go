//go:build servers

package valkey_test

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os/exec"
	"strings"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/internal/rig"
)

// declare returns the declaration of the group with the given settings, which are one line of YAML.
func declare(settings string) string {
	return "{version: 1, groups: {valkey: {storage: valkey, settings: " + settings + "}}}"
}

func (c *cluster) apply(settings string) error {
	_, err := rig.Output(c.Command(declare(settings), append([]string{"apply", "-f", "-"}, fastGates...)...))
	return err
}

// wantRefusals fails unless cairn apply refuses each of the settings, with an error that contains its text.
func (c *cluster) wantRefusals(texts map[string]string) {
	c.Helper()
	for settings, want := range texts {
		_, err := rig.Output(c.Command(declare(settings), "apply", "--dry-run", "-f", "-"))
		if !strings.Contains(fmt.Sprint(err), want) {
			c.Errorf("%s: got %v, want a refusal with %q", settings, err, want)
		}
	}
}

func (c *cluster) connectAs(m *machine, user, password string) redis.Conn {
	c.Helper()
	conn, err := c.dial(m.IP+":6379", redis.DialUsername(user), redis.DialPassword(password))
	c.Must(err)
	c.Cleanup(func() { _ = conn.Close() })
	return conn
}

// fill writes a number of values of 64 KiB, and returns the first error. It uses only so many keys.
func fill(conn redis.Conn, values, keys int) error {
	value := strings.Repeat("x", 64<<10)
	for i := range values {
		if _, err := conn.Do("SET", fmt.Sprint("filler", i%keys), value); err != nil {
			return fmt.Errorf("value %d: %w", i, err)
		}
	}
	return nil
}

func httpGet(url string) (string, error) {
	resp, err := http.Get(url)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}

func TestMaxmemoryIsLeftForData(t *testing.T) {
	c := startCluster(t, 3)
	primary := c.settle(0)
	conn := c.connectAs(primary, "default", password)

	// The backlog is full before the limit falls below its size.
	c.Must(fill(conn, 1200, 160))
	c.Must(c.apply("{parameters: {maxmemory: 32mb, maxmemory-policy: allkeys-lru}}"))
	if err := fill(conn, 1200, 160); err != nil || primary.info("evicted_keys") != "0" {
		t.Fatalf("with 10 MiB of data, got %v and %s evicted keys, want none", err, primary.info("evicted_keys"))
	}

	c.Must(c.apply("{parameters: {maxmemory-policy: noeviction}}"))
	if err := fill(conn, 1000, 1000); !strings.Contains(fmt.Sprint(err), "OOM") {
		t.Fatalf("with 62 MiB of data, got %v, want OOM", err)
	}
	c.Await("the status to report the refused writes", func() error {
		_ = fill(conn, 1000, 1000) // the application keeps trying
		out, _ := c.Try("status")
		return rig.Contains(out, "refuses writes", "raise maxmemory")
	})
	c.Must(c.apply("{parameters: {maxmemory: 256mb}}"))
	c.Must(fill(conn, 1000, 1000))
	c.Await("the end of the warning", func() error {
		if warnings := primary.report(0).Warnings; len(warnings) > 0 {
			return fmt.Errorf("got %q", warnings)
		}
		return nil
	})
}

//test:ci
func TestParametersThatDefeatReplicationAreRefusedOrReported(t *testing.T) {
	c := startCluster(t, 3)
	c.wantRefusals(map[string]string{
		"{parameters: {maxmemory: 64mb, repl-backlog-size: 64mb}}": "no room for data",
		"{parameters: {maxmemory: 100}}":                           "no room for data",
		"{parameters: {slave-ignore-maxmemory: no}}":               "replica-ignore-maxmemory",
		"{parameters: {repl-timeout: 5}}":                          "repl-ping-replica-period",
		"{parameters: {maxclients: 3}}":                            "agents and replicas",
	})
	primary := c.settle(0)
	primary.config["parameters"] = map[string]string{"min-replicas-to-write": "3"}
	primary.writeConfig()
	primary.agent("reload")
	c.Await("the status to report the refused writes", func() error {
		out, _ := c.Try("status")
		return rig.Contains(out, "refuses writes", "min-replicas-to-write")
	})
}

// The rules of the user exporter are those in the manual of redis_exporter.
const toolUsers = `{users: {
	default: {password: s3cret},
	narrow: {password: s3cret, rules: "~* +@all -@dangerous"},
	exporter: {password: s3cret, rules: "-@all +@connection +memory -readonly +strlen +config|get +xinfo +pfcount -quit
		+zcard +type +xlen -readwrite -command +client -wait +scard +llen +hlen +get +eval +slowlog +cluster|info
		+cluster|slots +cluster|nodes -hello -echo +info +latency +scan -reset -auth -asking"}},
	agent_password: between-agents,
	parameters: {notify-keyspace-events: Egx, maxmemory: 100mb}}`

//test:ci
func TestToolsReadSettingsButNoPassword(t *testing.T) {
	c := startCluster(t, 3)
	c.wantRefusals(map[string]string{
		`{users: {a: {password: x, rules: "+config|set"}}}`:       "+config|set",
		`{users: {a: {password: x, rules: "+CONFIG"}}}`:           "+config|get",
		`{users: {a: {password: x, rules: "+client|pause"}}}`:     "+client|pause",
		`{users: {a: {password: x, rules: "+debug|sleep"}}}`:      "+debug|sleep",
		`{users: {a: {password: x, rules: "+@read +replicaof"}}}`: "+replicaof",
	})
	c.Must(c.apply(strings.Join(strings.Fields(toolUsers), " ")))
	primary := c.settle(0)
	replica := c.others(primary)[0]
	for _, m := range []*machine{primary, replica} {
		for _, user := range []string{"default", "exporter"} {
			conn := c.connectAs(m, user, password)
			// Spring Session sends CONFIG SET only if this reply lacks one of the three letters.
			got, err := redis.StringMap(conn.Do("config", "get", "notify-keyspace-events"))
			if want := map[string]string{"notify-keyspace-events": "gxE"}; !maps.Equal(got, want) {
				t.Fatalf("CONFIG GET as %s: got %v, %v, want %v", user, got, err, want)
			}
			wantNoPassword(t, conn)
		}
	}
	_, err := c.connectAs(primary, "narrow", password).Do("CONFIG", "GET", "maxmemory")
	c.Must(rig.Contains(fmt.Sprint(err), "NOPERM"))
	_, err = c.connectAs(primary, "default", password).Do("CONFIG", "SET", "maxmemory", "0")
	c.Must(rig.Contains(fmt.Sprint(err), "NOPERM"))
	c.Must(rig.Contains(replica.agent("cli", "--", "-3", "--json", "config", "get", "timeout"), `{"timeout":"0"}`))

	program, err := exec.LookPath("prometheus-redis-exporter")
	if err != nil {
		t.Skip("SKIPPED the rest: install the package prometheus-redis-exporter")
	}
	primary.background(program, "-redis.addr", primary.IP+":6379", "-redis.user", "exporter",
		"-redis.password", password, "-web.listen-address", primary.IP+":9121")
	c.Await("the exporter's metrics", func() error {
		text, err := httpGet("http://" + primary.IP + ":9121/metrics")
		return errors.Join(err, rig.Contains(text, "\nredis_up 1", "\nredis_config_maxmemory 1.048576e+08"))
	})
}

// wantNoPassword tries to read the agents' password in each way that leads to CONFIG GET.
func wantNoPassword(t *testing.T, conn redis.Conn) {
	t.Helper()
	for _, command := range []string{
		"CONFIG GET *", "CoNfIg GeT PrimaryAuth", "CONFIG GET timeout MASTERAUTH", "CONFIG GET [pm]*a?th", "CONFIG GET",
		"CAIRN.CONFIG GET *", "CAIRN.CONFIG GET primaryauth\x00x", "CONFIG\x00x GET *", "CONFIG GET\x00x *",
		"CAIRN.DO CONFIG GET *", "EVAL return(redis.call('config','get','*')) 0",
		"MULTI", "CONFIG GET *auth", "EXEC",
	} {
		words := strings.Fields(command)
		reply, err := conn.Do(words[0], redis.Args{}.AddFlat(words[1:])...)
		if err != nil && !isReply(err) || strings.Contains(fmt.Sprintf("%s", reply), "between-agents") {
			t.Errorf("%q: got %s, %v, want a reply without the password", command, reply, err)
		}
	}
}

func isReply(err error) bool {
	_, ok := errors.AsType[redis.Error](err)
	return ok
}

func TestChangedPasswordLogsInAtOnce(t *testing.T) {
	c := newCluster(t, 3)
	c.Secure = true
	c.start()
	setSecret := func(name, value string) error {
		_, err := rig.Output(c.Command(value, "secret", "set", "valkey/"+name))
		return err
	}
	c.Await("the secrets", func() error { return errors.Join(setSecret("app", "first"), setSecret("agents", "one")) })
	const settings = `{agent_password: "${secret:agents}", users: {default: {password: "${secret:app}"}}}`
	c.Must(c.apply(settings))
	primary := c.settle(0)

	c.Must(errors.Join(setSecret("agents", "two"), setSecret("app", password)))
	c.Must(c.apply(settings))
	for _, m := range c.machines {
		c.connectAs(m, "default", password)
		if _, err := c.dial(m.IP+":6379", redis.DialPassword("first")); err == nil {
			t.Errorf("%s accepts the former password", m.Name)
		}
	}

	// The sidecar of the Helm chart publishes a password at the stage Applied.
	admin, err := dial.Direct("unix://" + primary.Path("cairn/admin.sock"))
	c.Must(err)
	defer admin.Close()
	file, err := declaration.Parse("cluster", declare(settings))
	c.Must(err)
	for _, value := range []string{"third", password} {
		_, err = provision.New(provision.Config{Conn: admin}).Provision(t.Context(), provision.Database{
			Group:   "valkey",
			File:    file,
			Secrets: map[string]string{"app": value},
			Reached: func(stage provision.Stage) error {
				if stage == provision.Applied {
					c.connectAs(primary, "default", value)
				}
				return nil
			},
		})
		c.Must(err)
	}

	w := c.startWriter()
	c.transfer(c.others(primary)[0])
	c.awaitPrimary(primary)
	c.settle(0)
	w.awaitProgress()
	w.wantAll()
}
