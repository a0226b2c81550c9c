package declaration

import (
	"maps"
	"strings"

	"github.com/cairndb/cairn/meta/rollout"
)

// ParseSettings returns the keys of a document, including its overlays and features.
func ParseSettings(document string) (map[string]any, error) {
	value, err := rollout.DecodeYAML(document)
	settings, _ := value.(map[string]any) // an empty document has no value
	return settings, err
}

// Merge returns the text of a document with some changes, as in a JSON merge patch (RFC 7386): mappings are merged,
// null removes a key, and any other value replaces the present one. But a null that the document has already stays,
// because it has a meaning in an overlay.
func Merge(document string, changes map[string]any) (string, error) {
	settings, err := ParseSettings(document)
	return toYAML(merge(settings, changes)), err
}

func merge(present, changes map[string]any) map[string]any {
	out := map[string]any{}
	maps.Copy(out, present)
	for key, change := range changes {
		switch nested, isMapping := change.(map[string]any); {
		case isMapping:
			old, _ := out[key].(map[string]any)
			out[key] = merge(old, nested)
		case change != nil:
			out[key] = change
		case out[key] != nil:
			delete(out, key)
		}
	}
	return out
}

// Diff returns the settings that differ between two documents. An empty mapping is the same as none.
func Diff(from, to string) (changes []rollout.SettingChange, _ error) {
	before, err := rollout.ParseDocument(from)
	if err != nil {
		return nil, err
	}
	after, err := rollout.ParseDocument(to)
	if err != nil {
		return nil, err
	}
	for _, c := range rollout.DiffSettings(before, after) {
		if c.Old+c.New != "{}" {
			c.Old, c.New = unquoteWord(c.Old), unquoteWord(c.New)
			changes = append(changes, c)
		}
	}
	return changes, nil
}

// unquoteWord removes the quotes of a JSON string that is not empty.
func unquoteWord(value string) string {
	if word, ok := strings.CutPrefix(value, `"`); ok && len(word) > 1 {
		return word[:len(word)-1]
	}
	return value
}
