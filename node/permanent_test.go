package node

import (
	"errors"
	"fmt"
	"io/fs"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

func TestIsPermanent(t *testing.T) {
	for _, x := range []struct {
		err  error
		want bool
	}{
		{&membership.Refused{Reason: "n3 was removed from the cluster"}, true},
		{fmt.Errorf("the store in d: %w", &base.Corruption{Where: "000004.sst", Cause: errors.New("checksum")}), true},
		{fmt.Errorf("the store in d: %w", engine.ErrNewerFormat), true},
		{fmt.Errorf("the store in d: %w", &store.OutdatedError{Reason: "an old copy"}), true},
		{fmt.Errorf("%w: d/000007.log", engine.ErrFileGone), true},
		{&raftgroup.Contradiction{Range: 4, Leader: 2}, true},
		{&fs.PathError{Op: "write", Path: "000007.log", Err: syscall.ENOSPC}, true},
		{&fs.PathError{Op: "open", Path: "LOCK", Err: syscall.EACCES}, true},
		{&fs.PathError{Op: "write", Path: "000007.log", Err: syscall.EIO}, false},
		{fmt.Errorf("listen: %w", syscall.EADDRINUSE), false},
		{errors.New("the store is in use"), false},
	} {
		if got := IsPermanent(x.err); got != x.want {
			t.Errorf("IsPermanent(%v) = %v, want %v", x.err, got, x.want)
		}
	}
}
