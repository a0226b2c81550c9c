package load

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Sample holds candidate split keys. For each key, it counts the later requests that fell to its left, to its right and
// across it.
type Sample struct {
	rnd        *base.Rand
	seen       uint64
	candidates []candidate // at most maxCandidates
}

// candidate is a possible split key.
type candidate struct {
	key                 []byte // truncated to LoadKeyBytes
	left, right, across uint64
	splitsRequest       bool // after the split, a request would have needed two-phase commit
}

// NewSample returns an empty sample.
func NewSample(rnd *base.Rand) *Sample { return &Sample{rnd: rnd} }

// Seen returns the number of sampled requests.
func (s *Sample) Seen() uint64 { return s.seen }

// Touch counts a request for every candidate, and may make the request's key a new candidate.
func (s *Sample) Touch(sp Span) {
	for i := range s.candidates {
		s.candidates[i].count(sp)
	}
	s.seen++
	at := len(s.candidates)
	if at == maxCandidates {
		at = int(s.rnd.Int63n(int64(s.seen)))
		if at >= maxCandidates {
			return
		}
	} else {
		s.candidates = append(s.candidates, candidate{})
	}
	key := sp.Start
	if sp.hasEndKey() && s.rnd.Int63n(2) == 0 {
		key = sp.End // the end of a span is as good as its start
	}
	s.candidates[at] = candidate{key: slices.Clone(key[:min(len(key), LoadKeyBytes)])}
}

func (c *candidate) count(sp Span) {
	switch sp.side(c.key) {
	case left:
		c.left++
	case right:
		c.right++
	case across:
		c.across++
		c.splitsRequest = c.splitsRequest || sp.KeepTogether
	}
}

// SplitKey is a split key, with the shares of the requests to its left, to its right, and across it.
type SplitKey struct {
	Key                 []byte // first key of the right range
	Left, Right, Across float64
}

// cost returns the share of the busier half. Requests across the key cost both halves.
func (c SplitKey) cost() float64 { return max(c.Left, c.Right) + acrossWeight*c.Across }

// Best returns the cheapest split, and whether it is worthwhile: the busier half must keep at most MaxBusierShare, and
// no sampled request may need two-phase commit after the split. Best ignores candidates that have seen too few
// requests.
func (s *Sample) Best() (best SplitKey, helps bool) {
	for i := range s.candidates {
		c := &s.candidates[i]
		n := c.left + c.right + c.across
		if n < MinSamples/2 {
			continue
		}
		cut := SplitKey{
			Key:    c.key,
			Left:   float64(c.left) / float64(n),
			Right:  float64(c.right) / float64(n),
			Across: float64(c.across) / float64(n),
		}
		good := !c.splitsRequest && cut.cost() <= MaxBusierShare
		if best.Key == nil || good && !helps || good == helps && cut.compare(best) < 0 {
			best, helps = cut, good
		}
	}
	return best, helps
}

// compare orders splits, the better one first, and equal ones by key.
func (c SplitKey) compare(o SplitKey) int {
	return cmp.Or(cmp.Compare(c.cost(), o.cost()), cmp.Compare(c.Across, o.Across), bytes.Compare(c.Key, o.Key))
}
