package primary

import (
	"context"
	"os"
	"os/exec"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/local/localtest"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func TestLateConfirmKeepsTheMembers(t *testing.T) {
	p := &Task{term: &local.Leadership{}}
	p.term.Members.Store(&shard.Copy{Generation: 5})
	if err := p.Confirm(t.Context(), shard.Copy{Generation: 4}); err == nil || p.term.Members.Load().Generation != 5 {
		t.Errorf("got the members of generation %d and the error %v, want generation 5 and an error",
			p.term.Members.Load().Generation, err)
	}
}

func TestHandOverRepeatsSlowCheckpoints(t *testing.T) {
	for name, seconds := range map[string][]time.Duration{
		"quick": {1}, "converging": {20, 4, 1}, "always slow": {3, 3, 3, 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			calls := 0
			err := repeatUntilQuick(func() error {
				calls++
				return tasks.Wait(t.Context(), seconds[min(calls, len(seconds))-1]*time.Second)
			})
			if err != nil || calls != len(seconds) {
				t.Errorf("%s: got %d checkpoints and error %v, want %d", name, calls, err, len(seconds))
			}
		})
	}
}

func TestStalledDiskBlocksOnlyPrimaryWithoutProgress(t *testing.T) {
	for name, tc := range map[string]struct {
		writeTakes      time.Duration
		flushes, blocks bool
	}{
		"hung":         {writeTakes: time.Minute, blocks: true},
		"slow":         {writeTakes: 4 * time.Second},
		"WAL advances": {writeTakes: time.Minute, flushes: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			in := localtest.New(t, durable.State{})
			p := &Task{local: in, term: &local.Leadership{}}
			var wasBusy atomic.Bool
			p.term.Members.Store(&shard.Copy{
				FailoverAfter: func() time.Duration { return 5 * time.Second },
				Notify:        func() { wasBusy.CompareAndSwap(false, in.Observed().Blockage.Busy) },
			})
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			go func() { _ = p.watchDisk(ctx) }()
			go func() {
				for tc.flushes && tasks.Wait(ctx, 3*time.Second) == nil {
					in.Observe(func(o *local.Observation) { o.Held.Position.Offset++ })
				}
			}()
			disks := disk.WatchConfig{
				OverdueAfter: in.Config().UnresponsiveAfter,
				Notify:       func() {},
				Log:          in.Log(),
			}
			for range 3 {
				in.Disks().TimeWrite(disks, "data", func() { _ = tasks.Wait(ctx, tc.writeTakes) })
			}
			_ = tasks.Wait(ctx, time.Second)
			if got, now := wasBusy.Load(), in.Observed().Blockage; got != tc.blocks || now.Text != "" {
				t.Errorf("%s: got blocked=%t, and %+v afterwards, want %t, and nothing", name, got, now, tc.blocks)
			}
		})
	}
}

func TestResigningPrimaryIsKilledWhileItsPIDFileHangs(t *testing.T) {
	in := localtest.New(t, durable.State{Role: durable.Primary})
	overdue := make(chan struct{})
	disks := disk.WatchConfig{Notify: func() { close(overdue) }, Log: in.Log()}
	go in.Disks().TimeWrite(disks, "data", func() { select {} })
	<-overdue
	if err := syscall.Mkfifo(in.Server().Path("postmaster.pid"), 0o600); err != nil { // a read blocks for good
		t.Fatal(err)
	}
	postmaster := exec.Command("sleep", "20")
	if err := postmaster.Start(); err != nil {
		t.Fatal(err)
	}
	reported := make(chan struct{})
	p := &Task{local: in, term: &local.Leadership{}, postmaster: postmaster.Process}
	p.term.Members.Store(&shard.Copy{Notify: func() { close(reported) }})
	go func() { _ = p.resign(t.Context(), os.ErrDeadlineExceeded, &errgroup.Group{}) }()
	<-reported
	if postmaster.Wait() == nil {
		t.Error("the postmaster was not killed")
	}
}

func TestFailedYieldLeavesCommitsUnverified(t *testing.T) {
	in := localtest.New(t, durable.State{Phase: durable.Whole, Role: durable.Primary, Async: true})
	p := &Task{local: in, term: &local.Leadership{}}
	if _, err := p.Yield(t.Context(), shard.Member{Endpoint: "127.0.0.1:1"}); err == nil {
		t.Error("Yield has succeeded, although the successor does not answer")
	}
	if role := in.State().Role; role != durable.FormerPrimary {
		t.Errorf("got the role %q, want %q", role, durable.FormerPrimary)
	}
}
