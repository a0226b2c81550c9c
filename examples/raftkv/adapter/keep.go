package adapter

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/cairndb/cairn/shard"
)

// keptFormat names a directory that was set aside, by its shard and the Unix time in nanoseconds.
const keptFormat = "kept-%d-%d"

// SetAside implements shard.Keeper. That interface is optional: without this file, Cairn deletes the copies that a
// recovery has not chosen, and cannot rebuild a copy in place.
func (a *Adapter) SetAside(ctx context.Context, id shard.ID, _ []byte) error {
	defer a.lock(id).Unlock()
	m := a.Host.Member(uint32(id))
	if m == nil || ctx.Err() != nil {
		return ctx.Err()
	}
	if err := m.Stop(); err != nil {
		return err
	}
	kept := filepath.Join(a.root(), fmt.Sprintf(keptFormat, id, time.Now().UnixNano()))
	if err := os.Rename(a.Host.Dir(uint32(id)), kept); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return a.Host.Delete(uint32(id)) // forgets the member, and syncs the renaming
}

// ListKept implements shard.Keeper.
func (a *Adapter) ListKept(context.Context) (all []shard.Kept, _ error) {
	entries, err := os.ReadDir(a.root())
	for _, e := range entries {
		k := shard.Kept{Name: e.Name(), Location: filepath.Join(a.root(), e.Name())}
		var nanos int64
		if _, err := fmt.Sscanf(k.Name, keptFormat, &k.Shard, &nanos); err == nil {
			k.Since, k.Bytes = time.Unix(0, nanos), sizeOf(k.Location)
			all = append(all, k)
		}
	}
	return all, err
}

// DeleteKept implements shard.Keeper.
func (a *Adapter) DeleteKept(ctx context.Context, name string) error {
	all, err := a.ListKept(ctx)
	for _, k := range all {
		if k.Name == name {
			return os.RemoveAll(k.Location)
		}
	}
	return err
}

func (a *Adapter) root() string { return filepath.Dir(a.Host.Dir(0)) }

// sizeOf returns the size of those files below dir that can be read.
func sizeOf(dir string) (bytes int64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil && !info.IsDir() {
			bytes += info.Size()
		}
		return nil
	})
	return bytes
}
