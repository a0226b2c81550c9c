package valkey

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestOlderModuleIsRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), "cairn-valkey.so")
	for want, content := range map[string][]byte{
		"<nil>":                          moduleSource,
		"lacks the command cairn.config": bytes.ReplaceAll(moduleSource, []byte("cairn.config"), nil),
	} {
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := checkModule(path); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
