package store

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/raftgroup"
)

// TestWatchdogBlamesOnlyStuckLoops: a pass that does not end counts only while the disk is fast.
func TestWatchdogBlamesOnlyStuckLoops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, err := New(Config{Engine: engine.NewMem(), Node: 1, Incarnation: 1, Loops: 1})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Stop()
		disk := make(chan time.Duration, 1)
		disk <- time.Second
		s.watchdog.probe = func() (time.Duration, error) {
			delay := <-disk
			disk <- delay
			took, err := s.timeSync()
			return took + delay, err
		}
		if err := s.Start(nil); err != nil { // without replicas, it sends nothing
			t.Fatal(err)
		}
		want := func(when, text string) {
			t.Helper()
			time.Sleep(3 * loopStuckChecks * watchdogInterval)
			if err := s.Stuck(); (err == nil) != (text == "") || err != nil && !strings.Contains(err.Error(), text) {
				t.Errorf("%s: got error %v, want %q", when, err, text)
			}
		}
		want("idle", "")
		release := make(chan struct{})
		s.workers[0].mailbox.call(func(*raftgroup.Loop) { <-release })
		want("a long pass on a slow disk", "")
		<-disk
		want("a long pass on a stalled disk", "")
		disk <- time.Millisecond
		want("a long pass on a fast disk", "Raft loop 0")
		close(release)
		want("after the pass", "")
	})
}

func TestStoreWithoutReplicasNoticesStalledDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		clock := func() base.Instant { return base.Instant(time.Hour + time.Since(began)) }
		s, err := New(Config{Engine: engine.NewMem(), Node: 1, Incarnation: 1, Loops: 1, Clock: clock})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Stop()
		repaired := make(chan struct{})
		s.watchdog.probe = func() (time.Duration, error) {
			<-repaired
			return s.timeSync()
		}
		if err := s.Start(nil); err != nil { // without replicas, it sends nothing
			t.Fatal(err)
		}
		time.Sleep(2*spareProbeChecks*watchdogInterval + hungSyncTimeout)
		if !s.DiskStallHidden() {
			t.Error("while the disk hangs: got no stall, want one")
		}
		close(repaired)
		synctest.Wait()
		if s.DiskStallHidden() {
			t.Error("after the repair: got a stall, want none")
		}
	})
}
