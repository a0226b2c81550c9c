package process

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func appendToLog(t *testing.T, path, text string) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err == nil {
		_, err = f.WriteString(text)
		err = errors.Join(err, f.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
}

func TestRelayCopiesEachNewLineOnce(t *testing.T) {
	dir := t.TempDir()
	first, second := filepath.Join(dir, "0.log"), filepath.Join(dir, "1.log")
	appendToLog(t, first, strings.Repeat("from an earlier container\n", maxLogBytes/20))
	var out strings.Builder
	r := newLogRelay(filepath.Join(dir, "*.log"), &out)
	wantLines := func(want string) {
		t.Helper()
		out.Reset()
		r.copyNewLines()
		if got := out.String(); got != want {
			t.Fatalf("got %.80q, want %.80q", got, want)
		}
	}
	wantLines("")

	appendToLog(t, first, "whole\nhal")
	wantLines("whole\n")
	appendToLog(t, first, "f\n")
	wantLines("half\n")

	long := strings.Repeat("x", 3*relayLineBytes) + "\n"
	appendToLog(t, second, long)
	wantLines(long)

	appendToLog(t, first, "before the rotation\n")
	if err := RotateLog(first); err != nil {
		t.Fatal(err)
	}
	appendToLog(t, first, "after it\n")
	wantLines("before the rotation\nafter it\n")
	wantLines("")
}

func TestRelayCopiesLastLinesWhenItStops(t *testing.T) {
	path := filepath.Join(t.TempDir(), "server.log")
	lines := make(chan string, 1)
	stop := RelayLogs(path, channelWriter(lines))
	appendToLog(t, path, "shut down\n")
	stop()
	if got := <-lines; got != "shut down\n" {
		t.Errorf("got %q, want the last line", got)
	}
}

type channelWriter chan string

func (c channelWriter) Write(p []byte) (int, error) {
	c <- string(p)
	return len(p), nil
}
