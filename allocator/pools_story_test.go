package allocator_test

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/allocator"
)

// parsePool parses USED/CAPACITY:USES, where a use is "store" or GROUP.NAME. Without uses, the pool is the store's.
func parsePool(t *testing.T, text string) allocator.Pool {
	sizes, uses, hasUses := strings.Cut(text, ":")
	used, capacity, _ := strings.Cut(sizes, "/")
	p := allocator.StorePool(int64(number(t, used)), int64(number(t, capacity)))
	if !hasUses {
		return p
	}
	p.ID, p.Uses, p.Promised = uses, nil, strings.HasSuffix(uses, ".memory")
	for use := range strings.SplitSeq(uses, ",") {
		group, name, _ := strings.Cut(strings.TrimPrefix(use, "store"), ".")
		p.Uses = append(p.Uses, allocator.Use{Group: group, Name: name})
	}
	return p
}

func parseNeeds(t *testing.T, text string) (needs []allocator.Need) {
	for need := range strings.SplitSeq(text, ",") {
		use, bytes, _ := strings.Cut(need, ":")
		needs = append(needs, allocator.Need{Use: use, Bytes: int64(number(t, bytes))})
	}
	return needs
}
