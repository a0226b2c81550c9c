package rollout

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/metapb"
)

// Settings are the top-level keys of a document with their values, as encoding/json decodes them, with numbers as
// json.Number.
type Settings map[string]any

// Document is a parsed version of a document. It is immutable. The zero value has no settings.
type Document struct {
	base     Settings
	overlays map[string]Settings // by KEY=VALUE
	// Features lists the database's features that are enabled once this version has been rolled out. It is sorted.
	Features []string
}

var namePattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}$`)

// CheckDocumentName returns an error unless name is valid for a document, a secret, a feature or a check.
func CheckDocumentName(name string) error {
	if !namePattern.MatchString(name) {
		return fmt.Errorf(
			"invalid name %q: want up to 63 letters, digits, dots, hyphens and underscores, "+
				"starting with a letter or digit",
			name)
	}
	return nil
}

// ParseDocument parses a document of at most MaxDocumentBytes.
func ParseDocument(text string) (*Document, error) {
	v, err := DecodeYAML(text)
	if err != nil {
		return nil, err
	}
	base, ok := v.(map[string]any)
	if !ok && v != nil {
		return nil, errors.New("want a mapping of settings, such as cache_size: 4GB")
	}
	d := &Document{base: base, overlays: map[string]Settings{}}
	overlays, ok := base["overlays"].(map[string]any)
	if !ok && base["overlays"] != nil {
		return nil, errors.New("overlays: want a mapping, such as zone=a: {cache_size: 6GB}")
	}
	for _, selector := range slices.Sorted(maps.Keys(overlays)) {
		settings, ok := overlays[selector].(map[string]any)
		if key, value, _ := strings.Cut(selector, "="); key == "" || value == "" || !ok {
			return nil, fmt.Errorf("overlays: %q: want group=NAME, TIER=VALUE or node=NAME, with a mapping of settings",
				selector)
		}
		if settings["overlays"] != nil || settings["features"] != nil {
			return nil, fmt.Errorf("overlays: %q: overlays and features are allowed only at the top level", selector)
		}
		d.overlays[selector] = settings
	}
	d.Features, err = parseFeatures(base["features"])
	if err != nil {
		return nil, fmt.Errorf("features: %w", err)
	}
	for _, reference := range secretReference.FindAllSubmatch(encode(v), -1) {
		if err := CheckDocumentName(string(reference[1])); err != nil {
			return nil, fmt.Errorf("reference to a secret: %w", err)
		}
	}
	delete(base, "overlays")
	delete(base, "features")
	return d, nil
}

func parseFeatures(v any) (names []string, err error) {
	list, ok := v.([]any)
	if !ok && v != nil {
		return nil, errors.New("want a list of names")
	}
	for _, item := range list {
		name := fmt.Sprint(item)
		if err := CheckDocumentName(name); err != nil {
			return nil, err
		}
		names = append(names, name)
	}
	slices.Sort(names)
	return slices.Compact(names), nil
}

// Resolve returns the settings for the database of a shard group on a node. The group may be empty and the node nil.
// Nested values must not be modified.
func (d *Document) Resolve(node *metapb.NodeRecord, group string) Settings {
	out := Settings{}
	maps.Copy(out, d.base)
	for _, selector := range selectors(node, group) {
		maps.Copy(out, d.overlays[selector])
	}
	maps.DeleteFunc(out, func(_ string, v any) bool { return v == nil })
	return out
}

func selectors(node *metapb.NodeRecord, group string) []string {
	out := []string{"group=" + group}
	for _, tier := range node.GetLocality() {
		out = append(out, tier.Key+"="+tier.Value)
	}
	return append(out, "node="+node.GetName())
}

// groups returns the names of a node's shard groups, preceded by "", which stands for a database without a group.
func groups(node *metapb.NodeRecord) []string {
	out := []string{""}
	for _, a := range node.GetAgents() {
		out = append(out, a.Group)
	}
	return out
}

// Unused returns the overlays that match none of the nodes.
func (d *Document) Unused(nodes []*metapb.NodeRecord) []string {
	unused := maps.Clone(d.overlays)
	for _, n := range nodes {
		for _, group := range groups(n) {
			for _, selector := range selectors(n, group) {
				delete(unused, selector)
			}
		}
	}
	return slices.Sorted(maps.Keys(unused))
}

// SameFor reports whether both documents give a node the same settings.
func (d *Document) SameFor(other *Document, node *metapb.NodeRecord) bool {
	return !slices.ContainsFunc(groups(node), func(g string) bool {
		return !bytes.Equal(d.Resolve(node, g).JSON(), other.Resolve(node, g).JSON())
	})
}

// JSON encodes the settings, with sorted keys.
func (s Settings) JSON() []byte { return encode(map[string]any(s)) }

func encode(v any) []byte {
	var b bytes.Buffer
	enc := json.NewEncoder(&b)
	enc.SetEscapeHTML(false)
	_ = enc.Encode(v) // the values came from JSON
	return bytes.TrimSuffix(b.Bytes(), []byte("\n"))
}

// SettingChange is a setting that differs between two documents. Old or New is empty if the setting is missing there.
type SettingChange struct {
	Path string `json:"path"`
	Old  string `json:"old"`
	New  string `json:"new"`
}

// DiffSettings returns the changes from one document to another, sorted by path.
func DiffSettings(from, to *Document) (changes []SettingChange) {
	before, after := from.flatten(), to.flatten()
	all := maps.Clone(before)
	maps.Copy(all, after)
	for _, path := range slices.Sorted(maps.Keys(all)) {
		if before[path] != after[path] {
			changes = append(changes, SettingChange{path, before[path], after[path]})
		}
	}
	return changes
}

func (d *Document) flatten() map[string]string {
	out := map[string]string{}
	var walk func(prefix string, settings map[string]any)
	walk = func(prefix string, settings map[string]any) {
		for key, v := range settings {
			if nested, ok := v.(map[string]any); ok && len(nested) > 0 {
				walk(prefix+key+".", nested)
			} else {
				out[prefix+key] = string(encode(v))
			}
		}
	}
	walk("", d.base)
	for selector, settings := range d.overlays {
		walk("["+selector+"] ", settings)
	}
	if len(d.Features) > 0 {
		out["features"] = string(encode(d.Features))
	}
	return out
}
