package server

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// modulePath returns the module that the servers of a version load, or "" if there is none. A module works with only
// one major version, so a file with that version in its name takes precedence over the configured file beside it.
func (c *ProgramsConfig) modulePath(ctx context.Context, p Programs) (string, error) {
	switch c.Module {
	case "none":
		return "", nil
	case "":
		return findModule(ctx, p)
	}
	if path := filepath.Join(filepath.Dir(c.Module), ModuleName(p.Major)); disk.Exists(path) {
		return path, nil
	}
	if _, err := os.Stat(c.Module); err != nil {
		return "", fmt.Errorf("module: %w: build it with cairn-postgres install-module", err)
	}
	return c.Module, nil
}

// findModule returns the module for a version, or "" if there is none. It prefers a module that was built
// for that very server to one that came with the agent, because a server with unusual build options rejects the latter.
func findModule(ctx context.Context, p Programs) (string, error) {
	// An error counts as no module, because InstallModule cannot have worked without pg_config.
	out, _ := exec.CommandContext(ctx, filepath.Join(p.Bin, "pg_config"), "--pkglibdir").Output()
	if path := filepath.Join(strings.TrimSpace(string(out)), "cairn.so"); len(out) > 0 && disk.Exists(path) {
		return path, nil
	}
	self, err := os.Executable()
	if err != nil {
		return "", err
	}
	for _, dir := range []string{".", "../lib/cairn-postgres"} {
		if path := filepath.Join(filepath.Dir(self), dir, ModuleName(p.Major)); disk.Exists(path) {
			return path, nil
		}
	}
	return "", nil
}

// ModuleName returns the name of the file in which the module for a major version is shipped.
func ModuleName(major int) string { return fmt.Sprintf("cairn-postgres-%d.so", major) }

// IsModule reports whether a library, given without its directory and extension, is the module.
func IsModule(library string) bool {
	return library == "cairn" || strings.HasPrefix(library, "cairn-postgres-")
}
