package placement

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"io"

	"github.com/cairndb/cairn/allocator"
)

// DecodePass decodes a record of Config.Passes, which is compressed JSON.
func DecodePass(record io.Reader) (*allocator.Pass, error) {
	text, err := gzip.NewReader(record)
	if err != nil {
		return nil, err
	}
	pass := new(allocator.Pass)
	return pass, json.NewDecoder(io.LimitReader(text, maxPassBytes)).Decode(pass)
}

// recordPass stores the input and decisions of one pass of the planner. It works in the background, so that encoding
// does not delay the decisions.
func (p *Placement) recordPass(pass *allocator.Pass) {
	now := p.cfg.UnixMicros()
	p.wg.Go(func() {
		var record bytes.Buffer
		text := gzip.NewWriter(&record)
		if err := errors.Join(json.NewEncoder(text).Encode(pass), text.Close()); err != nil {
			p.cfg.Logger.Warn("cannot record a pass of the planner", "error", err)
			return
		}
		p.cfg.Passes.Append(now, record.Bytes())
	})
}
