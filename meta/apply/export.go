package apply

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/snapfile"
)

// Exported is a page of versions in the format of a client data snapshot.
type Exported struct {
	Payload []byte // the payload of an archive's Versions block
	// Count is the number of versions in Payload.
	Count int
	// End reports that this is the last page.
	End     bool
	Reached Position // last version of the page; unset at the end
}

// ExportVersions reads a page of the range d. It selects the same versions as HashVersions.
func ExportVersions(r engine.Reader, d *metapb.RangeDescriptor, p Page, pace func(bytes int) error) (Exported, error) {
	h := hasher{compacted: p.Compacted, limit: p.Revision}
	var e snapfile.Encoder
	var v snapfile.Version
	got, err := h.scanPage(r, d, &p, pace, func(key, value []byte) error {
		var ok bool
		_, v.Key, v.Revision, ok = keys.DecodeData(v.Key[:0], key)
		if !ok {
			return &base.Corruption{Where: keys.Pretty(key), Cause: errNoVersion}
		}
		v.Record = value
		e.Add(&v)
		return nil
	})
	if err != nil {
		return Exported{}, err
	}
	return Exported{Count: e.Count(), Payload: e.Payload(), End: got.End, Reached: got.Reached}, nil
}
