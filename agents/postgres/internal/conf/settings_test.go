package conf

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

func TestStripParametersKeepsOnlyForeignEntries(t *testing.T) {
	got, _ := StripParameters(
		"# comment\nWork_Mem = '1MB'\nlock_timeout = '3s'\nport = '1'\ncairn.managed = 'cairn.managed,work_mem'\n",
		map[string]string{"port": "2"})
	got += FormatParameters(map[string]string{"port": `it's`})
	_, got, _ = strings.Cut(got, "\n")
	if got != "lock_timeout = '3s'\nport = 'it''s'\n" {
		t.Errorf("got %q", got)
	}
}

func TestModuleUnderAnotherNameIsNoShortfall(t *testing.T) {
	loading := func(libraries string) FileSettings {
		return FileSettings{Values: map[string]string{"shared_preload_libraries": libraries}}
	}
	standby, primary := loading(`"/lib/cairn.so"`), loading(`"/lib/`+server.ModuleName(18)+`"`)
	if got := standby.Shortfalls(primary); len(got) > 0 {
		t.Errorf("got shortfalls %v, want none", got)
	}
}
