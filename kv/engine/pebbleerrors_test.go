package engine

import (
	"errors"
	"strings"
	"syscall"
	"testing"
)

// TestFullDiskAdviceAppearsOnce: an error of background work is translated when it stops the engine, and again when
// opening the store returns it.
func TestFullDiskAdviceAppearsOnce(t *testing.T) {
	err := openError("store", wrap("store", syscall.ENOSPC))
	if !errors.Is(err, syscall.ENOSPC) || strings.Count(err.Error(), "free disk space") != 1 {
		t.Errorf("got error %q, want ENOSPC with the advice once", err)
	}
}
