package shardtest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/shard"
)

// This file checks the stamps of a shard.Raft.

// rolledBackMemberStops gives one of two voters an older disk, so no write may succeed from then on.
func rolledBackMemberStops(c *cluster) {
	if _, err := c.advanceStamp(c.b); errors.Is(err, errors.ErrUnsupported) {
		c.Skip("the database is no shard.Stamper")
	}
	m := c.bootstrap(c.a, c.b)[1]
	c.put("a", ruleServe)
	c.awaitStamp(m)
	c.stop(c.b)
	older, err := readStableImage(c.Context(), c.b.dir)
	c.must("read the directory", c.b, err)
	c.restart(c.b)
	c.start(m)
	c.awaitStamp(m)
	c.put("b", ruleStamp)
	c.awaitStamp(m)

	c.stop(c.b)
	c.must("restore the directory", c.b, older.restore(c.b.dir))
	restartedAt := time.Now()
	c.restart(c.b)
	watch(func() bool {
		stamp, _ := c.advanceStamp(c.b)
		hasLeader := c.status(m).Leader != 0
		if stamp != 0 || hasLeader && time.Since(restartedAt) < shard.StartPatience {
			c.fail(ruleAwaitStart, "%v has a leader or a new stamp before Start", m)
		}
		return false
	})
	c.start(m)
	for range 2 {
		c.await(ruleRolledBack, func() error {
			if st := c.status(m); !st.RolledBack || st.LastIndex == 0 {
				return fmt.Errorf("%v does not report that it has an older log", m)
			}
			return nil
		})
		c.mustRefuse(c.a, c.putRequest("c"), "although the other voter was rolled back", ruleRolledBack)
		c.restart(c.b)
	}
}

// advanceStamp returns the new stamp of a node's member, or 0.
func (c *cluster) advanceStamp(n *raftNode) (shard.Stamp, error) {
	stamper, ok := n.db.(shard.Stamper)
	if !ok {
		return 0, errors.ErrUnsupported
	}
	ctx, cancel := context.WithTimeout(c.Context(), raftCallTimeout)
	defer cancel()
	all, err := stamper.AdvanceStamps(ctx)
	return all[c.shard], err
}

// awaitStamp waits until a member gets a new stamp, and remembers that for the next Start.
func (c *cluster) awaitStamp(m *member) {
	c.Helper()
	c.await(ruleStamp, func() error {
		stamp, err := c.advanceStamp(m.node)
		if stamp == 0 || stamp == m.stamp || !stamp.Includes(m.stamp) {
			return errors.Join(fmt.Errorf("%v has got no stamp after %d", m, m.stamp), err)
		}
		m.stamp = stamp
		return nil
	})
}
