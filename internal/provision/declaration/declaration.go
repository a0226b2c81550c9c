// Package declaration reads and writes the file of "cairn apply" (docs/reference/declaration.md). It checks what can be
// checked without a cluster, and knows the line of each key. It does no I/O.
package declaration

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/rollout"
)

// Version is the only version of the format.
const Version = 1

// File is a declaration.
type File struct {
	Policy Policy
	Groups []Group // sorted by name

	name string
	root *yaml.Node
}

// Policy has values for the keys of "cairn policy set". The value "default" resets a key.
type Policy map[string]string

// Group is the declaration of a shard group. An empty field stays as it is.
type Group struct {
	Name string
	// These fields are the flags of "cairn shard-group create".
	Storage, Replication, Partition, Follow string
	Shards                                  uint32

	Policy   Policy
	Settings map[string]any  // changes of the group's document; see Merge
	Objects  json.RawMessage // only the storage reads them
}

// Parse reads a declaration. name is for the errors, which are joined, and quote no value of a setting or an object.
func Parse(name, text string) (*File, error) {
	value, err := rollout.DecodeYAML(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	p := parser{File: &File{name: name, root: &yaml.Node{}}}
	_ = yaml.Unmarshal([]byte(text), p.root) // DecodeYAML has parsed the same text
	top := p.mapping(value)
	if fmt.Sprint(top["version"]) != fmt.Sprint(Version) {
		p.failf([]string{"version"}, "want version: %d", Version)
	}
	for _, key := range sortedKeys(top) {
		switch key {
		case "version":
		case "policy":
			p.Policy = p.policy(top[key], false /* ofGroup */, key)
		case "groups":
			groups := p.mapping(top[key], key)
			for _, group := range sortedKeys(groups) {
				p.Groups = append(p.Groups, p.group(group, groups[group]))
			}
		default:
			p.failf([]string{key}, "unknown key (valid keys: version, policy, groups)")
		}
	}
	return p.File, errors.Join(p.errs...)
}

// Errorf returns an error about the key at a path, with the line of that key, or of its nearest ancestor in the file.
func (f *File) Errorf(path []string, format string, args ...any) error {
	line, n := 1, f.root
	if len(n.Content) > 0 {
		n = n.Content[0]
	}
	for _, key := range path {
		i := 0
		for n.Kind == yaml.MappingNode && i < len(n.Content) && !strings.EqualFold(n.Content[i].Value, key) {
			i += 2
		}
		if n.Kind != yaml.MappingNode || i == len(n.Content) {
			break
		}
		line, n = n.Content[i].Line, n.Content[i+1]
	}
	place := strings.TrimSuffix(fmt.Sprintf("%s:%d: %s", f.name, line, strings.Join(path, ".")), ": ")
	return fmt.Errorf("%s: %w", place, fmt.Errorf(format, args...))
}

// Path returns the path of a key below a group.
func (g *Group) Path(keys ...string) []string { return append([]string{"groups", g.Name}, keys...) }

// Assignments returns the policy in the form KEY=VALUE, sorted by key.
func (p Policy) Assignments() (all []string) {
	for _, key := range sortedKeys(p) {
		all = append(all, key+"="+p[key])
	}
	return all
}

// PolicyOf returns the keys that a record sets.
func PolicyOf(stored *metapb.PolicyRecord) Policy {
	p := Policy{}
	for _, k := range policy.Keys() {
		if value := k.Get(stored); value != k.Get(&metapb.PolicyRecord{}) {
			p[k.Name] = value
		}
	}
	return p
}

// parser collects all errors of a file.
type parser struct {
	*File
	errs []error
}

func (p *parser) failf(path []string, format string, args ...any) {
	p.errs = append(p.errs, p.Errorf(path, format, args...))
}

func (p *parser) mapping(value any, path ...string) map[string]any {
	m, ok := value.(map[string]any)
	if !ok {
		p.failf(path, "want a mapping of keys to values")
	}
	return m
}

func (p *parser) group(name string, value any) Group {
	g := Group{Name: name}
	if err := rollout.CheckDocumentName(name); err != nil {
		p.failf(g.Path(), "%w", err)
	}
	words := map[string]*string{
		"storage": &g.Storage, "replication": &g.Replication, "partition": &g.Partition, "follow": &g.Follow,
	}
	keys := p.mapping(value, g.Path()...)
	for _, key := range sortedKeys(keys) {
		switch value, path := keys[key], g.Path(key); {
		case words[key] != nil:
			*words[key], _ = value.(string)
			if *words[key] == "" {
				p.failf(path, "want a value of cairn shard-group create --%s", key)
			}
		case key == "shards":
			shards, err := strconv.ParseUint(fmt.Sprint(value), 10, 32)
			g.Shards = uint32(shards)
			if err != nil || shards == 0 {
				p.failf(path, "want a positive number")
			}
		case key == "policy":
			g.Policy = p.policy(value, true /* ofGroup */, path...)
		case key == "settings":
			g.Settings = p.mapping(value, path...)
		case key == "objects":
			g.Objects, _ = json.Marshal(p.mapping(value, path...)) // DecodeYAML returns the values of JSON
		default:
			p.failf(path, "unknown key (valid keys: storage, shards, replication, partition, follow, policy, "+
				"settings, objects)")
		}
	}
	return g
}

func (p *parser) policy(value any, ofGroup bool, path ...string) Policy {
	out, keys := Policy{}, p.mapping(value, path...)
	for _, key := range sortedKeys(keys) {
		out[key] = policyValue(keys[key])
		record := &metapb.PolicyRecord{}
		err := policy.Set(record, key+"="+out[key])
		if err == nil && ofGroup && record.Cluster != nil {
			err = errors.New("this key applies to the whole cluster: move it to the policy at the top")
		}
		if err != nil {
			p.failf(append(slices.Clip(path), key), "%w", err)
		}
	}
	return out
}

// policyValue returns a value of YAML as "cairn policy set" takes it.
func policyValue(value any) string {
	switch value := value.(type) {
	case nil:
		return "default"
	case bool:
		return map[bool]string{true: "on", false: "off"}[value]
	case []any:
		var items []string
		for _, item := range value {
			items = append(items, fmt.Sprint(item))
		}
		if len(items) == 0 {
			return "default"
		}
		return strings.Join(items, ",")
	}
	return fmt.Sprint(value)
}

// Format returns the text of a declaration.
func (f *File) Format() ([]byte, error) {
	type group struct {
		Storage     string     `yaml:"storage,omitempty"`
		Shards      uint32     `yaml:"shards,omitempty"`
		Partition   string     `yaml:"partition,omitempty"`
		Replication string     `yaml:"replication,omitempty"`
		Follow      string     `yaml:"follow,omitempty"`
		Policy      *yaml.Node `yaml:"policy,omitempty"`
		Settings    *yaml.Node `yaml:"settings,omitempty"`
		Objects     *yaml.Node `yaml:"objects,omitempty"`
	}
	top := struct {
		Version int              `yaml:"version"`
		Policy  *yaml.Node       `yaml:"policy,omitempty"`
		Groups  map[string]group `yaml:"groups,omitempty"`
	}{Version, f.Policy.node(), map[string]group{}}
	for _, g := range f.Groups {
		top.Groups[g.Name] = group{
			g.Storage, g.Shards, g.Partition, g.Replication, g.Follow,
			g.Policy.node(), mappingNode(g.Settings), mappingNode(g.Objects),
		}
	}
	var out bytes.Buffer
	encoder := yaml.NewEncoder(&out)
	encoder.SetIndent(2)
	err := errors.Join(encoder.Encode(top), encoder.Close())
	return out.Bytes(), err
}

func (p Policy) node() *yaml.Node {
	values := map[string]any{}
	for key, value := range p {
		values[key] = value
		if n, err := strconv.Atoi(value); err == nil {
			values[key] = n
		}
	}
	return mappingNode(values)
}

// mappingNode returns a JSON object as YAML, or nil if it is empty.
func mappingNode(object any) *yaml.Node {
	var document yaml.Node
	if yaml.Unmarshal([]byte(toYAML(object)), &document) != nil || len(document.Content[0].Content) == 0 {
		return nil
	}
	return document.Content[0]
}

// toYAML converts values of JSON. They always have an encoding.
func toYAML(value any) string {
	encoded, _ := json.Marshal(value)
	text, _ := rollout.ToYAML(encoded)
	return string(text)
}

func sortedKeys[M ~map[string]V, V any](m M) []string { return slices.Sorted(maps.Keys(m)) }
