package engine

import (
	"bytes"
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/keys"
)

// TestComparer checks the laws that Pebble documents for a comparer's Split and Compare, for keys of every kind.
// Pebble's own test suite also requires that suffixes of prefixes are prefixes. That matters only for synthetic
// prefixes of external tables, which the engine does not use.
func TestComparer(t *testing.T) {
	var all [][]byte
	for _, k := range []string{"a", "a\x00", "a\x00\x01", "a\x00\xff", "a\x01", "ab", "b", "\xff", ""} {
		all = append(all, keys.DataPrefix(nil, 4, []byte(k)))
		for _, rev := range []base.Revision{1 << 62, 300, 255, 2, 1, 0} {
			all = append(all, keys.Data(nil, 4, []byte(k), rev))
		}
	}
	all = append(all, keys.RaftHardState(3), keys.RangeDescriptor(4),
		keys.RaftLogEntry(1, 7), keys.KeyspaceSpan(4).Start,
		keys.DataSpan(4, nil, []byte("b")).End, []byte{4, 0}, []byte{4})
	prefix := func(k []byte) []byte { return k[:comparer.Split(k)] }
	for _, a := range all {
		if p := prefix(a); len(p) < len(a) && comparer.Compare(p, a) >= 0 || !bytes.Equal(prefix(p), p) {
			t.Errorf("%s: invalid prefix %s", keys.Pretty(a), keys.Pretty(p))
		}
		next := comparer.ImmediateSuccessor(nil, prefix(a))
		if comparer.Compare(a, next) >= 0 || !bytes.Equal(prefix(next), next) {
			t.Errorf("%s: invalid immediate successor %x", keys.Pretty(a), next)
		}
		for _, b := range all {
			c, p := comparer.Compare(a, b), bytes.Compare(prefix(a), prefix(b))
			if p == 0 {
				p = comparer.ComparePointSuffixes(a[comparer.Split(a):], b[comparer.Split(b):])
			}
			if c != p || (c == 0) != comparer.Equal(a, b) {
				t.Errorf("Compare(%s, %s): got %d, want %d as by prefix and suffix",
					keys.Pretty(a), keys.Pretty(b), c, p)
			}
			if q := prefix(b); c < 0 && comparer.Compare(next, q) > 0 && !bytes.Equal(q, prefix(a)) {
				t.Errorf("%s is between %s and its immediate successor", keys.Pretty(q), keys.Pretty(a))
			}
			if c >= 0 {
				continue
			}
			if s := comparer.Separator(nil, a, b); comparer.Compare(a, s) > 0 || comparer.Compare(s, b) >= 0 {
				t.Errorf("Separator(%s, %s): got %x", keys.Pretty(a), keys.Pretty(b), s)
			}
		}
	}
}
