package rollout

import (
	"errors"
	"fmt"
	"strings"

	"github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/cairndb/cairn/api/metapb"
)

// Validate checks the document against a JSON Schema. It checks the resolved settings of every given node, and also the
// settings without overlays, which a new node may get. An empty schema allows everything. The schema may not refer to
// files or URLs.
func (d *Document) Validate(schema string, nodes []*metapb.NodeRecord) error {
	if schema == "" {
		return nil
	}
	s, err := compile(schema)
	if err != nil {
		return fmt.Errorf("invalid schema: %w", err)
	}
	checked := map[string]bool{}
	for _, n := range append([]*metapb.NodeRecord{nil}, nodes...) {
		for _, group := range groups(n) {
			settings := d.Resolve(n, group)
			key := string(settings.JSON())
			if checked[key] {
				continue
			}
			checked[key] = true
			var invalid *jsonschema.ValidationError
			if errors.As(s.Validate(map[string]any(settings)), &invalid) {
				return fmt.Errorf("the settings%s violate the schema: %s",
					describeOwner(n, group), strings.Join(causes(invalid), "; "))
			}
		}
	}
	return nil
}

func compile(schema string) (*jsonschema.Schema, error) {
	v, err := DecodeYAML(schema)
	if err != nil {
		return nil, err
	}
	const url = "cairn:///schema"
	c := jsonschema.NewCompiler()
	c.UseLoader(jsonschema.SchemeURLLoader{})
	if err := c.AddResource(url, v); err != nil {
		return nil, err
	}
	return c.Compile(url)
}

func describeOwner(n *metapb.NodeRecord, group string) string {
	switch {
	case n == nil:
		return ""
	case group == "":
		return " of node " + n.Name
	}
	return fmt.Sprintf(" of group %s on node %s", group, n.Name)
}

// causes returns the first few innermost errors.
func causes(e *jsonschema.ValidationError) (out []string) {
	if len(e.Causes) == 0 {
		return []string{e.Error()}
	}
	for _, cause := range e.Causes {
		out = append(out, causes(cause)...)
	}
	return out[:min(len(out), maxCauses)]
}
