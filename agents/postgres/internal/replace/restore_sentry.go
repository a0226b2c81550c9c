package replace

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// sentry ends a program that writes to the staged data when a disk is nearly full, or when the agent dies. It is a
// shell in the program's process group, so it also works while the agent is paused. A running agent acts earlier, in
// restore.watch, and reports the reason.
type sentry struct {
	script         string
	input, toShell *os.File
}

// sentryScript starts the sentry, and then becomes the program. So the program never runs without its sentry, and has
// no unknown child. The sentry reads descriptor 3, where a line dismisses it, and the end means that the agent is dead.
// Its parameters are: the directories, sentryBytes, sentryDivisor, the pause in seconds, and the signal.
const sentryScript = `
has_room() {
	set -- $(stat -f -c '%%a %%b %%S' %s)
	while [ $# -ge 3 ]; do
		if [ $(($1 * $3)) -lt %d ] && [ $(($1 * %d)) -lt $2 ]; then return 1; fi
		shift 3
	done
}
( {
	{ while has_room; do sleep %.3f; done; kill -s %s 0; } 3<&- &
	read -r line <&3 || kill -s %[5]s 0
	kill -s KILL $!
} >/dev/null 2>&1 & )
exec "$@" 3<&-`

// newSentry returns a sentry for one program. It watches the staged data, its tablespaces, and further directories.
// The caller must dismiss it when the program has exited.
func newSentry(data string, dirs []string, signal string) (*sentry, error) {
	pause := maxSentryPause
	dirs = append([]string{data, filepath.Dir(data)}, dirs...)
	for _, s := range disk.Measure(dirs, disk.Reserve) {
		pause = min(pause, time.Duration(1+s.Reserve/reserveBytesPerMillisecond)*time.Millisecond)
	}
	// The program may create links to tablespaces, so the shell looks for them each time.
	words := backup.ShellWords(dirs...) + " " + backup.ShellWords(data) + "/pg_tblspc/*/"
	s := &sentry{script: fmt.Sprintf(sentryScript, words, sentryBytes, sentryDivisor, pause.Seconds(), signal)}
	var err error
	s.input, s.toShell, err = os.Pipe()
	return s, err
}

// wrap makes a command start the sentry. The command must lead a new process group.
func (s *sentry) wrap(cmd *exec.Cmd) {
	cmd.Args = append([]string{"sh", "-c", s.script, "sh", cmd.Path}, cmd.Args[1:]...)
	cmd.Path = "/bin/sh"
	cmd.ExtraFiles = []*os.File{s.input}
}

func (s *sentry) dismiss() {
	_, err := fmt.Fprintln(s.toShell)
	_ = errors.Join(err, s.toShell.Close(), s.input.Close()) // none of them fails on an empty pipe that has a reader
}
