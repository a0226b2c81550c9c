//go:build servers

package valkey_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gomodule/redigo/redis"
	goredis "github.com/redis/go-redis/v9"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/profile"
)

// These tests give an operator's commands a whole group of shards, which is declared as by cairn setup --shards.

const groupShards = 3

// groupKeys has a key of each shard. Their slots are 3300, 7365 and 15495.
var groupKeys = [groupShards]string{"b", "c", "a"}

// startForGroup starts a secure cluster of n machines with a repository.
func startForGroup(t *testing.T, n int) *cluster {
	c := newCluster(t, n)
	c.addRepository()
	c.Secure = true
	c.start()
	c.Await("the cluster", func() error {
		_, err := c.Try("policy", "set", "balance=off")
		return err
	})
	return c
}

// provisionGroup creates or restores the group with a copy on each machine. restore may be nil.
func (c *cluster) provisionGroup(
	ctx context.Context, shards int, restore *provision.Restore, report func(string),
) error {
	c.Helper()
	layout := initial.Layout{Replicas: len(c.machines), Shards: shards}
	p := valkey.Profile()
	p.EnsureDefaults()
	text, err := initial.Declaration(p, profile.Values{App: "shop"}, layout)
	c.Must(err)
	file, err := declaration.Parse("cluster.yaml", text)
	c.Must(err)
	admin, err := dial.Direct("unix://" + c.machines[0].Path("cairn/admin.sock"))
	c.Must(err)
	defer admin.Close()
	secrets := map[string]string{"shop": password, "cairn-agents": "agents", profile.SecretPassphrase: passphrase}
	provisioner := provision.New(provision.Config{Conn: admin, Report: report})
	_, err = provisioner.Provision(ctx, provision.Database{
		Group:         "valkey",
		File:          file,
		Secrets:       secrets,
		HasRepository: true,
		Restore:       restore,
	})
	if err == nil && restore != nil {
		return provisioner.CheckRestored(ctx, "valkey", *restore)
	}
	return err
}

// connectToGroup returns a cluster client that knows only the seeds, and lets the cluster's own clients log in too.
func (c *cluster) connectToGroup() *goredis.ClusterClient {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(c.Cairn("ca", "export", "--group", "valkey")))
	c.roots = &tls.Config{RootCAs: roots}
	c.login = []redis.DialOption{redis.DialUsername("shop"), redis.DialPassword(password)}
	options := &goredis.ClusterOptions{Username: "shop", Password: password, TLSConfig: c.roots}
	for _, m := range c.machines {
		options.Addrs = append(options.Addrs, m.IP+":26379")
	}
	client := goredis.NewClusterClient(options)
	c.Cleanup(func() { _ = client.Close() })
	return client
}

func (c *cluster) setGroupKeys(value string) {
	c.Helper()
	client := c.connectToGroup()
	for _, key := range groupKeys {
		c.Await("the write of "+key, func() error { return client.Set(c.Context(), key, value, 0).Err() })
	}
}

// wantGroupKeys fails unless the key of each shard has its value.
func (c *cluster) wantGroupKeys(want ...string) {
	c.Helper()
	client := c.connectToGroup()
	var got [groupShards]string
	for i, key := range groupKeys {
		c.Await("the read of "+key, func() (err error) {
			got[i], err = client.Get(c.Context(), key).Result()
			if errors.Is(err, goredis.Nil) {
				return nil
			}
			return err
		})
	}
	if !slices.Equal(got[:], want) {
		c.Fatalf("got the values %q, want %q", got, want)
	}
}

// wantForEachShard runs a command with JSON output. It fails unless each shard has n elements whose key has a value.
func (c *cluster) wantForEachShard(n int, key, value string, args ...string) {
	c.Helper()
	out := c.Cairn(append(args, "-o", "json")...)
	var elements []map[string]any
	c.Must(json.Unmarshal([]byte(out), &elements))
	counts := map[any]int{}
	for _, e := range elements {
		if strings.Contains(fmt.Sprint(e[key]), value) {
			counts[e["shard"]]++
		}
	}
	for shard := range groupShards {
		if got := counts[fmt.Sprint("valkey/", shard)]; got != n {
			c.Fatalf("cairn %s: got %d times %s=%s for shard %d, want %d:\n%s", args, got, key, value, shard, n, out)
		}
	}
}

