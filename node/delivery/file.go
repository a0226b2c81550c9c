package delivery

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
	"syscall"

	"github.com/google/renameio/v2"
	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/shard"
)

// File is a receiver that keeps a file current: JSON if its name ends in .json, otherwise YAML. It replaces the file atomically, and keeps its mode and owner. A
// new file is readable only by the node's user, because it may contain secrets. If the first version is rolled back, the file gets its original content again.
type File struct {
	Path string
	// Reload is a shell command that makes the program read the file, such as "systemctl reload db" or "pkill -HUP db". If it fails, the version is refused.
	Reload string
}

// Configure implements shard.Configurable.
func (f *File) Configure(ctx context.Context, c shard.Config) error {
	if _, err := os.Stat(f.original()); errors.Is(err, fs.ErrNotExist) {
		content, err := os.ReadFile(f.Path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		if err := renameio.WriteFile(f.original(), content, 0o600); err != nil {
			return err
		}
	}
	content, err := f.content(c)
	if err == nil {
		err = f.replace(content)
	}
	if err != nil || f.Reload == "" {
		return err
	}
	if out, err := output(exec.CommandContext(ctx, "/bin/sh", "-c", f.Reload)); err != nil {
		return fmt.Errorf("%s: %w: %s", f.Reload, err, out)
	}
	return nil
}

func (f *File) original() string { return f.Path + ".before-cairn" }

func (f *File) replace(content []byte) error {
	tmp, err := renameio.NewPendingFile(f.Path, renameio.WithTempDir(filepath.Dir(f.Path)), renameio.WithPermissions(0o600), renameio.WithExistingPermissions())
	if err != nil {
		return err
	}
	defer func() { _ = tmp.Cleanup() }()
	if old, err := os.Stat(f.Path); err == nil {
		owner := old.Sys().(*syscall.Stat_t)
		_ = tmp.Chown(int(owner.Uid), int(owner.Gid)) // only root may
	}
	if _, err := tmp.Write(content); err != nil {
		return err
	}
	return tmp.CloseAtomicallyReplace()
}

func (f *File) content(c shard.Config) ([]byte, error) {
	switch {
	case c.Version == 0:
		return os.ReadFile(f.original())
	case filepath.Ext(f.Path) == ".json":
		var b bytes.Buffer
		err := json.Indent(&b, c.Settings, "", "  ")
		return append(b.Bytes(), '\n'), err
	}
	var settings any
	if err := yaml.Unmarshal(c.Settings, &settings); err != nil {
		return nil, err
	}
	content, err := yaml.Marshal(settings)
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
