package installed

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFindRunsOnlyAgentsThatAreInstalled(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir)
	t.Chdir(dir)
	const script = "#!/bin/sh\necho '{name: kv, port: 7000, http_port: 8010}'"
	if err := os.Mkdir("cairn-sub", 0o700); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"cairn-kv", "cairn-other", "cairn-sub/kv"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(script), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	for name, want := range map[string]string{
		"kv":      "<nil>",
		"other":   "rename it to cairn-kv",
		"missing": "install it",
		"sub/kv":  "not the name of a database",
		"":        "not the name of a database",
	} {
		if _, err := Find(t.Context(), name); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got the error %v, want %q", name, err, want)
		}
	}
}
