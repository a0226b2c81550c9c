package datadir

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

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// This file lists and deletes the data that was set aside. The directory data.cairn-kept-TIME is listed as
// SHARD-data-TIME, with TIME in seconds since 1970. It appears only when it is complete.

// KeptInfix is the part of a name that marks data which only an operator may delete.
const KeptInfix = scratchInfix + "kept-"

// KeptPlace describes directories, or links to directories, that are listed as SHARD-KIND-REST.
type KeptPlace struct {
	Kind   string
	Parent string
	Prefix string // of their names; REST is what follows it
}

// keptEntry is kept data, and the entry of its place, which may be a link to it.
type keptEntry struct {
	shard.Kept
	path string
}

// IsKept reports whether a name or a suffix is that of data which was set aside.
func IsKept(name string) bool { return strings.Contains(name, KeptInfix) }

// KeptSuffix returns a suffix that no kept data of the copy has.
func (d *Dir) KeptSuffix() string {
	for at := time.Now().Unix(); ; at++ {
		isTaken := func(p KeptPlace) bool {
			_, err := os.Lstat(filepath.Join(p.Parent, fmt.Sprint(p.Prefix, at)))
			return err == nil
		}
		if !slices.ContainsFunc(d.keptPlaces(), isTaken) {
			return fmt.Sprint(KeptInfix, at)
		}
	}
}

// KeepRecords calls save with an empty directory on the volume of the data, and then keeps that directory. save must
// sync its files. KeepRecords returns their path.
func (d *Dir) KeepRecords(save func(dir string) error) (kept string, _ error) {
	dir := RealPath(d.cfg.Path)
	scratch := dir + scratchInfix + "saving"
	if err := errors.Join(RemoveScratch(scratch), os.Mkdir(scratch, 0o700)); err != nil {
		return "", err
	}
	if err := errors.Join(save(scratch), disk.SyncDir(scratch)); err != nil {
		return "", errors.Join(err, RemoveScratch(scratch))
	}
	kept = dir + d.KeptSuffix()
	if err := os.Rename(scratch, kept); err != nil {
		return "", err
	}
	d.cfg.Log.Warn("set data aside", "path", kept, "reason", "the leader lacks these records")
	return kept, disk.SyncDir(filepath.Dir(dir))
}

// ListKept describes the data that was set aside, as in shard.Keeper.
func (d *Dir) ListKept(ctx context.Context) (all []shard.Kept, _ error) {
	entries, err := d.findKept()
	for _, e := range entries {
		for _, dir := range append(d.partsOf(e.Location), e.Location) {
			e.Bytes += sizeOf(ctx, dir)
		}
		all = append(all, e.Kept)
	}
	return all, errors.Join(err, ctx.Err())
}

// DeleteKept deletes the data that ListKept reports under a name, if there is any. Only an operator may ask for that.
func (d *Dir) DeleteKept(name string) error {
	entries, err := d.findKept()
	i := slices.IndexFunc(entries, func(e keptEntry) bool { return e.Name == name })
	if i < 0 {
		return err
	}
	e := entries[i]
	if d.cfg.InUse != nil && d.cfg.InUse(e.Location) {
		return fmt.Errorf("a server is running on %s: stop it first", e.Location)
	}
	d.cfg.Log.Info("deleting data that was set aside", "path", e.Location)
	if err := d.removeWithParts(e.Location); err != nil {
		return err
	}
	return disk.RemoveFile(e.path)
}

func (d *Dir) keptPlaces() []KeptPlace {
	dir := RealPath(d.cfg.Path)
	beside := KeptPlace{Kind: "data", Parent: filepath.Dir(dir), Prefix: filepath.Base(dir) + KeptInfix}
	return append([]KeptPlace{beside}, d.cfg.OtherKept...)
}

// findKept is ListKept without the sizes.
func (d *Dir) findKept() (all []keptEntry, _ error) {
	for _, place := range d.keptPlaces() {
		entries, err := os.ReadDir(place.Parent)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
		for _, e := range entries {
			rest, ok := strings.CutPrefix(e.Name(), place.Prefix)
			info, err := e.Info()
			if !ok || err != nil { // it has just been deleted
				continue
			}
			k := keptEntry{path: filepath.Join(place.Parent, e.Name())}
			k.Name = fmt.Sprintf("%d-%s-%s", d.cfg.Shard, place.Kind, rest)
			k.Shard = d.cfg.Shard
			k.Location = k.path
			if target, _ := os.Readlink(k.path); filepath.IsAbs(target) && IsKept(filepath.Base(target)) {
				k.Location = target
			}
			k.Since = info.ModTime()
			if at, err := strconv.ParseInt(rest, 10, 64); err == nil {
				k.Since = time.Unix(at, 0)
			}
			all = append(all, k)
		}
	}
	return all, nil
}

// Size returns the bytes in the files of the data directory. The result is too low if ctx ends.
func (d *Dir) Size(ctx context.Context) int64 {
	return sizeOf(ctx, d.cfg.Path+string(filepath.Separator)) // the separator makes it follow a link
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
