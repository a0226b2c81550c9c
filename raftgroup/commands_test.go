package raftgroup

import (
	"bytes"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
)

// Entries keep the order, IDs and data of their commands. Only an entry with a single command may exceed the limit.
func TestCommandsRoundTrip(t *testing.T) {
	proposal := rapid.Custom(func(t *rapid.T) Proposal {
		id := ProposalID{base.NodeID(rapid.Uint32().Draw(t, "node")), rapid.Uint64().Draw(t, "seq")}
		return Proposal{ID: id, Data: rapid.SliceOfN(rapid.Byte(), 0, 200).Draw(t, "data")}
	})
	rapid.Check(t, func(t *rapid.T) {
		limit := rapid.IntRange(0, 500).Draw(t, "limit")
		for rest := rapid.SliceOf(proposal).Draw(t, "proposals"); len(rest) > 0; {
			data, n := encodeCommands(rest, limit)
			got := DecodeCommands(nil, data)
			if len(got) != n || n > 1 && len(data) > limit {
				t.Fatalf("got %d commands in %d bytes, want %d in at most %d", len(got), len(data), n, limit)
			}
			for i, c := range got {
				if c.ID != rest[i].ID || !bytes.Equal(c.Data, rest[i].Data) {
					t.Fatalf("command %d: got %v, want %v", i, c, rest[i])
				}
			}
			rest = rest[n:]
		}
	})
}

func FuzzDecodeCommands(f *testing.F) {
	several, _ := encodeCommands([]Proposal{{ID: ProposalID{1, 2}, Data: []byte("a")}, {ID: ProposalID{1, 3}}}, 100)
	f.Add(several)
	f.Add(EncodeProposal(ProposalID{1, 2}, []byte("a")))
	f.Fuzz(func(t *testing.T, data []byte) {
		size := 0
		for _, c := range DecodeCommands(nil, data) {
			size += len(c.Data)
		}
		if size > len(data) {
			t.Fatalf("got %d bytes of commands from %d", size, len(data))
		}
	})
}
