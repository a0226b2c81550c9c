package supervisor

import (
	"bytes"
	"cmp"
	"context"
	_ "embed" // for the header
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

//go:embed cairn_lease.h
var leaseHeader string

// CompileModule compiles C source, which may include "cairn_lease.h", into the shared library output. It runs $CC or cc
// with the given additional flags. It replaces output atomically, so running servers keep the module that they have.
//
// With that header, a module inside a server checks the lease. Its functions are cairn_lease_open, cairn_lease_holds,
// cairn_lease_deadline, cairn_lease_patience and cairn_lease_now.
func CompileModule(ctx context.Context, source []byte, output string, flags ...string) error {
	headers, err := datadir.MakeScratch("", "module")
	if err != nil {
		return err
	}
	defer datadir.RemoveScratch(headers)
	if err := os.WriteFile(filepath.Join(headers, "cairn_lease.h"), []byte(leaseHeader), 0o644); err != nil {
		return err
	}
	cc := exec.CommandContext(ctx, cmp.Or(os.Getenv("CC"), "cc"), slices.Concat(
		[]string{"-O2", "-Wall", "-D_GNU_SOURCE", "-fPIC", "-shared", "-I", headers, "-o", output + ".new"},
		flags, []string{"-x", "c", "-"})...)
	cc.Stdin = bytes.NewReader(source)
	if out, err := cc.CombinedOutput(); err != nil {
		return fmt.Errorf("compile %s: %w\n%s", output, err, bytes.TrimSpace(out))
	}
	return os.Rename(output+".new", output)
}
