package declare

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard"
)

// No accepted declaration may touch a privileged role, or put a password into a statement.
func FuzzPlan(f *testing.F) {
	f.Add(`{"roles": {"a\"b": {"password": "${secret:s}", "member_of": ["pg_monitor"], "createdb": null}}}`)
	f.Add(`{"roles": {"app": {"member_of": ["helper"]}, "helper": {"absent": true}}}`)
	f.Add(`{"databases": {"d": {"owner": "app", "extensions": ["x", {"name": "y", "absent": true}]}}}`)
	present := catalog{roles: map[string]presentRole{"helper": {Privileged: true}, "app": {}, "pg_monitor": {}}}
	f.Fuzz(func(t *testing.T, text string) {
		o := shard.Objects{Spec: []byte(text), Secrets: map[string]string{"s": "\x7e hunter2"}}
		spec, found := parseSpec(o, "postgres")
		steps, more := plan(spec, present, o)
		if len(found)+len(more) > 0 || strings.Contains(text, "~") {
			return
		}
		for _, s := range steps {
			touchesHelper := s.Path[1] == "roles" && (s.Path[2] == "helper" || s.New == "helper")
			if touchesHelper || strings.Contains(s.sql+s.Old+s.New, o.Secrets["s"]) {
				t.Errorf("got the step %+v", s)
			}
		}
	})
}
