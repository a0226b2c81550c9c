package declaration

import (
	"bytes"
	"cmp"
	"encoding/json"
	"maps"
	"regexp"
	"strings"
)

// referenceToSecret matches a value that is the secret of a group.
var referenceToSecret = regexp.MustCompile(`^\$\{secret:([\w.-]+)\}$`)

// SetDefaults gives a group the keys that only the same group of defaults has. Mappings are merged, and a null stays,
// so that it still resets its key.
func (g *Group) SetDefaults(defaults *Group) {
	g.Storage = cmp.Or(g.Storage, defaults.Storage)
	g.Shards = cmp.Or(g.Shards, defaults.Shards)
	policy := Policy{}
	maps.Copy(policy, defaults.Policy)
	maps.Copy(policy, g.Policy)
	g.Policy = policy
	g.Settings = withDefaults(g.Settings, defaults.Settings)
	if objects := withDefaults(g.objects(), defaults.objects()); objects != nil {
		g.Objects, _ = json.Marshal(objects) // they are values of JSON
	}
}

// Passwords returns the name of the secret for each key that ends in "password", by the key's path below the group,
// such as "objects.roles.shop.password".
func (g *Group) Passwords() map[string]string {
	secrets := map[string]string{}
	var visit func(path string, value any)
	visit = func(path string, value any) {
		switch value := value.(type) {
		case map[string]any:
			for key, nested := range value {
				visit(path+"."+key, nested)
			}
		case string:
			if m := referenceToSecret.FindStringSubmatch(value); m != nil && strings.HasSuffix(path, "password") {
				secrets[path] = m[1]
			}
		}
	}
	visit("settings", g.Settings)
	visit("objects", g.objects())
	return secrets
}

// HasObjects reports whether the group has any object. An empty mapping for a kind of object does not count.
func (g *Group) HasObjects() bool {
	for _, kind := range g.objects() {
		if named, isMapping := kind.(map[string]any); len(named) > 0 || !isMapping && kind != nil {
			return true
		}
	}
	return false
}

func (g *Group) objects() (objects map[string]any) {
	decoder := json.NewDecoder(bytes.NewReader(g.Objects))
	decoder.UseNumber()
	_ = decoder.Decode(&objects) // Parse has encoded a mapping, or the group has no objects
	return objects
}

func withDefaults(values, defaults map[string]any) map[string]any {
	if defaults == nil {
		return values
	}
	out := maps.Clone(defaults)
	for key, value := range values {
		out[key] = value
		if nested, isMapping := value.(map[string]any); isMapping {
			nestedDefaults, _ := defaults[key].(map[string]any)
			out[key] = withDefaults(nested, nestedDefaults)
		}
	}
	return out
}