func TestCommandsCoverWholeGroup(t *testing.T) {
	c := startForGroup(t, 3)
	c.Must(c.provisionGroup(c.Context(), groupShards, nil /* restore */, func(line string) { t.Log(line) }))
	c.wantForEachShard(1, "kind", "full", "shard", "backup", "ls", "valkey")
	c.setGroupKeys("paid")
	listed := c.Cairn("shard", "ls", "valkey")
	t.Log(listed)
	c.Must(rig.Contains(listed, "MEMORY", "slots 0-5461", "slots 5462-10922", "slots 10923-16383"))

	// A new user and a parameter reach every server, which accepts only TLS.
	c.Must(c.apply(`{parameters: {hz: 17}, users: {audit: {password: "${secret:shop}", rules: "+config|get"}}}`))
	audit := []redis.DialOption{redis.DialUsername("audit"), redis.DialPassword(password)}
	for _, m := range c.machines {
		for shard := range groupShards {
			address := fmt.Sprint(m.IP, ":", 6379+shard)
			if _, err := c.dial(address, audit...); err == nil {
				t.Errorf("%s accepts plain text", address)
			}
			conn, err := c.dial(address, append(audit, redis.DialUseTLS(true), redis.DialTLSConfig(c.roots))...)
			c.Must(err)
			got, err := redis.StringMap(conn.Do("CONFIG", "GET", "hz"))
			c.Must(errors.Join(err, conn.Close()))
			if got["hz"] != "17" {
				t.Errorf("%s: got %v, want hz 17", address, got)
			}
		}
	}

	c.wantForEachShard(1, "backup", "000002_", "shard", "backup", "create", "valkey", "--wait")
	c.wantForEachShard(2, "outcome", "passed", "drill", "--yes")
	c.setGroupKeys("refunded")

	// The last shard has no backups, so the first ones keep their data too.
	last := filepath.Join(c.repository(), "valkey-2")
	c.Must(os.Rename(last, last+".hidden"))
	c.wantFailure("no restore was started", "shard", "restore", "valkey", "--latest", "--wait")
	c.wantGroupKeys("refunded", "refunded", "refunded")
	c.Must(os.Rename(last+".hidden", last))

	c.wantForEachShard(1, "state", "done", "shard", "restore", "valkey", "--latest", "--wait")
	c.wantGroupKeys("paid", "paid", "paid")
	c.wantNoScratch()
}

//test:ci
func TestInterruptedRecoveryOfGroupContinues(t *testing.T) {
	c := startForGroup(t, 1)
	log := func(line string) { t.Log(line) }
	c.Must(c.provisionGroup(c.Context(), groupShards, nil /* restore */, log))
	c.setGroupKeys("paid")
	c.Cairn("shard", "backup", "create", "valkey", "--wait")
	drop := func() { c.Cairn("shard-group", "drop", "valkey", "--yes-delete-all-of", "valkey", "--force") }
	takeOver := &provision.Restore{TakeOver: true}

	// Fewer shards would silently lack keys.
	drop()
	err := c.provisionGroup(c.Context(), groupShards-1, takeOver, log)
	t.Log(err)
	c.Must(rig.Contains(fmt.Sprint(err), "nothing was changed"))

	drop()
	ctx, interrupt := context.WithCancel(c.Context())
	defer interrupt()
	err = c.provisionGroup(ctx, groupShards, takeOver, func(line string) {
		log(line)
		if strings.HasPrefix(line, "restoring valkey/1") {
			interrupt()
		}
	})
	c.Must(rig.Contains(fmt.Sprint(err), "restore valkey/1"))
	err = c.provisionGroup(c.Context(), groupShards, nil /* restore */, log)
	c.Must(rig.Contains(fmt.Sprint(err), "only some shards"))
	c.Must(c.provisionGroup(c.Context(), groupShards, takeOver, func(line string) {
		log(line)
		if strings.HasPrefix(line, "restoring valkey/0") {
			t.Error("the first shard is restored again")
		}
	}))
	c.wantGroupKeys("paid", "paid", "paid")
}
