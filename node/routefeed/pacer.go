package routefeed

import (
	"context"
	"sync/atomic"
	"time"
)

// pacer limits the share of a node's CPU that its streams take. Without it, a thousand streams would all be runnable at
// once, the node would answer its peers late, and they would replace its leaders. Streams take turns in the order of
// their arrival. A pacer is safe for concurrent use.
//
// A rate limiter would not do: it catches up after a delay, and so sends the most just when the node is short of CPU.
type pacer struct {
	budget time.Duration // the CPU time that streams may use per paceInterval
	turn   chan struct{} // has an element while a stream has the turn
	spent  atomic.Int64  // estimated CPU time in nanoseconds for which no pause was made yet
}

func newPacer(cores int) *pacer {
	return &pacer{budget: time.Duration(cores) * paceInterval / paceShare, turn: make(chan struct{}, 1)}
}

// wait returns when the caller may send one message, or with an error when ctx ends.
func (p *pacer) wait(ctx context.Context) error {
	select {
	case p.turn <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-p.turn }()
	for p.spent.Load() >= int64(p.budget) {
		if !pause(ctx, paceInterval) {
			return ctx.Err()
		}
		p.spent.Add(-int64(p.budget))
	}
	p.spent.Add(int64(messageCost))
	return nil
}

// charge records the size of a message, which is chosen only after the wait.
func (p *pacer) charge(m Message) { p.spent.Add(int64(len(m)) * int64(byteCost)) }
