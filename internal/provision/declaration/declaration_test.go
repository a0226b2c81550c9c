package declaration

import (
	"fmt"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestParseNamesTheLineOfEachMistake(t *testing.T) {
	_, err := Parse("c.yaml", `version: 2
policy: {replace_after: soon}
groups:
  pg:
    shards: 0
    policy:
      replicas: 3
      moves: 4
    setting: {password: hunter2}
`)
	const want = `c.yaml:1: version: want version: 1
c.yaml:8: groups.pg.policy.moves: this key applies to the whole cluster: move it to the policy at the top
c.yaml:9: groups.pg.setting: unknown key (valid keys: storage, shards, replication, partition, follow, policy, settings, objects)
c.yaml:5: groups.pg.shards: want a positive number
c.yaml:2: policy.replace_after: replace_after=soon: it is not a time: give a time such as 30s or 5m, or default`
	if fmt.Sprint(err) != want {
		t.Errorf("got\n%v\nwant\n%s", err, want)
	}
}

func TestMergeRemovesOnlyWhatIsNull(t *testing.T) {
	const document = "{tls: on, parameters: {a: 1, b: 1.10, c: 3}, pg_hba: [x, y], overlays: {zone=a: {tls: null}}}"
	changes, err := ParseSettings("{parameters: {a: 2, c: null, d: null}, pg_hba: [z], initdb: {locale: null}}")
	must(t, err)
	merged, err := Merge(document, changes)
	must(t, err)
	differences, err := Diff(document, merged)
	must(t, err)
	const want = `[{parameters.a 1 2} {parameters.c 3 } {pg_hba ["x","y"] ["z"]}]`
	if got := fmt.Sprint(differences); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func drawSettings(t *rapid.T, depth int) map[string]any {
	settings := map[string]any{}
	for _, key := range rapid.SliceOfN(rapid.SampledFrom([]string{"a", "on", "1", "x y"}), 0, 3).Draw(t, "keys") {
		settings[key] = rapid.SampledFrom([]any{nil, true, "on", "1.10", "", "~", 7, []any{"a", 1}}).Draw(t, "value")
		if depth > 0 && rapid.Bool().Draw(t, "nested") {
			settings[key] = drawSettings(t, depth-1)
		}
	}
	return settings
}

func TestApplyingFormattedSettingsChangesNothing(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		document := toYAML(drawSettings(r, 2))
		settings, err := ParseSettings(document)
		must(t, err)
		text, err := (&File{Groups: []Group{{Name: "g", Shards: 1, Settings: settings}}}).Format()
		must(t, err)
		parsed, err := Parse("export", string(text))
		must(t, err)
		merged, err := Merge(document, parsed.Groups[0].Settings)
		must(t, err)
		if differences, err := Diff(document, merged); err != nil || len(differences) > 0 {
			r.Fatalf("got the differences %v and the error %v, from\n%s", differences, err, text)
		}
	})
}

func TestCombineNamesTheNodesThatDisagree(t *testing.T) {
	remarks := func(key, text string) []*metapb.Remark { return []*metapb.Remark{{Path: []string{key}, Text: text}} }
	_, problems := Combine(map[uint64]*metapb.Review{
		1: {Problems: remarks("all", "wrong"), Uniform: remarks("limit", "1")},
		2: {Problems: append(remarks("all", "wrong"), remarks("one", "missing")...), Uniform: remarks("limit", "2")},
	})
	var got []string
	for _, p := range problems {
		got = append(got, p.Text)
	}
	want := "wrong; on n2: missing; on n2: an overlay must not give it another value"
	if strings.Join(got, "; ") != want {
		t.Errorf("got %q, want %s", got, want)
	}
}

func FuzzParse(f *testing.F) {
	f.Add("version: 1\ngroups: {pg: {policy: {leaders: [~a]}, settings: {a: &x [1]}, objects: {b: *x}}}")
	f.Add("- a")
	f.Fuzz(func(t *testing.T, text string) {
		if file, err := Parse("fuzz", text); err == nil {
			_, err = file.Format()
			must(t, err)
		}
	})
}
