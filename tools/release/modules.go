package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
)

// postgresVersions are the major versions of PostgreSQL for which a release has the server module.
var postgresVersions = []int{15, 16, 17, 18}

// crossCompilers are the C compilers for other architectures. They can use this machine's headers of PostgreSQL,
// because the server's types have the same layout on both architectures.
var crossCompilers = map[string]string{"amd64": "x86_64-linux-gnu-gcc", "arm64": "aarch64-linux-gnu-gcc"}

// compileModules builds the server modules for Valkey, and for each version of PostgreSQL that this machine has. It
// warns of the others. The agents in nativeDir run on this machine.
func (t *target) compileModules(nativeDir string) error {
	if t.os != "linux" {
		return nil
	}
	compiler := "gcc"
	if t.arch != runtime.GOARCH {
		compiler = crossCompilers[t.arch]
	}
	if _, err := exec.LookPath(compiler); err != nil {
		fmt.Fprintf(os.Stderr, "warning: %s gets no server modules: %v\n", t.arch, err)
		return nil
	}
	t.modules = tree{}
	add := func(name string, mode os.FileMode, agent string, flags ...string) error {
		path := filepath.Join(t.dir, filepath.Base(name))
		cmd := exec.Command(filepath.Join(nativeDir, agent), "install-module", "--output", path)
		cmd.Args = append(cmd.Args, flags...)
		cmd.Env = append(os.Environ(), "CC="+compiler)
		if _, err := output(cmd); err != nil {
			return err
		}
		module, err := os.ReadFile(path)
		t.modules[name] = &file{Data: module, Mode: mode}
		return err
	}
	for _, major := range postgresVersions {
		binDir := findPostgres(major, t.arch)
		if binDir == "" {
			fmt.Fprintf(os.Stderr,
				"warning: %s gets no module for PostgreSQL %d: run tools/install-postgres.sh %[2]d\n",
				t.arch, major)
			continue
		}
		name := fmt.Sprintf("lib/cairn-postgres/cairn-postgres-%d.so", major)
		if err := add(name, 0o644, "cairn-postgres", "--bin-dir", binDir); err != nil {
			return err
		}
	}
	return add("lib/cairn/cairn-valkey.so", 0o755, "cairn-valkey") // Valkey loads only executable files
}

// findPostgres returns the directory with the programs of a major version, or "" if it has no headers that work for an
// architecture. It prefers the exact version that tools/install-postgres.sh installs to Debian's, whose headers a cross
// compiler cannot use.
func findPostgres(major int, arch string) string {
	if _, err := os.Stat(fmt.Sprintf("/opt/postgresql-%d/include/server", major)); err == nil {
		return fmt.Sprintf("/opt/postgresql-%d/bin", major)
	}
	_, err := os.Stat(fmt.Sprintf("/usr/include/postgresql/%d/server", major))
	if err == nil && arch == runtime.GOARCH {
		return fmt.Sprintf("/usr/lib/postgresql/%d/bin", major)
	}
	return ""
}
