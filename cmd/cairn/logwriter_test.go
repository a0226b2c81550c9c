package main

import (
	"log/slog"
	"strings"
	"testing"
)

func TestMutedLogDiscardsLines(t *testing.T) {
	var out strings.Builder
	w := &logWriter{w: &out}
	log := slog.New(slog.NewTextHandler(w, nil))
	log.Info("before")
	w.mute()
	log.Info("after")
	if got, want := out.String(), "msg=before\n"; !strings.HasSuffix(got, want) {
		t.Errorf("got %q, want the suffix %q", got, want)
	}
}
