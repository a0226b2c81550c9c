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

// compileModules builds the server module for each version of PostgreSQL that this machine has, and warns of the
// others. agent is a cairn-postgres that runs on this machine.
func (t *target) compileModules(agent string) error {
	if t.os != "linux" {
		return nil
	}
	compiler := "gcc"
	if t.arch != runtime.GOARCH {
		compiler = crossCompilers[t.arch]
	}
	if _, err := exec.LookPath(compiler); err != nil {
		fmt.Fprintf(os.Stderr, "warning: %s gets no modules for PostgreSQL: %v\n", t.arch, err)
		return nil
	}
	t.modules = map[string][]byte{}
	for _, major := range postgresVersions {
		binDir := findPostgres(major, t.arch)
		if binDir == "" {
			fmt.Fprintf(os.Stderr,
				"warning: %s gets no module for PostgreSQL %d: run tools/install-postgres.sh %[2]d\n",
				t.arch, major)
			continue
		}
		name := fmt.Sprintf("cairn-postgres-%d.so", major)
		path := filepath.Join(t.dir, name)
		cmd := exec.Command(agent, "install-module", "--bin-dir", binDir, "--output", path)
		cmd.Env = append(os.Environ(), "CC="+compiler)
		if _, err := output(cmd); err != nil {
			return err
		}
		module, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		t.modules[name] = module
	}
	return nil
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
