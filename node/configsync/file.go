package configsync

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/shard"
)

// File is a receiver that keeps a file current: JSON if its name ends in .json, otherwise YAML. It replaces the file
// atomically, and preserves its mode. It also preserves the owner and group if the node has the permission. A new file
// is readable only by the node's user, because it may contain secrets. If the first version is rolled back, the file
// returns to its original state.
type File struct {
	Path string
	// Reload is a shell command that makes the program read the file, such as "systemctl reload db" or "pkill -HUP db".
	// It runs only if the file has changed. If it fails, the version is refused.
	Reload string

	statePrefix string // path prefix of the File's state files in the store; set by New
}

// Suffixes of the files in which a File keeps its state.
const (
	originalSuffix = ".original" // a copy of the file from before the first version
	absentSuffix   = ".absent"   // exists instead of that copy if there was no file
	reloadSuffix   = ".reload"   // exists while the file has changed and Reload has not succeeded yet
)

// Configure implements shard.Configurable.
func (f *File) Configure(ctx context.Context, c shard.Config) error {
	path := f.Path
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	old, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := f.keepOriginal(old, err == nil); err != nil {
		return err
	}
	content, err := f.content(c)
	if err != nil {
		return err
	}
	if !bytes.Equal(content, old) {
		if err = writeState(f.statePrefix+reloadSuffix, nil); err == nil && content == nil {
			err = os.Remove(path)
		} else if err == nil {
			err = platform.ReplaceFile(path, content)
		}
	}
	if err == nil && f.Reload != "" && exists(f.statePrefix+reloadSuffix) {
		if out, failure := runCommand(exec.CommandContext(ctx, "/bin/sh", "-c", f.Reload)); failure != nil {
			err = fmt.Errorf("%s: %w: %s", f.Reload, failure, out)
		}
	}
	if err == nil && c.Version == 0 { // Cairn no longer manages the file
		err = errors.Join(os.RemoveAll(f.statePrefix+originalSuffix), os.RemoveAll(f.statePrefix+absentSuffix))
	}
	if err != nil {
		return err
	}
	return os.RemoveAll(f.statePrefix + reloadSuffix)
}

func (f *File) keepOriginal(content []byte, present bool) error {
	switch {
	case exists(f.statePrefix+originalSuffix) || exists(f.statePrefix+absentSuffix):
		return nil
	case present:
		return writeState(f.statePrefix+originalSuffix, content)
	}
	return writeState(f.statePrefix+absentSuffix, nil)
}

// content returns what the file should contain, or nil if it should not exist.
func (f *File) content(c shard.Config) ([]byte, error) {
	switch {
	case c.Version == 0 && exists(f.statePrefix+absentSuffix):
		return nil, nil
	case c.Version == 0:
		return os.ReadFile(f.statePrefix + originalSuffix)
	case filepath.Ext(f.Path) == ".json":
		var b bytes.Buffer
		err := json.Indent(&b, c.Settings, "", "  ")
		return append(b.Bytes(), '\n'), err
	}
	content, err := rollout.ToYAML(c.Settings)
	return append([]byte("# Written by Cairn. Change it with cairn config set.\n"), content...), err
}

// Verify implements shard.Configurable. It compares only the file: whether the program has read it is unknown.
func (f *File) Verify(_ context.Context, c shard.Config) (v shard.Verification, err error) {
	if c.Version == 0 {
		return v, nil
	}
	want, err := f.content(c)
	if got, _ := os.ReadFile(f.Path); !bytes.Equal(got, want) {
		v.Differences = map[string]string{f.Path: "(changed or missing)"}
	}
	return v, err
}
