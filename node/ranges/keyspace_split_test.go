package ranges

import (
	"bytes"
	"testing"

	"google.golang.org/grpc/codes"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

func TestSplitRefusesLongKey(t *testing.T) {
	whole := &metapb.RangeDescriptor{RangeId: 4, KeyspaceId: uint64(base.KeyspaceDefault), Generation: 1}
	k := NewKeyspaces(KeyspacesConfig{Cluster: &movingNeighbors{right: whole}})
	for length, want := range map[int]codes.Code{
		desc.MaxSplitKeyBytes:     codes.OK,
		desc.MaxSplitKeyBytes + 1: codes.InvalidArgument,
	} {
		key := bytes.Repeat([]byte("k"), length)
		if _, _, err := k.Split(t.Context(), "default", key, true /* dryRun */); code(err) != want {
			t.Errorf("Split at a key of %d bytes: got error %v, want %s", length, err, want)
		}
	}
}
