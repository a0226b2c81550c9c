package node

import (
	"errors"
	"io/fs"
	"syscall"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// IsPermanent reports whether a node that failed with err would fail again if it were restarted unchanged. An operator
// must act first: make room on the disk, replace a corrupt store, or correct how the node is started. The message of
// err says what to do.
func IsPermanent(err error) bool {
	var (
		refused       *membership.Refused // the node was removed or replaced, or belongs to another cluster
		corrupt       *base.Corruption
		outdated      *store.OutdatedError
		contradiction *raftgroup.Contradiction
	)
	if errors.As(err, &refused) || errors.As(err, &corrupt) ||
		errors.As(err, &outdated) || errors.As(err, &contradiction) {
		return true
	}
	for _, cause := range []error{
		engine.ErrNewerFormat, maintenance.ErrStoreTooOld, engine.ErrFileGone,
		fs.ErrPermission, syscall.ENOSPC, syscall.EDQUOT, syscall.EROFS,
	} {
		if errors.Is(err, cause) {
			return true
		}
	}
	return false
}
