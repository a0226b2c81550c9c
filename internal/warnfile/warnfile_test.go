package warnfile

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestReaderReportsContentAndSilence(t *testing.T) {
	path := filepath.Join(t.TempDir(), "warnings.json")
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		r := Watch(ctx, path)
		after := func(d time.Duration, want string) {
			t.Helper()
			time.Sleep(d)
			synctest.Wait()
			if got := fmt.Sprint(r.Warnings()); !strings.Contains(got, want) {
				t.Errorf("got %s, want %q in it", got, want)
			}
		}
		write := func(warnings ...Warning) {
			t.Helper()
			if err := Write(path, warnings); err != nil {
				t.Error(err)
			}
			if err := os.Chtimes(path, time.Now(), time.Now()); err != nil { // the file system has the real time
				t.Error(err)
			}
		}
		after(MaxAge/2, "[]")
		after(MaxAge, "no such file")
		write(Warning{Cause: "the Service is missing", Next: "create it"})
		after(2*readInterval, "the Service is missing")
		write()
		after(2*readInterval, "[]")
		after(MaxAge, "has not written")
		cancel()
		time.Sleep(readInterval)
	})
}
