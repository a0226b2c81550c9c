package local

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Stamps
//
// A whole copy has its shard.Stamp in a file of the data directory. A snapshot of the directory includes that file,
// and a backup omits it, so both are recognized when they return. Clones and rewinds lose the file too. So while a copy
// is not whole, its stamp is in the state, beside State.Floor. durable.Next decides when it moves.

// stampPath is in a directory whose contents PostgreSQL's tools do not copy. The server ignores plain files there.
const stampPath = "pg_replslot/cairn-stamp"

// stampFile is the path of the stamp in a data directory.
type stampFile string

// MarkActive makes the next call of AdvanceStamp advance the stamp, even if the position has not changed.
func (in *Instance) MarkActive() { in.stampedAt.Store(nil) }

// AdvanceStamp gives a whole copy its next stamp, durably. It returns 0 if the copy has not been active since its last
// stamp, if an earlier call still waits for the disk, or after an error, which it reports as a warning.
func (in *Instance) AdvanceStamp() shard.Stamp {
	if !in.stamping.TryLock() {
		return 0
	}
	defer in.stamping.Unlock()
	stamp, err := in.advanceIfActive()
	if err != nil {
		in.warnings.Setf(TopicStamp, "cannot update the stamp of this copy, so a restored backup of it may go "+
			"unnoticed: %s", in.DescribeWriteError(err))
		return 0
	}
	in.warnings.Clear(TopicStamp)
	return stamp
}

func (in *Instance) advanceIfActive() (shard.Stamp, error) {
	at, previous := in.ObservedPosition(), in.stampedAt.Load()
	if previous != nil && *previous == at {
		return 0, nil
	}
	if err := in.stampVolumes(); err != nil {
		return 0, err
	}
	if !hasOwnStamp(in.State()) {
		return 0, nil
	}
	before, err := in.currentStamp()
	if err != nil {
		return 0, err
	}
	stamp := before.Next(rand.Uint64())
	if replaced, err := in.replaceStamp(in.recorder.stamp, before, stamp, durable.Whole); !replaced {
		return 0, err
	}
	in.stampedAt.CompareAndSwap(previous, &at)
	return stamp, nil
}

// hasOwnStamp reports whether the stamp of a copy is in its data directory, and advances.
func hasOwnStamp(st durable.State) bool { return st.Phase == durable.Whole && !st.Released }

// replaceStamp writes a stamp, unless the file or the phase has changed since the caller has looked at them.
func (in *Instance) replaceStamp(file stampFile, old, next shard.Stamp, phase durable.Phase) (replaced bool, _ error) {
	in.files.Lock() // the phase must not change meanwhile
	defer in.files.Unlock()
	st := in.State()
	if now, err := file.read(); err != nil || now != old || st.Phase != phase || st.Released {
		return false, err
	}
	err := file.write(next)
	return err == nil, err
}

// currentStamp returns the stamp of the copy, from wherever its phase keeps it.
func (in *Instance) currentStamp() (shard.Stamp, error) {
	in.files.Lock() // AdvanceStamp may be writing the file
	defer in.files.Unlock()
	if st := in.State(); st.Phase != durable.Whole {
		return st.Stamp, nil
	}
	return in.recorder.stamp.read()
}

// read returns the stamp in the file. A file that is missing or invalid proves nothing, so it counts as 0.
func (file stampFile) read() (shard.Stamp, error) {
	text, err := os.ReadFile(string(file))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return 0, err
	}
	stamp, err := strconv.ParseUint(strings.TrimSpace(string(text)), 16, 63)
	if err != nil {
		return 0, nil
	}
	return shard.Stamp(stamp), nil
}

// write overwrites the file in place, so it needs only one sync, and no free space. That is atomic, because the
// text has a fixed length, and fits into a sector.
func (file stampFile) write(stamp shard.Stamp) error {
	path, text := string(file), fmt.Sprintf("%016x\n", uint64(stamp))
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		_, err = disk.WriteFile(path, text)
		return err
	} else if err != nil {
		return err
	}
	_, err = f.WriteString(text)
	return errors.Join(err, f.Truncate(int64(len(text))), f.Sync(), f.Close())
}
