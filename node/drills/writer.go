package drills

import (
	"context"
	"fmt"
	"sync"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/drill"
	"github.com/cairndb/cairn/shard"
)

// writer is the client of a drill. Like a client with a list of hosts, it stays with one copy until a write fails, and
// then tries the next. It never asks Cairn for the leader, so a former leader that still accepts writes gets them.
type writer struct {
	copies  copies
	cancel  context.CancelFunc
	running sync.WaitGroup
	acks    chan base.NodeID // gets the node of an acknowledgement, if awaitRows is waiting
	ledger  drill.Ledger     // only the writer's goroutine uses it, until stop returns

	mu       sync.Mutex
	failures map[base.NodeID]error // the last one of each node
}

// startWriter starts to write to the first of the nodes.
func startWriter(ctx context.Context, c copies, nodes []base.NodeID) *writer {
	w := &writer{copies: c, acks: make(chan base.NodeID), failures: map[base.NodeID]error{}}
	ctx, w.cancel = context.WithCancel(ctx)
	w.running.Go(func() {
		next := 0
		for row := uint64(1); pause(ctx, writeInterval); row++ {
			if !w.write(ctx, nodes[next], row) {
				next = (next + 1) % len(nodes)
			}
		}
	})
	return w
}

// awaitRows waits until a node has acknowledged rowsPerLeader more rows.
func (w *writer) awaitRows(ctx context.Context, node base.NodeID) error {
	ctx, cancel := context.WithTimeout(ctx, outageTimeout)
	defer cancel()
	for left := rowsPerLeader; left > 0; {
		select {
		case from := <-w.acks:
			if from == node {
				left--
			}
		case <-ctx.Done():
			w.mu.Lock()
			defer w.mu.Unlock()
			if err := w.failures[node]; err != nil {
				return fmt.Errorf("writes fail on %w", err)
			}
			return fmt.Errorf("another copy than that on %s accepts the writes", node)
		}
	}
	return nil
}

// stop returns when the last write has ended. It may be called again.
func (w *writer) stop() *drill.Ledger {
	w.cancel()
	w.running.Wait()
	return &w.ledger
}

// write reports whether a node has acknowledged a row.
func (w *writer) write(ctx context.Context, node base.NodeID, row uint64) bool {
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	_, err := w.copies.call(ctx, node, shard.DrillCall{Step: shard.DrillWrite, Row: row})
	if err != nil {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.failures[node] = err
		return false
	}
	w.ledger.OnAcknowledged(row, w.copies.cfg.Now())
	select {
	case w.acks <- node:
	default:
	}
	return true
}
