package postgres

import (
	"context"
	"log/slog"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/shard"
)

func TestStalledDiskEndsOnlyPrimaryWithoutProgress(t *testing.T) {
	for name, tc := range map[string]struct {
		writeTakes                   time.Duration
		flushes, paused, alone, ends bool
	}{
		"hung":           {writeTakes: time.Minute, ends: true},
		"slow":           {writeTakes: 29 * time.Second},
		"WAL advances":   {writeTakes: time.Minute, flushes: true},
		"paused":         {writeTakes: time.Minute, paused: true},
		"no other voter": {writeTakes: time.Minute, alone: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			in := &instance{agent: &Agent{}, log: slog.New(slog.DiscardHandler)}
			in.agent.cfg.UnresponsiveAfter = defaultUnresponsiveAfter
			in.state.Store(&state{Paused: tc.paused})
			p := &primary{instance: in}
			p.members.Store(&shard.Copy{
				Members:       []shard.Member{{Voter: true}, {Replica: 1, Voter: !tc.alone}},
				FailoverAfter: func() time.Duration { return 5 * time.Second },
			})
			ended := make(chan error, 1)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			go func() { ended <- p.watchDisk(ctx) }()
			go func() {
				for tc.flushes && wait(ctx, 20*time.Second) == nil {
					in.updateObserved(func(o *observation) { o.Held.Position.Offset++ })
				}
			}()
			for range 3 {
				in.disks.essential.timeWrite(in, "data", func() { _ = wait(ctx, tc.writeTakes) })
			}
			if got := len(ended) > 0; got != tc.ends {
				t.Errorf("%s: got ended=%t, want %t", name, got, tc.ends)
			}
		})
	}
}

func TestResigningPrimaryIsKilledWhileItsPIDFileHangs(t *testing.T) {
	in := &instance{server: server{data: t.TempDir()}, log: slog.New(slog.DiscardHandler), warnings: map[topic]string{}}
	in.state.Store(&state{Primary: true})
	in.disks.essential.update(func(s *diskStall) { s.overdue = true })
	if err := syscall.Mkfifo(in.server.path("postmaster.pid"), 0o600); err != nil { // a read blocks for good
		t.Fatal(err)
	}
	postmaster := exec.Command("sleep", "20")
	if err := postmaster.Start(); err != nil {
		t.Fatal(err)
	}
	reported := make(chan struct{})
	p := &primary{instance: in, postmaster: postmaster.Process}
	p.members.Store(&shard.Copy{Notify: func() { close(reported) }})
	go func() { _ = p.resign(t.Context(), os.ErrDeadlineExceeded, &errgroup.Group{}) }()
	<-reported
	if postmaster.Wait() == nil {
		t.Error("the postmaster was not killed")
	}
}
