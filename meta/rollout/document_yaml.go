package rollout

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v3"
)

// Scalars keep the text with which they were written. Decoding them into Go's types would turn the version 1.10 into
// 1.1, a date into a time, and a long number into an approximation.

var jsonNumber = regexp.MustCompile(`^-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]{1,3})?$`)

// DecodeYAML converts YAML, which includes JSON, to the values of JSON. Numbers are json.Number.
func DecodeYAML(text string) (any, error) {
	if len(text) > MaxDocumentBytes {
		return nil, fmt.Errorf("%d bytes exceed the limit of %d KiB", len(text), MaxDocumentBytes>>10)
	}
	in, root := yaml.NewDecoder(strings.NewReader(text)), &yaml.Node{}
	if err := in.Decode(root); errors.Is(err, io.EOF) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	if err := in.Decode(&yaml.Node{}); !errors.Is(err, io.EOF) {
		return nil, errors.New("want one YAML document, without a second ---")
	}
	d := decoder{budget: MaxDocumentBytes * maxExpansion}
	return d.value(root.Content[0], 0)
}

// decoder converts YAML nodes to JSON values. budget is the number of bytes that it may still produce, which stops
// aliases from expanding without bound.
type decoder struct{ budget int }

func (d *decoder) value(n *yaml.Node, depth int) (any, error) {
	d.budget -= len(n.Value) + 1
	if d.budget < 0 || depth > maxDepth {
		return nil, fmt.Errorf("line %d: nested too deeply, or its aliases expand to too much text", n.Line)
	}
	switch n.Kind {
	case yaml.AliasNode:
		return d.value(n.Alias, depth+1)
	case yaml.MappingNode:
		return d.mapping(n, depth)
	case yaml.SequenceNode:
		list := make([]any, len(n.Content))
		for i, item := range n.Content {
			var err error
			list[i], err = d.value(item, depth+1)
			if err != nil {
				return nil, err
			}
		}
		return list, nil
	}
	switch n.ShortTag() {
	case "!!null":
		return nil, nil
	case "!!bool":
		return strings.EqualFold(n.Value, "true"), nil
	case "!!int", "!!float":
		if !jsonNumber.MatchString(n.Value) {
			return nil, fmt.Errorf("line %d: %s is not a plain decimal number: write it as one, or quote it",
				n.Line, n.Value)
		}
		return json.Number(n.Value), nil
	}
	return n.Value, nil
}

func (d *decoder) mapping(n *yaml.Node, depth int) (map[string]any, error) {
	out := make(map[string]any, len(n.Content)/2)
	for i := 0; i < len(n.Content); i += 2 {
		key := n.Content[i]
		if _, twice := out[key.Value]; twice {
			return nil, fmt.Errorf("line %d: the key %q is already defined", key.Line, key.Value)
		}
		if key.Kind != yaml.ScalarNode || key.ShortTag() == "!!merge" {
			return nil, fmt.Errorf("line %d: keys must be plain text; instead of <<, use overlays", key.Line)
		}
		d.budget -= len(key.Value)
		var err error
		out[key.Value], err = d.value(n.Content[i+1], depth+1)
		if err != nil {
			return nil, err
		}
	}
	return out, nil
}

// ToYAML converts settings from JSON to YAML. Numbers keep their text.
func ToYAML(settings []byte) ([]byte, error) {
	in := json.NewDecoder(strings.NewReader(string(settings)))
	in.UseNumber()
	var v any
	if err := in.Decode(&v); err != nil {
		return nil, err
	}
	return yaml.Marshal(withPlainNumbers(v))
}

func withPlainNumbers(v any) any {
	switch v := v.(type) {
	case json.Number:
		return &yaml.Node{Kind: yaml.ScalarNode, Value: string(v)}
	case []any:
		for i := range v {
			v[i] = withPlainNumbers(v[i])
		}
	case map[string]any:
		for key := range v {
			v[key] = withPlainNumbers(v[key])
		}
	}
	return v
}
