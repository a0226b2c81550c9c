package faulttest

import (
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

const (
	module = "github.com/cairndb/cairn"
	// binVariable names a directory with programs that replace the built ones, such as those of a release.
	binVariable = "FAULTTEST_BIN"
)

// Build compiles the command with an import path, and returns its file, which all users can run until the test ends.
// If the directory in $FAULTTEST_BIN has a program of that name, Build returns that one.
//
// Run gets the program cairn in the same way, in the version that your go.mod requires. If your module vendors its
// dependencies, Run takes it from $PATH.
func Build(t testing.TB, importPath string) string {
	t.Helper()
	file, err := build(t, "" /* dir */, importPath)
	if err != nil {
		t.Fatal(err)
	}
	return file
}

// findCairn builds cairn in Cairn's own module, because the go.sum of another module lacks the dependencies of the
// command.
func findCairn(t testing.TB) (string, error) {
	out, _ := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", module).Output() // empty if there is no source
	dir := strings.TrimSpace(string(out))
	if _, found := prebuilt("cairn"); dir == "" && !found {
		return exec.LookPath("cairn")
	}
	return build(t, dir, rig.Commands+"cairn")
}

func prebuilt(name string) (file string, found bool) {
	dir := os.Getenv(binVariable)
	file = filepath.Join(dir, name)
	_, err := os.Stat(file)
	return file, dir != "" && err == nil
}

// build runs the Go command in the module at dir, or in the test's module if dir is empty.
func build(t testing.TB, dir, importPath string) (string, error) {
	if file, found := prebuilt(path.Base(importPath)); found {
		return file, nil
	}
	bin, err := rig.Build(dir, importPath)
	if err != nil {
		return "", err
	}
	t.Cleanup(func() { _ = os.RemoveAll(bin) })
	return filepath.Join(bin, path.Base(importPath)), nil
}
