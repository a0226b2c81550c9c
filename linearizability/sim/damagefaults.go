package sim

import (
	"bytes"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/raftgroup"
)

// damageKinds change entries on their way to a follower, as bad memory would. The simulator has no connections, whose
// checksums protect all other bytes.
var damageKinds = []kind{
	{"damage", flakyLinkClass, "change a bit in entries that a node sends", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, time.Second, 5*time.Second), 10_000+r.Int63n(300_000)
	}, func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if n == nil {
			return nil, false
		}
		add := func(perMillion int64) {
			for to := range in.world.nodes {
				in.world.net.links[n.index][to].damage += int(perMillion)
			}
		}
		add(f.Amount)
		return func() { add(-f.Amount) }, true
	}},
}

// drawDamage adds damage to some of the plans that have faults. It uses a separate random stream.
func drawDamage(p *Plan, only Filter) {
	r, k := base.NewRand(mix(p.Seed+3<<40)), &damageKinds[0]
	if len(p.Faults) == 0 || !only.allows(k.Class) || r.Int63n(3) > 0 {
		return
	}
	for range 3 {
		f := Fault{Kind: k.Kind, At: between(r, 0, p.Length)}
		k.draw(r, p, &f)
		p.Faults = append(p.Faults, f)
	}
}

// damageEntry may change a bit in the first entry of a Raft frame that has a checksum. It reports whether it has.
func (n *network) damageEntry(from, to int, frame []byte) bool {
	var decoded kvpb.RaftFrame
	if !chance(n.rand, n.links[from][to].damage) || proto.Unmarshal(frame, &decoded) != nil {
		return false
	}
	for _, envelope := range decoded.Messages {
		var m raftpb.Message
		if proto.Unmarshal(envelope.Raft, &m) != nil {
			return false
		}
		for _, e := range m.Entries {
			if e.GetType() == raftpb.EntryNormal && raftgroup.HasChecksum(e.Data) {
				frame[bytes.Index(frame, e.Data)+int(n.rand.Int63n(int64(len(e.Data))))] ^= 1 << n.rand.Int63n(8)
				return true
			}
		}
	}
	return false
}
