package session

import (
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/shard"
)

func TestDonorIsWholeAndHasCaughtUp(t *testing.T) {
	for name, change := range map[string]func(*shard.Copy, *Sender){
		"fit":             func(*shard.Copy, *Sender) {},
		"behind":          func(_ *shard.Copy, s *Sender) { s.Replayed-- },
		"not streaming":   func(_ *shard.Copy, s *Sender) { s.Streaming = false },
		"not whole":       func(_ *shard.Copy, s *Sender) { s.Name = conf.NonVoterName(2) },
		"earlier epoch":   func(c *shard.Copy, _ *Sender) { c.Epoch++ },
		"other group":     func(c *shard.Copy, _ *Sender) { c.GroupID++ },
		"the copy itself": func(c *shard.Copy, _ *Sender) { c.Replica = 2 },
		"the leader":      func(c *shard.Copy, _ *Sender) { c.Leader.Replica = 2 },
		"observer":        func(c *shard.Copy, _ *Sender) { c.Members[0].Observer = true },
		"leaving":         func(c *shard.Copy, _ *Sender) { c.Members[0].Leaving = true },
		"no endpoint":     func(c *shard.Copy, _ *Sender) { c.Members[0].Endpoint = "" },
	} {
		c := shard.Copy{GroupID: 9, Epoch: 5, Replica: 3, Members: []shard.Member{{Replica: 2, Endpoint: "db2:5432"}}}
		s := Sender{Name: conf.GroupVoterName(2, c.Epoch, c.GroupID), Streaming: true, Replayed: 100}
		change(&c, &s)
		if _, err := chooseDonor(c, []Sender{s}, 100); (err == nil) != (name == "fit") {
			t.Errorf("%s: got the error %v, want a donor: %t", name, err, name == "fit")
		}
	}
}
