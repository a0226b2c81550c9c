package shardtest

import (
	"math/rand/v2"
	"slices"

	"github.com/cairndb/cairn/shard"
)

// splitKeyHalvesBytes writes only the upper keys, so that the middle of the span is a wrong answer.
func splitKeyHalvesBytes(g *group) {
	g.leadAlone()
	g.splitKey(false /* byLoad */) // an empty shard needs a valid answer too
	written := g.keys[keyCount/2:]
	g.write(mediumShardBytes/len(written), written...)
	size := func(g *group) int64 {
		s, _ := g.status(g.a)
		return s.Bytes
	}
	g.await("Status.Bytes to count the data", func() bool { return size(g) > mediumShardBytes/2 })
	key, total := g.splitKey(false /* byLoad */), size(g)
	g.wantMiddle(key, written, "of equal size")
	for _, half := range g.planSplitAt(key).complete(g.a) {
		// A half that reports too much would split again, and one that reports too little would merge.
		g.await("Status.Bytes of each half to be its share of the data", func() bool {
			return total/8 < size(half) && size(half) < total*7/8
		})
		half.splitKey(false /* byLoad */)
	}
}

func splitKeyHalvesLoad(g *group) {
	g.leadAlone()
	g.write(smallValueBytes, g.keys...)
	busy := g.keys[:keyCount/4]
	g.read(busy...)
	key := g.splitKey(true /* byLoad */)
	if key == nil {
		g.Skip("the database proposes no splits by load")
	}
	g.wantMiddle(key, busy, "that get the requests")
}

// hotKeyStopsSplitting allows one split on each side of a key that gets all requests.
func hotKeyStopsSplitting(g *group) {
	g.leadAlone()
	g.writeSome()
	hot := g.keys[keyCount/2]
	for range 3 {
		g.read(hot)
		key := g.splitKey(true /* byLoad */)
		if key == nil {
			return
		}
		halves := g.planSplitAt(key).complete(g.a)
		g = halves[slices.IndexFunc(halves, func(half *group) bool { return slices.Contains(half.keys, hot) })]
	}
	g.Fatalf("SplitKey has proposed a third split for one hot key, want nil")
}

// splitKey returns the leader's answer to SplitKey, and checks that Cairn would accept it.
func (g *group) splitKey(byLoad bool) []byte {
	g.Helper()
	key, err := g.leader.splitter().SplitKey(g.ctx, g.id, byLoad)
	g.must("SplitKey", g.leader, err)
	switch {
	case len(key) == 0:
		return nil
	case !g.span.Contains(key) || string(key) == g.span.Start:
		g.Fatalf("SplitKey: got %q, want a key inside the span %q, above its start", key, g.span)
	case g.partition == shard.ByHash && len(key) != len(g.routingKey("")):
		g.Fatalf("SplitKey: got %q, want a hash of eight bytes", key)
	}
	return key
}

// wantMiddle checks that a split leaves at least a quarter of the given keys on each side.
func (g *group) wantMiddle(key []byte, keys []string, which string) {
	g.Helper()
	if right := len(g.keysIn(shard.Span{Start: string(key)}, keys)); min(right, len(keys)-right) < len(keys)/4 {
		g.Fatalf("SplitKey: got %q, which gives the right shard %d of the %d keys %s, want about half",
			key, right, len(keys), which)
	}
}

// read reads the given keys many times, in random order.
func (g *group) read(keys ...string) {
	g.Helper()
	for range loadRequests {
		key := keys[rand.IntN(len(keys))]
		g.wantValue(key, g.values[key])
	}
}
