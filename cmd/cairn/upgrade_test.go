package main

import "testing"

func TestUpgradeStatusReportsMixedPatches(t *testing.T) {
	if got := mixedPatchesHint([]versionView{{Version: "1.2.1"}, {Version: "1.2.1"}}); got != "" {
		t.Errorf("one release: got %q, want no hint", got)
	}
	if got := mixedPatchesHint([]versionView{{Version: "1.2.1"}, {Version: "1.2.1"}, {Version: "1.2.0"}}); got == "" {
		t.Error("two releases: got no hint, want one")
	}
}
