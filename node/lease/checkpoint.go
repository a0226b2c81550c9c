package lease

import (
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/raftgroup"
)

// This file proposes the checkpoints that carry the remaining time of leases to the next leader (meta/lessor).

// checkpointPending refuses keep-alives until a checkpoint has removed the stored expiries of their leases. A caller
// that does not wait for done treats it as a *base.NotLeader, and retries.
type checkpointPending struct {
	*base.NotLeader
	done <-chan struct{}
}

func (e *checkpointPending) Unwrap() error { return e.NotLeader }

// BeforeTransfer implements store.TransferObserver. The transfer does not wait for the outcome of the checkpoint.
func (l *Lessor) BeforeTransfer(id base.RangeID) {
	h := l.leadership(id)
	if h == nil || h.state.Load() != leading {
		return
	}
	until, _ := l.renewableUntil(h)
	h.mu.Lock()
	checkpoint := h.core.HandOver(l.cfg.Store.Now(), until)
	h.mu.Unlock()
	l.proposeCheckpoint(h, checkpoint)
}

// proposeCheckpoint proposes a checkpoint, unless it is nil.
func (l *Lessor) proposeCheckpoint(h *leadership, c *kvpb.LeaseCheckpoint) {
	if c == nil {
		return
	}
	done := func(_ proto.Message, err error) {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.core.CheckpointDone(c, err == nil)
		if err == nil { // otherwise keep-alives wait for their time-out, and so do not retry in a busy loop
			h.notifyCheckpoint()
			l.signal()
		}
	}
	if view := l.cfg.Store.View(h.id); view != nil {
		c.ExpectedGeneration = view.Descriptor.Generation
	}
	data, err := proto.Marshal(&kvpb.Command{
		NowMicros: l.cfg.Cluster.SinceCreation(),
		Body:      &kvpb.Command_LeaseCheckpoint{LeaseCheckpoint: c},
	})
	if err != nil {
		done(nil, err)
		return
	}
	p := raftgroup.Proposal{Range: h.id, Data: data, Term: h.term}
	l.cfg.Store.Enqueue(p, l.cfg.Store.Now().Add(base.RequestTimeout), done)
}

// checkpointError returns the error for keep-alives that must wait for the next checkpoint. h.mu must be held.
func (h *leadership) checkpointError() error {
	if h.checkpointed == nil {
		h.checkpointed = make(chan struct{})
	}
	return &checkpointPending{&base.NotLeader{Range: h.id}, h.checkpointed}
}

// notifyCheckpoint wakes the keep-alives that wait for a checkpoint. h.mu must be held.
func (h *leadership) notifyCheckpoint() {
	if h.checkpointed != nil {
		close(h.checkpointed)
		h.checkpointed = nil
	}
}
