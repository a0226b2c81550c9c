package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
	core "k8s.io/api/core/v1"

	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/shard/profile"
)

// goldenValues returns the values that the chart passes to this program, according to a golden file.
func goldenValues(t *testing.T, name string) *values {
	stored := goldenObjects[core.ConfigMap](t, name, "ConfigMap")[0]
	decoder := yaml.NewDecoder(strings.NewReader(stored.Data[valuesKey]))
	decoder.KnownFields(true)
	v := &values{}
	must(t, decoder.Decode(v))
	return v
}

func TestProfileGivesDefaultsOfDeclaration(t *testing.T) {
	for name, c := range map[string]struct {
		database  string
		passwords []string
		want      []string
	}{
		"plain":   {},
		"default": {"postgres", []string{"app"}, []string{"full_backups: default", "owner: app", "- shop-rw.db.svc"}},
		"full": {"postgres", []string{"reader", "shop"}, []string{
			"full_backups: '@daily'", "incremental_backups: 0 2", "- shop.example.com", "- shop-ro.db.svc",
			"work_mem: null", "max_connections: 200", "connection_limit: 100", "owner: shop",
		}},
		"valkey": {"valkey", []string{"cairn-agents", "reader", "shop"}, []string{"- shop-sentinel", "~shop:*"}},
	} {
		file, group, err := shippedDatabases()[c.database].declarationOf(goldenValues(t, name))
		must(t, err)
		text, err := file.Format()
		must(t, err)
		for _, want := range c.want {
			if !strings.Contains(string(text), want) {
				t.Errorf("%s: got the declaration\n%s\nwant %q in it", name, text, want)
			}
		}
		if group != nil && !slices.Equal(slices.Sorted(maps.Values(group.Passwords())), c.passwords) {
			t.Errorf("%s: got the passwords %v, want %v", name, group.Passwords(), c.passwords)
		}
	}
}

func TestPasswordOfApplicationCannotBeReplaced(t *testing.T) {
	const text = `{version: 1, groups: {pg: {objects: {roles: {app: {password: "${secret:other}"}}}}}}`
	if _, _, err := shippedDatabases()["postgres"].declarationOf(&values{App: "app", Declaration: text}); err == nil {
		t.Error("got no error, although the application's Secret would have another password than its role")
	}
}

func TestCloneCannotWriteToRepository(t *testing.T) {
	p := &podInit{release: &release{db: shippedDatabases()["postgres"]}, original: "s3://bucket/shop"}
	file, err := p.agentKeys()
	must(t, err)
	restore, err := restoreOf(decide.Restore{URL: p.original, Time: "2026-03-01T14:05:00Z"})
	must(t, err)
	if file["backup"] != nil || file["restore_from"] == nil || restore.TakeOver || restore.Time.IsZero() {
		t.Errorf("got the agent's file %v and the restore %+v, want one that only reads, up to a time", file, restore)
	}
}

func TestSmallestProfileIsEnough(t *testing.T) {
	small, err := profile.Parse([]byte("{name: redis, port: 6379, http_port: 8010}"))
	must(t, err)
	db := database{Profile: small}
	_, group, err := db.declarationOf(&values{Replicas: 3, Declaration: "version: 1"})
	must(t, err)
	file, err := (&podInit{release: &release{db: db}, host: "pod"}).agentKeys()
	must(t, err)
	variables, err := db.variables("", "", func(suffix string) string { return "cache" + suffix }, nil /* seeds */)
	must(t, err)
	got := fmt.Sprint(group.Storage, group.Policy, file, variables)
	want := "redismap[replicas:3] map[directory:/var/lib/cairn-data/redis http::8010 listen:pod:6379] " +
		"map[DATABASE_URL:redis://cache-rw:6379]"
	if got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestShardedReleaseHasSeedsAndNoPrimary(t *testing.T) {
	db, v := shardedDatabase(), goldenValues(t, "shards")
	_, group, err := db.declarationOf(v)
	must(t, err)
	file, err := (&podInit{release: &release{db: db}, host: "pod", memory: 1 << 30}).agentKeys()
	must(t, err)
	variables, err := db.variables("app", "PW", func(suffix string) string { return "shop" + suffix }, v.Seeds)
	must(t, err)
	got := fmt.Sprintln(group.Shards, group.Settings["cluster"], file["parameters"], variables)
	const domain = ".shop-nodes.db.svc.cluster.local:26379"
	want := "3 true map[bind:* -::*] map[VALKEY_PASSWORD:PW " +
		"VALKEY_SEEDS:shop-sentinel:26379,shop-0" + domain + ",shop-1" + domain + ",shop-2" + domain +
		" VALKEY_URL:rediss://app:PW@shop-sentinel:26379 VALKEY_USER:app]\n"
	if got != want {
		t.Errorf("got  %swant %s", got, want)
	}
}

func TestDeclarationCannotContradictShards(t *testing.T) {
	for _, c := range []struct {
		db    database
		group string
	}{
		{shardedDatabase(), "{shards: 4}"},
		{shardedDatabase(), "{settings: {cluster: false}}"},
		{shippedDatabases()["valkey"], "{shards: 3, settings: {cluster: true}}"},
	} {
		text := "{version: 1, groups: {valkey: " + c.group + "}}"
		_, _, err := c.db.declarationOf(&values{App: "app", Declaration: text})
		if !strings.Contains(fmt.Sprint(err), "contradicts the value shards") {
			t.Errorf("%s with the value %d: got the error %v, want a refusal", c.group, c.db.shards, err)
		}
	}
}
