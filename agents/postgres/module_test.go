package postgres

import "testing"

func TestModuleUnderAnotherNameIsNoShortfall(t *testing.T) {
	loading := func(libraries string) fileSettings {
		return fileSettings{values: map[string]string{"shared_preload_libraries": libraries}}
	}
	standby, primary := loading(`"/lib/cairn.so"`), loading(`"/lib/`+moduleName(18)+`"`)
	if got := standby.shortfalls(primary); len(got) > 0 {
		t.Errorf("got shortfalls %v, want none", got)
	}
}
