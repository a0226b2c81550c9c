package apply

import (
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// convert changes how the range's keyspace numbers its revisions, and whether it may split. It modifies no keys, and
// revisions keep growing whether the conversion advances or is reverted. A step that is not allowed has no effect,
// which the sender sees from the descriptor in the response.
func (p *pass) convert(c *kvpb.Convert) (cmdResult, error) {
	if next, err := desc.Convert(p.desc, c.GetTo()); err == nil {
		p.desc = next
	}
	return cmdResult{response: &kvpb.ConvertResponse{Descriptor_: p.desc}}, nil
}
