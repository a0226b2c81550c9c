package primary

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

func TestOnlyVoterThatHoldsUpCommitIsStalled(t *testing.T) {
	const leader, current, slow, silent, absent, reconnecting, observer = 1, 2, 3, 4, 5, 6, 7
	c := shard.Copy{Replica: leader, Mode: shard.Mode{All: true}}
	for replica := uint64(leader); replica <= observer; replica++ {
		c.Members = append(c.Members, shard.Member{Replica: replica, Voter: replica != observer})
	}
	const idleSamples, timeoutSamples = 20, uint64(shard.StallTimeout / stallInterval)
	var detector stallDetector
	for i := range uint64(2 * idleSamples) {
		sample := stallSample{flushed: 100, waiting: i >= idleSamples}
		for replica, flushed := range map[uint64]uint64{current: 100, slow: i, silent: 50, reconnecting: (i + 1) % 2} {
			sample.senders = append(sample.senders,
				session.Sender{Name: conf.GroupVoterName(replica, c.Epoch, c.GroupID), Flushed: flushed})
		}
		var want []uint64
		if i >= idleSamples+timeoutSamples {
			want = []uint64{silent, absent, reconnecting}
		}
		if got := detector.observe(c, sample); !slices.Equal(got, want) {
			t.Fatalf("sample %d: got the stalled replicas %v, want %v", i, got, want)
		}
	}
}
