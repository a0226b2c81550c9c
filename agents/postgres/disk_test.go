package postgres

import (
	"context"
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
			in := testInstance(t, state{Paused: tc.paused})
			p := &primary{local: in, term: &leadership{}}
			p.term.members.Store(&shard.Copy{
				Members:       []shard.Member{{Voter: true}, {Replica: 1, Voter: !tc.alone}},
				FailoverAfter: func() time.Duration { return 5 * time.Second },
			})
			ended := make(chan error, 1)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			go func() { ended <- p.watchDisk(ctx) }()
			go func() {
				for tc.flushes && wait(ctx, 20*time.Second) == nil {
					in.observed.update(func(o *observation) { o.Held.Position.Offset++ })
				}
			}()
			disks := diskConfig{overdueAfter: in.cfg.UnresponsiveAfter, notify: func() {}, log: in.log}
			for range 3 {
				in.disks.essential.timeWrite(disks, "data", func() { _ = wait(ctx, tc.writeTakes) })
			}
			if got := len(ended) > 0; got != tc.ends {
				t.Errorf("%s: got ended=%t, want %t", name, got, tc.ends)
			}
		})
	}
}

func TestResigningPrimaryIsKilledWhileItsPIDFileHangs(t *testing.T) {
	in := testInstance(t, state{Primary: true})
	overdue := make(chan struct{})
	disks := diskConfig{notify: func() { close(overdue) }, log: in.log}
	go in.disks.essential.timeWrite(disks, "data", func() { select {} })
	<-overdue
	if err := syscall.Mkfifo(in.server.path("postmaster.pid"), 0o600); err != nil { // a read blocks for good
		t.Fatal(err)
	}
	postmaster := exec.Command("sleep", "20")
	if err := postmaster.Start(); err != nil {
		t.Fatal(err)
	}
	reported := make(chan struct{})
	p := &primary{local: in, term: &leadership{}, postmaster: postmaster.Process}
	p.term.members.Store(&shard.Copy{Notify: func() { close(reported) }})
	go func() { _ = p.resign(t.Context(), os.ErrDeadlineExceeded, &errgroup.Group{}) }()
	<-reported
	if postmaster.Wait() == nil {
		t.Error("the postmaster was not killed")
	}
}
