package postgres

import (
	"bytes"
	"cmp"
	"context"
	_ "embed" // for the module's source
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

//go:embed module/cairn.c
var moduleSource []byte

// InstallModule compiles the fencing module for the PostgreSQL whose programs are in binDir, and returns the module's
// path. It writes the module to output, or into the server's library directory if output is empty. It needs a C
// compiler ($CC or cc) and the server's headers. Running servers keep the module that they have loaded.
func InstallModule(ctx context.Context, binDir, output string) (string, error) {
	out, err := exec.CommandContext(ctx, filepath.Join(binDir, "pg_config"),
		"--includedir-server", "--includedir", "--pkglibdir").Output()
	dirs := strings.Split(strings.TrimSpace(string(out)), "\n")
	if err != nil || len(dirs) != 3 {
		return "", fmt.Errorf("pg_config in %s does not name the server's directories: %w", binDir, err)
	}
	if output == "" {
		output = filepath.Join(dirs[2], "cairn.so")
	}
	// A server that was built with an old glibc, as conda-forge's is, includes xlocale.h. Since glibc 2.26, locale.h
	// has its contents, so an empty file can stand in for it.
	fallback, err := os.MkdirTemp("", "cairn-module")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(fallback)
	if err := os.WriteFile(filepath.Join(fallback, "xlocale.h"), nil, 0o644); err != nil {
		return "", err
	}
	cc := exec.CommandContext(ctx, cmp.Or(os.Getenv("CC"), "cc"), "-O2", "-Wall", "-D_GNU_SOURCE", "-fPIC", "-shared",
		"-I", dirs[0], "-I", dirs[1], "-idirafter", fallback, "-o", output+".new", "-x", "c", "-")
	cc.Stdin = bytes.NewReader(moduleSource)
	if out, err := cc.CombinedOutput(); err != nil {
		return "", fmt.Errorf(
			"compile %s: %w\n%s\nOn Debian: apt-get install gcc libkrb5-dev postgresql-server-dev-all",
			output, err, bytes.TrimSpace(out))
	}
	return output, os.Rename(output+".new", output)
}

// modulePath returns the module that the servers of a version load, or "" if there is none. A module works with only
// one major version, so a file with that version in its name takes precedence over the configured file beside it.
func (c *programsConfig) modulePath(ctx context.Context, p programs) (string, error) {
	switch c.Module {
	case "none":
		return "", nil
	case "":
		return findModule(ctx, p)
	}
	if path := filepath.Join(filepath.Dir(c.Module), moduleName(p.major)); exists(path) {
		return path, nil
	}
	if _, err := os.Stat(c.Module); err != nil {
		return "", fmt.Errorf("module: %w: build it with cairn-postgres install-module", err)
	}
	return c.Module, nil
}

// findModule returns the module for a version, or "" if there is none. It prefers a module that was built
// for that very server to one that came with the agent, because a server with unusual build options rejects the latter.
func findModule(ctx context.Context, p programs) (string, error) {
	// An error counts as no module, because InstallModule cannot have worked without pg_config.
	out, _ := exec.CommandContext(ctx, filepath.Join(p.bin, "pg_config"), "--pkglibdir").Output()
	if path := filepath.Join(strings.TrimSpace(string(out)), "cairn.so"); len(out) > 0 && exists(path) {
		return path, nil
	}
	self, err := os.Executable()
	if err != nil {
		return "", err
	}
	for _, dir := range []string{".", "../lib/cairn-postgres"} {
		if path := filepath.Join(filepath.Dir(self), dir, moduleName(p.major)); exists(path) {
			return path, nil
		}
	}
	return "", nil
}

func moduleName(major int) string { return fmt.Sprintf("cairn-postgres-%d.so", major) }

// isModule reports whether a library, given without its directory and extension, is the module.
func isModule(library string) bool {
	return library == "cairn" || strings.HasPrefix(library, "cairn-postgres-")
}
