package valkey

import (
	"context"
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// jobs runs the work for which Cairn polls: the steps of a restore, or the restore of a drill. State is the answer to a
// poll. It is safe for concurrent use.
type jobs[State any] struct {
	// patience is the time without a poll after which a job is cancelled and forgotten.
	patience time.Duration

	mu      sync.Mutex
	running map[jobKey]*job[State]
}

type jobKey struct {
	shard shard.ID
	id    uint64 // of the replacement or the drill
	step  int
}

type job[State any] struct {
	state  tasks.Guarded[State]
	cancel context.CancelFunc
	expiry *time.Timer
	ended  chan struct{} // closed when the work has returned, and the job is forgotten
}

func newJobs[State any](patience time.Duration) *jobs[State] {
	return &jobs[State]{patience: patience, running: map[jobKey]*job[State]{}}
}

// poll starts work unless the key has a job, and returns the latest state that the job has reported or returned.
func (js *jobs[State]) poll(key jobKey, work func(ctx context.Context, report func(State)) State) State {
	js.mu.Lock()
	defer js.mu.Unlock()
	if j := js.running[key]; j != nil {
		j.expiry.Reset(js.patience)
		return j.state.Load()
	}
	ctx, cancel := context.WithCancel(context.Background())
	j := &job[State]{cancel: cancel, expiry: time.AfterFunc(js.patience, cancel), ended: make(chan struct{})}
	js.running[key] = j
	report := func(s State) {
		if ctx.Err() == nil { // otherwise a later poll would take the cancellation for a failure
			j.state.Update(func(state *State) { *state = s })
		}
	}
	go func() {
		defer close(j.ended)
		report(work(ctx, report))
		<-ctx.Done()
		j.expiry.Stop()
		js.mu.Lock()
		defer js.mu.Unlock()
		delete(js.running, key)
	}()
	return j.state.Load()
}

// stop cancels the jobs whose keys match, and waits until they have ended.
func (js *jobs[State]) stop(ctx context.Context, matches func(jobKey) bool) error {
	var stopped []*job[State]
	js.mu.Lock()
	for key, j := range js.running {
		if matches(key) {
			j.cancel()
			stopped = append(stopped, j)
		}
	}
	js.mu.Unlock()
	for _, j := range stopped {
		select {
		case <-j.ended:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// ofShard matches all jobs of a shard.
func ofShard(id shard.ID) func(jobKey) bool {
	return func(key jobKey) bool { return key.shard == id }
}
