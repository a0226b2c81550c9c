package local

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

// Kept data
//
// Data that may have commits which no other copy has is kept until an operator deletes it:
//
//	data.cairn-kept-TIME            a data directory, listed as SHARD-data-TIME
//	LOCATION/SHARD.cairn-kept-TIME  one of its tablespaces
//	set-aside/TIMELINE-LSN          WAL that a rewind has discarded, listed as SHARD-wal-TIMELINE-LSN

const keptInfix = ".cairn-kept-"

// keptParameters let an operator start data that was set aside, without any effect on the shard or on its archive.
var keptParameters = map[string]string{
	"archive_mode": "off", "restore_command": "", "primary_conninfo": "", "synchronous_standby_names": "",
	"cairn.lease_file": "", "recovery_min_apply_delay": "0", "max_logical_replication_workers": "0",
}

// KeptSuffix returns an unused suffix for data that only an operator may delete.
func (d *Directories) KeptSuffix() string {
	for at := time.Now().Unix(); ; at++ {
		if suffix := fmt.Sprint(keptInfix, at); !supervisor.Exists(d.server.RealPath() + suffix) {
			return suffix
		}
	}
}

// MoveAside renames the data directory of a stopped server and its tablespaces.
func (in *Instance) MoveAside(suffix string) error {
	// The data may be damaged.
	if err := conf.AutoConfOf(in.server).AppendParameters(keptParameters); err != nil {
		in.log.Warn("cannot change the settings of the former data", "error", err)
	}
	if err := in.dirs.VacateTablespaces(suffix); err != nil {
		return err
	}
	dir := in.server.RealPath()
	return errors.Join(os.Rename(dir, dir+suffix), supervisor.SyncDir(filepath.Dir(dir)))
}

// SetAside stops the server, and keeps its data. The copy then counts as lost. No task may be running.
func (in *Instance) SetAside(ctx context.Context) error {
	if err := in.KillPrimary(ctx); err != nil {
		return err
	}
	if err := in.server.Stop(ctx); err != nil {
		return err
	}
	hasFiles := !supervisor.IsEmpty(in.server.Data)
	if hasFiles {
		suffix := in.dirs.KeptSuffix()
		in.log.Warn("setting the copy aside", "path", in.server.RealPath()+suffix)
		if err := in.MoveAside(suffix); err != nil {
			return err
		}
	}
	in.ForgetServer()
	return in.Record(durable.SetAside{Moved: hasFiles})
}

// KeptWALDir returns the directory for the discarded WAL that ends at a position.
func (in *Instance) KeptWALDir(end shard.Position) string {
	return filepath.Join(in.dir, "set-aside", fmt.Sprintf("%d-%X", end.Epoch, end.Offset))
}

// ListKept describes the data that was set aside.
func (in *Instance) ListKept(ctx context.Context) ([]shard.Kept, error) {
	all, err := in.findKept()
	for i := range all {
		for _, dir := range in.keptDirs(all[i]) {
			all[i].Bytes += sizeOf(ctx, dir)
		}
	}
	return all, errors.Join(err, ctx.Err())
}

// DeleteKept deletes the data that ListKept reports under a name, if there is any.
func (in *Instance) DeleteKept(name string) error {
	all, err := in.findKept()
	i := slices.IndexFunc(all, func(k shard.Kept) bool { return k.Name == name })
	if i < 0 {
		return err
	}
	if in.server.At(all[i].Location).Running() {
		return fmt.Errorf("a server is running on %s: stop it first", all[i].Location)
	}
	in.log.Info("deleting data that was set aside", "path", all[i].Location)
	for _, dir := range in.keptDirs(all[i]) {
		if err := in.dirs.RemoveDataDir(dir); err != nil {
			return err
		}
	}
	return nil
}

// findKept is ListKept without the sizes.
func (in *Instance) findKept() (all []shard.Kept, _ error) {
	data := in.server.RealPath()
	for _, place := range []struct{ kind, parent, prefix string }{
		{"data", filepath.Dir(data), filepath.Base(data) + keptInfix},
		{"wal", filepath.Dir(in.KeptWALDir(shard.Position{})), ""},
	} {
		entries, err := os.ReadDir(place.parent)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		for _, e := range entries {
			id, ok := strings.CutPrefix(e.Name(), place.prefix)
			info, err := e.Info()
			if !ok || err != nil { // it has just been deleted
				continue
			}
			k := shard.Kept{Shard: in.id, Location: filepath.Join(place.parent, e.Name()), Since: info.ModTime()}
			k.Name = fmt.Sprintf("%d-%s-%s", in.id, place.kind, id)
			if at, err := strconv.ParseInt(id, 10, 64); err == nil {
				k.Since = time.Unix(at, 0)
			}
			all = append(all, k)
		}
	}
	return all, nil
}

// keptDirs returns the directories of kept data. The tablespaces come first, because only the data directory knows
// them. A tablespace that has stayed in its location belongs to another server.
func (in *Instance) keptDirs(k shard.Kept) (dirs []string) {
	if suffix, ok := strings.CutPrefix(k.Location, in.server.RealPath()); ok {
		for _, l := range in.server.At(k.Location).TablespaceLinks() {
			if filepath.Base(l.Location) == fmt.Sprint(in.id, suffix) {
				dirs = append(dirs, l.Location)
			}
		}
	}
	return append(dirs, k.Location)
}

// sizeOf returns the bytes in the readable files of a directory.
func sizeOf(ctx context.Context, dir string) (bytes int64) {
	_ = filepath.WalkDir(dir, func(_ string, e fs.DirEntry, err error) error { // the caller checks ctx
		if err == nil && e.Type().IsRegular() {
			if info, err := e.Info(); err == nil {
				bytes += info.Size()
			}
		}
		return ctx.Err()
	})
	return bytes
}
