// Package pagestest builds data directories with real pages, for tests that run no server.
package pagestest

import (
	_ "embed"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// Table is the file of a table with three pages, relative to the data directory.
const Table = "base/5/16384"

// The output of PostgreSQL 15.
var (
	//go:embed testdata/table
	table string
	//go:embed testdata/pg_controldata.txt
	controlData string
)

// Fill gives a data directory the Table, and puts a pg_controldata for that directory into PATH.
func Fill(t *testing.T, dir string) {
	t.Helper()
	WriteTable(t, filepath.Join(dir, Table))
	bin := t.TempDir()
	t.Setenv("PATH", bin+":"+os.Getenv("PATH"))
	err := errors.Join(
		os.MkdirAll(filepath.Join(dir, "global"), 0o700),
		os.MkdirAll(filepath.Join(dir, "pg_tblspc"), 0o700),
		os.WriteFile(filepath.Join(bin, "pg_controldata"), []byte("#!/bin/sh\ncat \"$2/control.txt\"\n"), 0o700))
	if err != nil {
		t.Fatal(err)
	}
	EditControlData(t, dir, "", "")
}

// EditControlData replaces a text in the output of pg_controldata.
func EditControlData(t *testing.T, dir, old, replacement string) {
	t.Helper()
	text := strings.Replace(controlData, old, replacement, 1)
	if err := os.WriteFile(filepath.Join(dir, "control.txt"), []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// DisableChecksums makes pg_controldata report that the pages have no checksums.
func DisableChecksums(t *testing.T, dir string) {
	t.Helper()
	EditControlData(t, dir, "checksum version:           1", "checksum version:           0")
}

// WriteTable writes the intact content of the Table to a path.
func WriteTable(t *testing.T, path string) {
	t.Helper()
	err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(table), 0o600))
	if err != nil {
		t.Fatal(err)
	}
}

// Overwrite changes eight bytes of a file.
func Overwrite(t *testing.T, path string, offset int64) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	_, err = f.WriteAt([]byte("XXXXXXXX"), offset)
	if err := errors.Join(err, f.Close()); err != nil {
		t.Fatal(err)
	}
}
