package maintenance

import (
	"context"
	"io"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

// An attempt that hangs never fails, so only its age reveals it.
func TestSnapshotThatHangsBecomesOverdue(t *testing.T) {
	dir, store := t.TempDir(), t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		s := &Schedule{
			storeDir: store,
			hasSys:   func() bool { return true },
			save: func(ctx context.Context, _ []string, _ io.Writer) error {
				<-ctx.Done()
				return ctx.Err()
			},
			now:  time.Now,
			log:  slog.New(slog.DiscardHandler),
			wake: make(chan struct{}, 1),
		}
		s.start()
		defer s.stop()
		s.SetPolicies([]*metapb.PolicyRecord{{Cluster: &metapb.ClusterPolicy{Snapshots: "@daily", SnapshotDir: dir}}})
		<-time.After(snapshotGrace - time.Second)
		if got := s.Warnings(); len(got) > 0 {
			t.Errorf("got the warnings %v, want none yet", got)
		}
		<-time.After(time.Minute)
		if got := s.Warnings(); len(got) != 1 || got[0].Kind != "snapshot-overdue" || !s.State().Overdue {
			t.Errorf("got the warnings %v, want snapshot-overdue", got)
		}
	})
}

func TestSnapshotThatWouldFillDiskIsNotStarted(t *testing.T) {
	s := &Schedule{storeDir: t.TempDir(), expectedBytes: 1 << 60} // without save, an attempt would panic
	err := s.saveFile(t.Context(), &metapb.ClusterPolicy{SnapshotDir: t.TempDir()})
	if err == nil || !strings.Contains(err.Error(), "MiB free") {
		t.Errorf("got %v, want an error about the free space", err)
	}
}
