package supervisor

import (
	"context"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Sender describes the child that a primary forks to send all its data to new replicas. The kit paces that child, and
// reports its progress. To get a limit from Cairn, embed the Storage in a type whose LimitCopying passes the rate Send
// to Throttle.
type Sender struct {
	Throttle *process.Throttle
	// Title is a part of the child's command line that no other child of the server has.
	Title string
}

// Sending is the part of an Observation that a Sender needs.
type Sending struct {
	// Receivers has the addresses of the replicas that receive all data or wait for it, as in Observation.Acked.
	Receivers []string
	// BufferBytes is how much log the primary keeps for a receiver before it gives up on that receiver. The child runs
	// at full speed once half of that has piled up.
	BufferBytes uint64
}

// startPacing paces the senders of a leader. No sender is suspended after stop has returned.
func (m *managedCopy) startPacing(ctx context.Context) (stop func()) {
	if m.opts.Sender == nil {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	lags := func(f shard.Follower) bool { return !f.CaughtUp }
	var done sync.WaitGroup
	done.Go(func() {
		isUrgent := false // it outlasts a sender, because pacing may be why that transfer has failed
		for before := m.view.Load(); ctx.Err() == nil; {
			v, pause := m.view.Load(), tasks.Aligned(tasks.Tick)
			expectsSender := v.followers == nil || slices.ContainsFunc(v.followers, lags)
			if expectsSender {
				pause = senderPoll
			} else {
				isUrgent = false
			}
			if expectsSender || len(v.seen.Sending.Receivers) > 0 { // the search reads a file for each thread
				for _, pid := range m.senders(v.process) {
					isUrgent = m.pace(ctx, pid, before.seen, isUrgent)
				}
			}
			before = m.view.Load()
			_ = tasks.Wait(ctx, pause)
		}
	})
	return func() {
		cancel()
		done.Wait()
		m.warnings.Clear(topicPacing)
	}
}

// pace returns when a sender has exited, or ctx ends. The server was observed as atFork before it forked the sender.
// An urgent sender runs at full speed. pace reports whether the sender was urgent, or has become so.
func (m *managedCopy) pace(ctx context.Context, pid int, atFork Observation, isUrgent bool) bool {
	defer m.view.Update(func(v *view) { v.sentBytes = 0 })
	err := m.opts.Sender.Throttle.Pace(ctx, pid, process.Transfer{
		Receivers:  len(atFork.Sending.Receivers),
		OnProgress: func(written int64) { m.view.Update(func(v *view) { v.sentBytes = written }) },
		MayWait: func() bool {
			v := m.view.Load()
			piledUp := v.seen.Position.Offset - min(atFork.Position.Offset, v.seen.Position.Offset)
			if !isUrgent && piledUp > v.seen.Sending.BufferBytes/2 {
				isUrgent = true
				m.log.Info("copying at full speed, because new writes fill the buffer of the replica", "bytes", piledUp)
			}
			return !isUrgent && time.Since(v.seenAt) < sendingKnownFor
		},
	})
	if err != nil {
		m.warnings.Setf(topicPacing, "the server sends its data without regard to snapshot_rate: %v", err)
		process.AwaitExit(ctx, pid, func() bool { return process.ReadState(pid).Title != "" })
	}
	return isUrgent
}

// deductSent lowers BytesLeft of the followers that receive all data, so that Cairn tells a slow copy from one that
// has stalled. The data may be larger on the network than in the server, so BytesLeft stays above 0.
func (m *managedCopy) deductSent(c shard.Copy, o Observation, followers []shard.Follower) {
	sent := m.view.Load().sentBytes
	for _, member := range c.Members {
		i := slices.IndexFunc(followers, func(f shard.Follower) bool { return f.Replica == member.Replica })
		if i >= 0 && slices.Contains(o.Sending.Receivers, addressOf(member, m.id)) {
			followers[i].BytesLeft = max(o.Bytes-sent, 1)
		}
	}
}

// resumeSenders continues the children that a former agent has left suspended. A server forks no other child while
// one exists, so it could neither save its data nor serve another replica.
func (m *managedCopy) resumeSenders(server serverProcess) {
	for _, pid := range m.senders(server) {
		_ = syscall.Kill(pid, syscall.SIGCONT) // it may have just exited
	}
}

func (m *managedCopy) senders(server serverProcess) []int {
	if m.opts.Sender == nil {
		return nil
	}
	return slices.DeleteFunc(process.Children(server.PID()), func(pid int) bool {
		return !strings.Contains(process.ReadState(pid).Title, m.opts.Sender.Title)
	})
}
