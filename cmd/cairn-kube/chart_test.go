package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
	apps "k8s.io/api/apps/v1"
	rbac "k8s.io/api/rbac/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard/profile"
)

// These tests read the golden files of the chart. .ci/chart checks that Helm produces those files.

var rewrite = flag.Bool("rewrite", false, "write the generated files of the chart")

const (
	deployDir = "../../deploy/"
	chartDir  = deployDir + "chart/"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func readFile(t *testing.T, path string) []byte {
	t.Helper()
	data, err := os.ReadFile(path)
	must(t, err)
	return data
}

func shippedDatabases() map[string]database {
	all := map[string]database{}
	for _, p := range []profile.Profile{postgres.Profile(), valkey.Profile()} {
		p.EnsureDefaults()
		all[p.Name] = database{Profile: p}
	}
	return all
}

// A chart can read only its own files, so it has copies.
func TestGeneratedFilesOfChartAreCurrent(t *testing.T) {
	var schema, declaration fields
	must(t, json.Unmarshal(readFile(t, chartDir+"values.schema.json"), &schema))
	must(t, json.Unmarshal(readFile(t, deployDir+"declaration.schema.json"), &declaration))
	delete(declaration, "$schema")
	schema["properties"].(fields)["cluster"] = declaration
	encoded, err := json.MarshalIndent(schema, "", "  ")
	must(t, err)
	files := map[string][]byte{
		chartDir + "values.schema.json": append(encoded, '\n'),
		chartDir + "files/alerts.yaml":  readFile(t, deployDir+"monitoring/alerts.yaml"),
	}
	for name, db := range shippedDatabases() {
		text, err := yaml.Marshal(db.Profile)
		must(t, err)
		files[chartDir+"files/profiles/"+name+".yaml"] = text
	}
	for path, want := range files {
		if *rewrite {
			must(t, os.WriteFile(path, want, 0o644))
		}
		if !bytes.Equal(readFile(t, path), want) {
			t.Errorf("%s is outdated: run make generate", path)
		}
	}
}

func TestChartHasVersionOfRelease(t *testing.T) {
	var chart map[string]any
	must(t, readYAML(chartDir+"Chart.yaml", &chart))
	if chart["version"] != base.Release || chart["appVersion"] != base.Release {
		t.Errorf("got the versions %v and %v, want %s", chart["version"], chart["appVersion"], base.Release)
	}
}

// goldenObjects returns the objects of a kind in the golden files that match a pattern. It decodes them as strictly as
// Kubernetes does.
func goldenObjects[T any](t *testing.T, pattern, kind string) (all []T) {
	paths, _ := filepath.Glob("testdata/" + pattern + ".golden") // the pattern is valid
	for _, path := range paths {
		for document := range strings.SplitSeq(string(readFile(t, path)), "\n---\n") {
			var object fields
			must(t, yaml.Unmarshal([]byte(document), &object))
			if object["kind"] != kind {
				continue
			}
			var typed T
			must(t, runtime.DefaultUnstructuredConverter.FromUnstructuredWithValidation(object, &typed, true))
			all = append(all, typed)
		}
	}
	if len(all) == 0 {
		t.Fatalf("the golden files have no %s", kind)
	}
	return all
}

// The chart and database.go must name the same paths and ports.
func TestChartAgreesWithProfiles(t *testing.T) {
	seen := map[string]bool{}
	for _, set := range goldenObjects[apps.StatefulSet](t, "*", "StatefulSet") {
		spec, name := set.Spec.Template.Spec, ""
		for _, variable := range spec.InitContainers[0].Env {
			if variable.Name == "DATABASE" {
				name = variable.Value
			}
		}
		db := shippedDatabases()[name]
		seen[name] = true
		if !db.exists() {
			continue
		}
		agent := fmt.Sprintf("--agent=group=%s,socket=%s/agent.sock,endpoint=%s:%d",
			db.Group, db.agentDir(), "$(POD).shop-nodes.db.svc.cluster.local", db.Port)
		if got := spec.Containers[0].Command; !slices.Contains(got, agent) {
			t.Errorf("got the command %v, want %s in it", got, agent)
		}
		c := spec.Containers[1]
		got := fmt.Sprint(c.Name, " ", c.Ports[0].ContainerPort, c.Ports[1].ContainerPort)
		if want := fmt.Sprint(db.Name, " ", db.Port, db.HTTPPort); got != want {
			t.Errorf("got the container and ports %s, want %s", got, want)
		}
	}
	if len(seen) != 3 {
		t.Errorf("the golden files have the databases %v, want none, PostgreSQL and Valkey", seen)
	}
}

// shardedDatabase is that of the golden file "shards".
func shardedDatabase() database {
	db := shippedDatabases()["valkey"]
	db.shards = 3
	return db
}

func TestSidecarMayCreateExactlyTheObjectsThatItKeeps(t *testing.T) {
	databases := map[string]database{
		"default": shippedDatabases()["postgres"],
		"full":    shippedDatabases()["postgres"],
		"valkey":  shippedDatabases()["valkey"],
		"shards":  shardedDatabase(),
		"plain":   {},
	}
	for name, db := range databases {
		var allowed, kept []string
		for _, rule := range goldenObjects[rbac.Role](t, name, "Role")[0].Rules {
			for _, object := range rule.ResourceNames {
				if slices.Contains(rule.Verbs, "create") {
					allowed = append(allowed, rule.Resources[0]+"/"+object)
				}
			}
		}
		r := newRepair(&release{name: "shop", db: db})
		r.clients = goldenValues(t, name).Clients
		for _, object := range r.objects() {
			kept = append(kept, strings.ToLower(object.kind)+"s/"+object.name)
		}
		slices.Sort(allowed)
		slices.Sort(kept)
		if !slices.Equal(allowed, kept) {
			t.Errorf("%s: got the permission to create %v, want %v", name, allowed, kept)
		}
	}
}

func TestOnlySidecarAndInitHaveTokenAndDatabaseHasNoStore(t *testing.T) {
	forbidden := map[string][]string{
		"cairn":    {"account"},
		"postgres": {"account", "store", "run"},
		"valkey":   {"account", "store", "run"},
		"sidecar":  {"data"},
	}
	for _, set := range goldenObjects[apps.StatefulSet](t, "*", "StatefulSet") {
		spec := set.Spec.Template.Spec
		if *spec.AutomountServiceAccountToken || spec.ShareProcessNamespace != nil {
			t.Error("the containers are not separated")
		}
		for _, c := range spec.Containers {
			for _, m := range c.VolumeMounts {
				if slices.Contains(forbidden[c.Name], m.Name) {
					t.Errorf("the container %s mounts the volume %s", c.Name, m.Name)
				}
			}
		}
	}
}
