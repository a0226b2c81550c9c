package txn

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// ErrTooManyRanges is the error of a transaction whose keys lie in more than MaxRanges ranges. It had no effect.
var ErrTooManyRanges = &base.Refused{
	For:     base.RefusedMalformed,
	Reason:  fmt.Sprintf("the keys of the request lie in more than %d ranges", MaxRanges),
	Instead: "divide it into smaller ones",
}

// ErrTooLarge is the error of a transaction whose parts are too large together. It had no effect.
var ErrTooLarge = &base.Refused{
	For: base.RefusedMalformed, Instead: "divide it into smaller ones",
	Reason: fmt.Sprintf(
		"the request has more than %d MiB, because each of its ranges gets a copy of the operations that span it",
		maxPartsBytes>>20),
}

// span is [start, end). An empty end is the end of the keyspace.
type span struct{ start, end []byte }

// plan divides the transaction into one part for each of its ranges.
func (c *coordinator) plan() error {
	ranges, err := coveringRanges(c, c.spans(), c.maxRanges)
	if err != nil {
		return err
	}
	if len(ranges) > MaxRanges {
		c.intentTimeout = maxIntentTimeout // avoid retries: each attempt blocks all writers for seconds
	}
	c.parts = nil
	id, size := c.NewID(), 0
	for _, r := range ranges {
		p := &kvpb.TxnPrepare{
			Id:             id,
			Anchor:         ranges[0].start,
			Start:          r.start,
			End:            r.end,
			PatienceMicros: c.intentTimeout.Microseconds(),
		}
		if err := c.fill(p); err != nil {
			return err
		}
		size += len(p.Part)
		if size > maxPartsBytes {
			return ErrTooLarge
		}
		c.parts = append(c.parts, p)
	}
	return nil
}

// coveringRanges returns the spans of the ranges that overlap any of the given spans, in order. The returned spans are
// disjoint, even if descriptors change during the call.
func coveringRanges(x Executor, spans []span, maxRanges int) (ranges []span, err error) {
	slices.SortFunc(spans, func(a, b span) int { return bytes.Compare(a.start, b.start) })
	var covered []byte // end of the last range
	for _, s := range spans {
		for key := maxKey(s.start, covered); desc.EndAfter(s.end, key); key = covered {
			if len(ranges) == maxRanges {
				return nil, ErrTooManyRanges
			}
			d, err := x.Locate(key)
			if err != nil {
				return nil, err
			}
			ranges = append(ranges, span{maxKey(d.Start, covered), d.End})
			covered = d.End
			if len(covered) == 0 {
				return ranges, nil
			}
		}
	}
	return ranges, nil
}

func maxKey(a, b []byte) []byte {
	if bytes.Compare(a, b) > 0 {
		return a
	}
	return b
}
