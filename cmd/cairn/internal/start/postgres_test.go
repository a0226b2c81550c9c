package start

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFindPostgresAgentReportsCause(t *testing.T) {
	for script, want := range map[string]string{
		"exit 7": "cairn-postgres describe /pg.yaml: exit status 7",
		"echo 'cairn-postgres: unknown key' >&2; exit 1": "--postgres: unknown key",
	} {
		dir := t.TempDir()
		t.Setenv("PATH", dir)
		if err := os.WriteFile(filepath.Join(dir, "cairn-postgres"), []byte("#!/bin/sh\n"+script), 0o700); err != nil {
			t.Fatal(err)
		}
		if _, err := findPostgresAgent("/pg.yaml"); err == nil || !strings.HasSuffix(err.Error(), want) {
			t.Errorf("%s: got error %v, want %q", script, err, want)
		}
	}
}
