package supervisor

import (
	"encoding/binary"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"testing/fstest"
	"time"

	"github.com/cairndb/cairn/internal/platform"
)

// leaseProbe prints what the header reads for slot 5 when it is loaded.
const leaseProbe = `#include <stdio.h>
#include <stdlib.h>
#include "cairn_lease.h"
__attribute__((constructor)) static void probe(void) {
	cairn_lease l = {0};
	bool open = cairn_lease_open(&l, getenv("LEASE"));
	printf("open=%d 7=%d 8=%d any=%d 0=%d patience=%d", open, cairn_lease_holds(&l, 5, 7), cairn_lease_holds(&l, 5, 8),
		cairn_lease_holds(&l, 5, CAIRN_ANY_EPOCH), cairn_lease_holds(&l, 5, 0), (int) cairn_lease_patience(&l));
}`

func TestHeaderHoldsOnlyOwnEpochBeforeDeadline(t *testing.T) {
	dir := t.TempDir()
	module, file := filepath.Join(dir, "probe.so"), filepath.Join(dir, "lease")
	sources := fstest.MapFS{"probe.c": {Data: []byte(leaseProbe)}}
	if err := CompileModule(t.Context(), sources, module, "-Wextra", "-Werror"); err != nil {
		t.Fatal(err)
	}
	const slots = 131072
	lease := func(epoch uint64, left time.Duration) []byte {
		words := make([]uint64, 3+slots+1)
		words[2], words[3+5], words[3+slots] = uint64(platform.SinceBoot()+left), epoch, 9
		content, _ := binary.Append(nil, binary.NativeEndian, words)
		return content
	}
	for name, c := range map[string]struct {
		content []byte
		want    string
	}{
		"being created": {nil, "open=0 7=0 8=0 any=0 0=0 patience=0"},
		"held":          {lease(7, time.Hour), "open=1 7=1 8=0 any=1 0=0 patience=9"},
		"expired":       {lease(7, 0), "open=1 7=0 8=0 any=0 0=0 patience=9"},
		"revoked":       {lease(0, time.Hour), "open=1 7=0 8=0 any=0 0=0 patience=9"},
		"too short":     {lease(7, time.Hour)[:8*(3+slots)], "open=0 7=0 8=0 any=0 0=0 patience=0"},
	} {
		if err := os.WriteFile(file, c.content, 0o600); err != nil {
			t.Fatal(err)
		}
		cmd := exec.Command("true")
		cmd.Env = []string{"LD_PRELOAD=" + module, "LEASE=" + file}
		if got, err := cmd.CombinedOutput(); err != nil || string(got) != c.want {
			t.Errorf("%s: got %q and error %v, want %q", name, got, err, c.want)
		}
	}
}
