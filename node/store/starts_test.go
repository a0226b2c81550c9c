package store

import (
	"errors"
	"strings"
	"testing"

	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/liveness"
)

// openLineage starts a node on its store. It returns the number of the start, and a function that asks a StartLog to
// admit it.
func openLineage(t *testing.T, eng engine.Engine) (incarnation uint64, check func(w *StartLog) error) {
	t.Helper()
	_, l, err := OpenIdentity(eng)
	if err != nil {
		t.Fatal(err)
	}
	return l.Count, func(w *StartLog) error { return w.Admit(3, l) }
}

// The node of the StartLog crashes right after it has admitted a start. It still recognizes a copy that was made before
// that start.
func TestStartLogRecognizesCopyAfterCrash(t *testing.T) {
	own, other := engine.NewMem(), engine.NewMem()
	w, err := OpenStartLog(own)
	if err != nil {
		t.Fatal(err)
	}
	if _, admit := openLineage(t, other); admit(w) != nil {
		t.Fatal("first start: got a refusal")
	}
	copied := other.Crash(0)
	count, admit := openLineage(t, other)
	if err := admit(w); err != nil {
		t.Fatal(err)
	}
	if w, err = OpenStartLog(own.Crash(0)); err != nil {
		t.Fatal(err)
	}
	if got := w.Newest(3); got.GetCount() != count {
		t.Errorf("after the crash: got start %v, want %d", got, count)
	}
	var missing *liveness.MissingStart
	if _, admit := openLineage(t, copied); !errors.As(admit(w), &missing) || missing.Start.Count != count {
		t.Errorf("copy with as many starts: got %v, want start %d missing", missing, count)
	}
	if _, admit := openLineage(t, other); admit(w) != nil {
		t.Error("next start of the original: got a refusal")
	}
}

func TestOutdatedStoreDoesNotOpen(t *testing.T) {
	eng := engine.NewMem()
	openLineage(t, eng)
	if err := MarkOutdated(eng, "it is an older copy"); err != nil {
		t.Fatal(err)
	}
	if _, _, err := OpenIdentity(eng.Crash(0)); err == nil || !strings.Contains(err.Error(), "older copy") {
		t.Errorf("got error %v, want the reason", err)
	}
}
