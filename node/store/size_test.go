package store

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Split keys become part of descriptors, which all keyspaces keep in one index. Clients must not be able to make them
// large.
func TestSplitKeyIsShort(t *testing.T) {
	long := strings.Repeat("x", sampleBytes)
	for name, c := range map[string]struct {
		keys []string
		want string
	}{
		"short keys": {[]string{"a", "b", "c", "d"}, "c"},
		"long keys": {[]string{"a" + long, "b" + long, "c" + long, "d" + long},
			"c" + long[:splitKeyBytes-1]},
		"most have one long prefix": {[]string{long + "a", long + "b", long + "c", "y" + long},
			"y" + long[:splitKeyBytes-1]},
		"all have one long prefix": {[]string{long + "a", long + "b", long + "c", long + "d"}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			s := startSingleNode(t, bootstrappedEngine(t), 1)
			defer s.Stop()
			for _, key := range c.keys {
				put(t, s, key, long)
			}
			got, err := s.FindSplitKey(t.Context(), &metapb.RangeDescriptor{KeyspaceId: uint64(base.KeyspaceDefault)})
			must(t, err)
			if string(got) != c.want {
				t.Errorf("split key: got %.8q with %d bytes, want %.8q with %d", got, len(got), c.want, len(c.want))
			}
		})
	}
}
