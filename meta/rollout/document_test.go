package rollout

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

var db1 = &metapb.NodeRecord{
	Name:     "db1",
	Locality: []*metapb.LocalityTier{{Key: "region", Value: "eu"}, {Key: "zone", Value: "a"}},
	Agents:   []*metapb.StorageAgent{{Group: "orders"}},
}

func mustParse(t *testing.T, text string) *Document {
	t.Helper()
	d, err := ParseDocument(text)
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func TestOverlaysApplyFromGroupToNode(t *testing.T) {
	d := mustParse(t, `
a: base
b: base
c: base
d: base
gone: base
big: 9007199254740993
nested: {x: 1, y: 2}
overlays:
  node=db1: {a: node, gone: null}
  zone=a: {a: zone, b: zone, nested: {x: 3}}
  region=eu: {a: region, b: region, c: region}
  group=orders: {a: group, b: group, c: group, d: group}
  zone=mars: {a: mars}`)
	if got, want := string(d.Resolve(db1, "orders").JSON()),
		`{"a":"node","b":"zone","big":9007199254740993,"c":"region","d":"group","nested":{"x":3}}`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if got := d.Unused([]*metapb.NodeRecord{db1}); fmt.Sprint(got) != "[zone=mars]" {
		t.Errorf("unused overlays: got %v, want zone=mars", got)
	}
}

func TestValuesKeepTheirText(t *testing.T) {
	const text = "day: \"2024-01-02\"\nlong: 123456789012345678901234567890\n" +
		"odd: \"\\x7F\"\nports:\n    \"80\": a\nratio: 1.0\nversion: 1.10\n"
	got, err := ToYAML(mustParse(t,
		strings.NewReplacer(`"2024-01-02"`, "2024-01-02", `"80"`, "80").Replace(text)).Resolve(nil, "").JSON())
	if string(got) != text {
		t.Errorf("got\n%s%v\nwant\n%s", got, err, text)
	}
}

func TestHideRemovesLinesOfSecrets(t *testing.T) {
	if got := (Secrets{
		"BEGIN\nc2VjcmV0\nEND",
	}).Hide("line 2: bad value c2VjcmV0"); got != "line 2: bad value (secret)" {
		t.Errorf("got %q", got)
	}
}

func TestInvalidDocumentsAreRefused(t *testing.T) {
	half := strings.Repeat("x", MaxDocumentBytes/2)
	for text, want := range map[string]string{
		"[1]":                                 "want a mapping",
		"a: 1\na: 2":                          "already defined",
		"a: 1\n---\nb: 2":                     "one YAML document",
		"a: .inf":                             "not a plain decimal number",
		"mode: 0640":                          "or quote it",
		"a: &a [*a]":                          "nested too deeply",
		"a: ${secret:../x}":                   "reference to a secret",
		"overlays: {a: {x: 1}}":               "want group=NAME",
		"overlays: {zone=a: {features: [x]}}": "only at the top level",
		"features: [../x]":                    "invalid name",
		"a: " + strings.Repeat("x", MaxDocumentBytes):                "exceed the limit",
		"a: &a " + half + "\nb: [" + strings.Repeat("*a,", 20) + "]": "aliases expand",
	} {
		if _, err := ParseDocument(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.40q: got %v, want %q", text, err, want)
		}
	}
}

func TestSchemaIsCheckedForEachNode(t *testing.T) {
	const schema = "{required: [size], properties: {size: {maximum: 10}}}"
	for _, c := range []struct{ text, schema, want string }{
		{"size: 10", schema, "<nil>"},
		{"{size: 1, overlays: {group=orders: {size: 11}}}", schema,
			"the settings of group orders on node db1 violate the schema: at '/size': maximum: got 11, want 10"},
		{"overlays: {node=db1: {size: 1}}", schema, "the settings violate the schema: at '': missing property 'size'"},
		{"size: 1", "{$ref: 'file:///etc/passwd'}", "invalid schema"},
		{"size: 1", "{type: 7}", "invalid schema"},
	} {
		if err := mustParse(t, c.text).Validate(c.schema,
			[]*metapb.NodeRecord{db1}); !strings.HasPrefix(fmt.Sprint(err), c.want) {
			t.Errorf("%s with %s: got %v, want %q", c.text, c.schema, err, c.want)
		}
	}
}

func TestDiffListsChangedSettings(t *testing.T) {
	got := DiffSettings(mustParse(t, "{a: 1, n: {x: 1, y: 1}, old: '1'}"),
		mustParse(t, "{a: 1, n: {x: 2, y: 1}, features: [f], overlays: {zone=a: {a: 2}}}"))
	if want := `[{[zone=a] a  2} {features  ["f"]} {n.x 1 2} {old "1" }]`; fmt.Sprint(got) != want {
		t.Errorf("got %v, want %s", got, want)
	}
}

// FuzzParse checks that any document that parses yields a JSON object, whatever value its secrets have.
func FuzzParse(f *testing.F) {
	f.Add("a: ${secret:x}\noverlays: {zone=a: {b: [1, {c: null}]}}", "\"\\\n")
	f.Add("{$ref: '#'}", "")
	f.Add("a: \"\\\\${secret:x}\"", "n")
	f.Fuzz(func(t *testing.T, text, secret string) {
		d, err := ParseDocument(text)
		if err != nil {
			return
		}
		_ = d.Validate(text, []*metapb.NodeRecord{db1}) // must not panic
		settings, _, err := d.Resolve(db1, "orders").WithSecrets(func(string) (string, error) { return secret, nil })
		if err == nil && (!json.Valid(settings) || settings[0] != '{') {
			t.Errorf("got settings %s, want a JSON object", settings)
		}
		if changes := DiffSettings(d, d); len(changes) > 0 {
			t.Errorf("differences from itself: %v", changes)
		}
	})
}
