package start

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// The launcher writes the last line of the log, where operators look for the cause.
func TestLauncherPointsToTheNodesError(t *testing.T) {
	binaries := t.TempDir()
	if err := os.Mkdir(filepath.Join(binaries, cli.Version), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink("/bin/false", filepath.Join(binaries, cli.Version, "cairn")); err != nil {
		t.Fatal(err)
	}
	err := runLauncher(t.Context(), t.TempDir(), binaries, slog.New(slog.DiscardHandler))
	if want := "exit status 1; look for the cause above this line"; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got error %v, want %q", err, want)
	}
}

// The launcher cannot tell a finalized upgrade from other permanent failures, such as wrong permissions.
func TestPermanentFailureDoesNotSelectFailedBinary(t *testing.T) {
	store, binaries := t.TempDir(), t.TempDir()
	for _, v := range []string{"8.0.0", "8.1.0"} {
		if err := errors.Join(os.Mkdir(filepath.Join(binaries, v), 0o700),
			os.WriteFile(filepath.Join(binaries, v, "cairn"), []byte("#!/bin/sh\nexit 10\n"), 0o700)); err != nil {
			t.Fatal(err)
		}
	}
	if err := (launch{Binary: "8.0.0", Target: "8.1.0", Failure: "could not start 8.1.0"}).write(store); err != nil {
		t.Fatal(err)
	}
	err := runLauncher(t.Context(), store, binaries, slog.New(slog.DiscardHandler))
	if exit, ok := errors.AsType[*cli.ExitError](err); !ok || exit.Code != exitPermanent {
		t.Errorf("got error %v, want exit code %d", err, exitPermanent)
	}
	if l, err := readLaunch(store); err != nil || l.Binary != "8.0.0" || l.Former != "" {
		t.Errorf("got %+v and error %v, want binary 8.0.0 without a trial", l, err)
	}
}

func TestTrialTimeoutSparesChildThatRollsBack(t *testing.T) {
	started := launch{Binary: "1.3.0", Former: "1.2.0"}
	for now, want := range map[launch]bool{
		started:                            true,
		{Binary: "1.3.0"}:                  false,
		{Binary: "1.2.0", Former: "1.3.0"}: false,
	} {
		if got := stillOnTrial(started, now); got != want {
			t.Errorf("%+v: got on trial %t, want %t", now, got, want)
		}
	}
}

func TestLauncherReportsWhyItCannotWrite(t *testing.T) {
	for name, state := range map[string]launch{
		"returning to the former binary": {Binary: "8.0.0", Former: "7.0.0"},
		"retrying the new binary":        {Binary: "8.0.0", Target: "8.1.0", Failure: "could not start 8.1.0"},
	} {
		t.Run(name, func(t *testing.T) {
			store, binaries := t.TempDir(), t.TempDir()
			if err := errors.Join(state.write(store), os.Mkdir(filepath.Join(binaries, "8.0.0"), 0o700),
				os.WriteFile(binaryPath(binaries, "8.0.0"), []byte("#!/bin/sh\nexit 10\n"), 0o700)); err != nil {
				t.Fatal(err)
			}
			// Permissions would not stop root. With this path, reading works because launchFile removes the slashes,
			// but writing fails to create the directory.
			store += strings.Repeat("/", 4096)
			err := runLauncher(t.Context(), store, binaries, slog.New(slog.DiscardHandler))
			if !errors.Is(err, syscall.ENAMETOOLONG) {
				t.Errorf("got error %v, want the cause %q", err, syscall.ENAMETOOLONG)
			}
		})
	}
}
