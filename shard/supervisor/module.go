package supervisor

import (
	"bytes"
	"cmp"
	"context"
	_ "embed" // for the header
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

//go:embed cairn_lease.h
var leaseHeader string

// CompileModule compiles the C files in the root of sources into the shared library output. They may include the other
// files of sources, and "cairn_lease.h". It runs $CC or cc in another directory, with the given additional flags. It
// replaces output atomically, so running servers keep the module that they have.
//
// With that header, a module inside a server checks the lease. Its functions are cairn_lease_open, cairn_lease_holds,
// cairn_lease_deadline, cairn_lease_patience and cairn_lease_now.
func CompileModule(ctx context.Context, sources fs.FS, output string, flags ...string) error {
	output, err := filepath.Abs(output)
	if err != nil {
		return err
	}
	dir, err := datadir.MakeScratch("", "module")
	if err != nil {
		return err
	}
	defer datadir.RemoveScratch(dir)
	if err := os.CopyFS(dir, sources); err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(dir, "cairn_lease.h"), []byte(leaseHeader), 0o644); err != nil {
		return err
	}
	files, _ := fs.Glob(sources, "*.c") // the pattern is valid
	cc := exec.CommandContext(ctx, cmp.Or(os.Getenv("CC"), "cc"), slices.Concat(
		[]string{"-O2", "-Wall", "-D_GNU_SOURCE", "-fPIC", "-shared", "-o", output + ".new"}, flags, files)...)
	cc.Dir = dir // so that the module does not contain the name of the directory
	if out, err := cc.CombinedOutput(); err != nil {
		return fmt.Errorf("compile %s: %w\n%s", output, err, bytes.TrimSpace(out))
	}
	return os.Rename(output+".new", output)
}
