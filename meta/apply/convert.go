package apply

import (
	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// convert changes how the range's keyspace numbers its revisions, and whether it may split. No key changes, and
// revisions keep growing in either direction. A step that is not allowed has no effect: the sender finds the reason in
// the descriptor.
func (p *pass) convert(c *kvpb.Convert) (cmdResult, error) {
	if next, err := desc.Convert(p.desc, c.GetTo()); err == nil {
		p.desc = next
	}
	return cmdResult{response: &kvpb.ConvertResponse{Descriptor_: p.desc}}, nil
}
