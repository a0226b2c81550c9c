package local

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Further volumes
//
// The WAL and the tablespaces of a copy may be on other volumes than its data directory. If only such a volume is
// rolled back, the stamp in the data directory still vouches for the copy, although the copy lacks commits or has
// outdated pages. So each of these volumes has a stamp too, and the data directory records it once it is durable:
//
//	VOLUME/pgsql_tmp.cairn-stamp-STAMP ──▶ data/pg_replslot/cairn-stamp-NAME
//
// Invariant: the stamp of a volume includes its record, unless DROP TABLESPACE has removed the stamp. Any other volume
// that has a record but no stamp is thus an image from before its first stamp. Clones and rewinds lose the records, and
// the first stamp after them creates new ones.

// volumeStampPrefix starts the name of an empty directory, which ends with the stamp. DROP TABLESPACE removes such a
// directory, but would fail at a file. PostgreSQL's tools copy no name that starts with pgsql_tmp.
const volumeStampPrefix = "pgsql_tmp.cairn-stamp-"

// dropMarkerSuffix follows the name of a record in the name of an empty file. The server's module creates that file,
// durably, before DROP TABLESPACE removes anything (module/cairn.c). A drop that fails may have removed the stamp.
const dropMarkerSuffix = ".drop"

// volume is a directory of a server that is outside its data directory.
type volume struct {
	dir     string
	record  stampFile // its name ends with "wal", or with the OID of the tablespace
	rebuild string    // the command that a refusal recommends
}

func (in *Instance) volumes() (all []volume) {
	s := in.server
	add := func(name, dir string) {
		record := stampFile(s.Path(stampPath + "-" + name))
		all = append(all, volume{dir: dir, record: record, rebuild: in.RebuildCommand()})
	}
	for _, link := range s.TablespaceLinks() {
		add(filepath.Base(link.Path), filepath.Join(link.Location, s.VersionDir()))
	}
	var data, wal syscall.Stat_t
	target, _ := os.Readlink(s.Path("pg_wal")) // usually there is no link
	if target != "" {
		add("wal", s.Resolve(target))
	} else if syscall.Stat(s.Data, &data) == nil && syscall.Stat(s.Path("pg_wal"), &wal) == nil && data.Dev != wal.Dev {
		add("wal", s.Path("pg_wal"))
	}
	return all
}

// checkVolumes returns a refusal unless the WAL and the tablespaces of a stopped server belong to its data directory.
// It deletes the drop markers of the tablespaces that have a stamp again.
//
// It does not wait for stampVolumes, which may hang. So it can miss a stamp that is being renamed, until the next try.
func (in *Instance) checkVolumes() error {
	for _, v := range in.volumes() {
		stamps, err := v.read()
		if err != nil {
			return err
		}
		if err := v.check(stamps); err != nil {
			return err
		}
		if stamps.present == 0 {
			continue
		}
		if err := disk.RemoveFile(v.dropMarker()); err != nil {
			return err
		}
	}
	return nil
}

// stampVolumes gives each volume its next stamp, durably. It refuses a volume that checkVolumes would refuse, because
// it would otherwise vouch for it. The caller holds in.stamping.
func (in *Instance) stampVolumes() error {
	state := in.State()
	isRecovering := state.Phase == durable.Recovering && in.server.Running() // which can last for hours
	if !hasOwnStamp(state) && !isRecovering {
		return nil
	}
	for _, v := range in.volumes() {
		stamps, err := v.read()
		if err != nil {
			return err
		}
		// A running server has passed the check. It may since have replayed a DROP TABLESPACE, which leaves no marker.
		if err := v.check(stamps); err != nil && (stamps.present != 0 || !in.server.Running()) {
			return err
		}
		next := cmp.Or(stamps.present, stamps.recorded).Next(rand.Uint64())
		if err := v.write(stamps.present, next); err != nil { // without the lock: a tablespace may hang
			return err
		}
		if _, err := in.replaceStamp(v.record, stamps.recorded, next, state.Phase); err != nil {
			return err
		}
	}
	return nil
}

// volumeStamps are the stamp of a volume and its record.
type volumeStamps struct {
	present, recorded shard.Stamp // 0 if missing
	removedByDrop     bool        // a DROP TABLESPACE that failed explains why the stamp is missing
}

func (v volume) dropMarker() string { return string(v.record) + dropMarkerSuffix }

// read returns a refusal if the volume is missing.
func (v volume) read() (volumeStamps, error) {
	recorded, err := v.record.read()
	if err != nil {
		return volumeStamps{}, err
	}
	entries, err := os.ReadDir(v.dir)
	if errors.Is(err, fs.ErrNotExist) {
		return volumeStamps{}, tasks.Refuse("%s is missing: mount its disk, or run %s", v.dir, v.rebuild)
	}
	for _, e := range entries {
		digits, isStamp := strings.CutPrefix(e.Name(), volumeStampPrefix)
		if present, err := strconv.ParseUint(digits, 16, 63); isStamp && err == nil {
			return volumeStamps{present: shard.Stamp(present), recorded: recorded}, nil
		}
	}
	// A drop fails only if the tablespace has other entries.
	hasFailedDrop := len(entries) > 0 && disk.Exists(v.dropMarker())
	return volumeStamps{recorded: recorded, removedByDrop: hasFailedDrop || v.hasOnlyTemporaryFiles(entries)}, err
}

// hasOnlyTemporaryFiles recognizes an unfinished replay of DROP TABLESPACE, which leaves no marker. The tables are gone
// by then, so only the directory with the temporary files of queries can have stopped it.
func (v volume) hasOnlyTemporaryFiles(entries []os.DirEntry) (found bool) {
	for _, e := range entries {
		if e.Name() == "pgsql_tmp" {
			found = true
		} else if !disk.IsEmpty(filepath.Join(v.dir, e.Name())) {
			return false
		}
	}
	return found
}

// check returns a refusal unless the stamp of the volume includes its record. Either side may be the outdated one: a
// rewind starts a new series of stamps, which does not include the record in an earlier image of the data directory.
// That image can have pages whose WAL the rewind has removed, so it must not start either.
func (v volume) check(stamps volumeStamps) error {
	if stamps.present.Includes(stamps.recorded) || stamps.removedByDrop {
		return nil
	}
	return tasks.Refuse("%s does not match the data directory, as if one of them was restored from a snapshot: "+
		"mount the right disk, or run %s", v.dir, v.rebuild)
}

// write replaces the present stamp of the volume, which is 0 if it has none.
func (v volume) write(present, next shard.Stamp) error {
	path := func(s shard.Stamp) string {
		return filepath.Join(v.dir, fmt.Sprintf("%s%016x", volumeStampPrefix, uint64(s)))
	}
	err := os.Rename(path(present), path(next))
	if errors.Is(err, fs.ErrNotExist) {
		err = os.Mkdir(path(next), 0o700)
	}
	if err != nil {
		return err
	}
	return disk.SyncDir(v.dir)
}
