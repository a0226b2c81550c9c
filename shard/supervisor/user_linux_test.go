package supervisor

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
)

// becomeUser cannot be undone, so it runs in a child process, which gets the agent's directory in this variable.
const directoryVariable = "CAIRN_TEST_DIRECTORY"

func TestRootFollowsOnlyItsOwnLinks(t *testing.T) {
	if dir := os.Getenv(directoryVariable); dir != "" {
		_ = (&Config{Directory: dir, User: "daemon"}).becomeUser() // the user has no access to the test's directory
		return
	}
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: needs root")
	}
	const user = 12345
	for _, c := range []struct {
		directory string
		given     string // the directory that must change its owner, if any
	}{
		{"new/agent", "new/agent"},
		{"home/agent", "home/agent"},
		{"link-of-root", "etc"},
		{"link-of-root/agent", "etc/agent"},
		{"link-to-missing-volume", ""},
		{"link-of-user", ""},
		{"home/link-of-user", ""},
		{"home/link-of-user/cron.d", ""},
		{"home/link-of-user/agent", ""},
		{"home/link-of-root", ""}, // the user can rename it
	} {
		root := t.TempDir()
		path := func(name string) string { return filepath.Join(root, name) }
		err := errors.Join(os.MkdirAll(path("etc/cron.d"), 0o755), os.Mkdir(path("home"), 0o755),
			os.Chown(path("home"), user, user), os.Symlink("etc/missing", path("link-to-missing-volume")))
		for link, owner := range map[string]int{"link-of-root": 0, "link-of-user": user} {
			for _, name := range []string{link, "home/" + link} {
				err = errors.Join(err, os.Symlink(path("etc"), path(name)), os.Lchown(path(name), owner, owner))
			}
		}
		child := exec.Command(os.Args[0], "-test.run", "^"+t.Name()+"$")
		child.Env = append(os.Environ(), directoryVariable+"="+path(c.directory))
		if err := errors.Join(err, child.Start()); err != nil {
			t.Fatal(err)
		}
		_ = child.Wait() // as another user, it cannot write its coverage
		for _, name := range []string{"new/agent", "home/agent", "etc", "etc/agent", "etc/cron.d", "etc/missing"} {
			var file syscall.Stat_t
			if got := syscall.Stat(path(name), &file) == nil && file.Uid != 0; got != (name == c.given) {
				t.Errorf("directory %s: got that %s was given away: %t", c.directory, name, got)
			}
		}
	}
}
