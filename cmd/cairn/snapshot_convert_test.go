package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestConvertOverwritesNothing: with swapped arguments, the second file is etcd's database.
func TestConvertOverwritesNothing(t *testing.T) {
	db := filepath.Join(t.TempDir(), "db")
	if err := os.WriteFile(db, []byte("data"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, stderr, code := cairn(t, nil, "snapshot", "convert", "from-etcd.snap", db); code != 1 ||
		!strings.Contains(stderr, "already exists") {
		t.Errorf("got exit code %d and %q, want 1 and a refusal", code, stderr)
	}
}
