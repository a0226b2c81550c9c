package raftgroup

import (
	"errors"
	"slices"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
)

func TestEntryChecksumDetectsEveryChangedBit(t *testing.T) {
	p := Proposal{ID: ProposalID{Node: 3, Seq: 7}, Data: []byte("command")}
	for _, proposals := range [][]Proposal{{p}, {p, p}} {
		plain, n := encodeCommands(proposals, maxBatchBytes)
		data := withChecksum(plain)
		for _, intact := range [][]byte{plain, data} {
			err, commands := VerifyEntry(&raftpb.Entry{Data: intact}), DecodeCommands(nil, intact)
			if err != nil || len(commands) != n || commands[0].ID != p.ID {
				t.Errorf("got %v and error %v, want %d times %v", commands, err, n, p)
			}
		}
		for bit := range 8 * len(data) {
			changed := slices.Clone(data)
			changed[bit/8] ^= 1 << (bit % 8)
			if err := VerifyEntry(&raftpb.Entry{Data: changed}); !errors.Is(err, ErrChecksum) {
				t.Errorf("bit %d: got %v, want ErrChecksum", bit, err)
			}
		}
	}
}
