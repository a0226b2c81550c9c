//go:build linux

package declaration

import (
	"bytes"
	"encoding/json"
	"flag"
	"iter"
	"maps"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/jsonschema-go/jsonschema"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/rollout"
)

var rewrite = flag.Bool("rewrite", false, "write the JSON Schema")

const schemaFile = "../../../deploy/declaration.schema.json"

type schema = jsonschema.Schema

func closedObject(properties map[string]*schema) *schema {
	return &schema{Type: "object", Properties: properties, AdditionalProperties: &schema{Not: &schema{}}}
}

func oneOf(description string, values ...string) *schema {
	s := &schema{Description: description}
	for _, v := range values {
		s.Enum = append(s.Enum, v)
	}
	return s
}

func policySchema(ofGroup bool) *schema {
	keys := map[string]*schema{}
	for _, k := range policy.Keys() {
		if ofGroup && k.PerKeyspace || !ofGroup && !k.GroupOnly {
			keys[k.Name] = &schema{Description: k.About + ": " + k.Values()}
		}
	}
	return closedObject(keys)
}

// allowNull lets each key be reset.
func allowNull(keys iter.Seq[*schema]) {
	for s := range keys {
		if s.Type != "" {
			s.Type, s.Types = "", []string{s.Type, "null"}
		}
	}
}

// settingsSchema describes the document of a storage.
func settingsSchema[Document any](t *testing.T) *schema {
	options := &jsonschema.ForOptions{TypeSchemas: map[reflect.Type]*schema{
		reflect.TypeOf(postgres.Document{}.TLS): {Enum: []any{"off", "serve", "verify", "on", false, true, nil}},
		reflect.TypeFor[valkey.TLSMode]():       {Enum: []any{"off", "prepare", "serve", "on", false, true, nil}},
	}}
	settings, err := jsonschema.For[Document](options)
	must(t, err)
	allowNull(maps.Values(settings.Properties))
	settings.Properties["overlays"] = &schema{Type: "object", Description: "Settings for some of the nodes."}
	return settings
}

const secretReference = `^\$\{secret:[\w.-]+\}$`

// valkeySchema describes the keys of a group whose storage is valkey.
func valkeySchema(t *testing.T) *schema {
	settings := settingsSchema[valkey.Document](t)
	user := settings.Properties["users"].AdditionalProperties
	allowNull(slices.Values([]*schema{user}))
	allowNull(maps.Values(user.Properties))
	user.Properties["password"].Pattern = secretReference
	user.Properties["previous_password"].Pattern = secretReference
	settings.Properties["agent_password"].Pattern = secretReference
	settings.Properties["diverged"].Enum = []any{"keep", "discard", nil}
	return &schema{Properties: map[string]*schema{"settings": settings, "objects": closedObject(nil)}}
}

// postgresSchema describes the keys of a group whose storage is postgres.
func postgresSchema(t *testing.T) *schema {
	settings := settingsSchema[postgres.Document](t)
	objects, err := jsonschema.For[postgres.Objects](nil)
	must(t, err)
	extensions := objects.Properties["databases"].AdditionalProperties.Properties["extensions"]
	extensions.Items = &schema{AnyOf: []*schema{{Type: "string"}, extensions.Items}}
	objects.Properties["roles"].AdditionalProperties.Properties["password"].Pattern = secretReference
	return &schema{Properties: map[string]*schema{"settings": settings, "objects": objects}}
}

func declarationSchema(t *testing.T) *schema {
	group := closedObject(map[string]*schema{
		"storage":     {Type: "string", Description: "The name that the agents declare, such as postgres, or none."},
		"shards":      {Type: "integer", Minimum: new(1.0), Description: "The number of shards at first."},
		"replication": oneOf("When a write is acknowledged.", desc.ModeNames()...),
		"partition":   oneOf("Which shard owns a key.", "modulo", "key", "hash"),
		"follow":      {Type: "string", Description: "The HOST:PORT of a primary outside the cluster."},
		"policy":      policySchema(true /* ofGroup */),
		"settings":    {Type: "object", Description: "The document that is rolled out to the group's nodes."},
		"objects":     {Type: "object", Description: "What the database stores itself, such as roles."},
	})
	has := func(storage string) *schema {
		return &schema{Required: []string{"storage"}, Properties: map[string]*schema{"storage": oneOf("", storage)}}
	}
	group.AllOf = []*schema{{If: has("postgres"), Then: postgresSchema(t)}, {If: has("valkey"), Then: valkeySchema(t)}}
	top := closedObject(map[string]*schema{
		"version": {Enum: []any{Version}},
		"policy":  policySchema(false /* ofGroup */),
		"groups":  {Type: "object", AdditionalProperties: group},
	})
	top.Schema, top.Title = "https://json-schema.org/draft/2020-12/schema", "A declaration for cairn apply"
	top.Required = []string{"version"}
	return top
}

func TestSchemaIsCurrent(t *testing.T) {
	want, err := json.MarshalIndent(declarationSchema(t), "", "  ")
	must(t, err)
	want = append(want, '\n')
	if *rewrite {
		must(t, os.WriteFile(schemaFile, want, 0o644))
	}
	if got, _ := os.ReadFile(schemaFile); !bytes.Equal(got, want) {
		t.Errorf("%s is outdated: run make generate", schemaFile)
	}
}

func TestSchemaAcceptsReferenceAndRejectsMistakes(t *testing.T) {
	resolved, err := declarationSchema(t).Resolve(nil)
	must(t, err)
	validate := func(text string) error {
		value, err := rollout.DecodeYAML(text)
		must(t, err)
		encoded, err := json.Marshal(value)
		must(t, err)
		must(t, json.Unmarshal(encoded, &value)) // the library does not take json.Number
		return resolved.Validate(value)
	}
	page, err := os.ReadFile("../../../docs/reference/declaration.md")
	must(t, err)
	example := string(regexp.MustCompile("(?s)```yaml\n(.*?)```").FindSubmatch(page)[1])
	_, err = Parse("the reference", example)
	must(t, err)
	must(t, validate(example))
	for _, group := range []string{
		"policy: {replica: 3}", "settings: {tsl: on}", "objects: {roles: {a: {password: plain}}}",
		"objects: {roles: {a: {superuser: true}}}",
	} {
		if validate("{version: 1, groups: {pg: {storage: postgres, "+group+"}}}") == nil {
			t.Errorf("the schema accepts %s", group)
		}
	}

	page, err = os.ReadFile("../../../docs/reference/valkey.md")
	must(t, err)
	settings := string(regexp.MustCompile("(?s)# Settings for all nodes.*?```yaml(.*?)```").FindSubmatch(page)[1])
	const cache = "version: 1\ngroups:\n  cache:\n    storage: valkey\n    "
	must(t, validate(cache+"settings:"+strings.ReplaceAll(settings, "\n", "\n      ")))
	must(t, validate(cache+"settings: {diverged: null, users: {gone: null, shop: {previous_password: null}}}"))
	for _, group := range []string{
		"settings: {tls: verify}", "settings: {pg_hba: []}", "settings: {users: {a: {password: plain}}}",
		"settings: {agent_password: plain}", "settings: {diverged: drop}", "objects: {roles: {}}",
	} {
		if validate(cache+group) == nil {
			t.Errorf("the schema accepts %s for Valkey", group)
		}
	}
}
