//go:build servers

package postgres_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

// page runs the sh blocks of a page of the documentation, one after the other.
type page struct {
	*cluster
	blocks []string
	env    []string
}

var shellBlock = regexp.MustCompile("(?s)```sh\n(.*?)```")

// remoteShell stands in for ssh and systemd. A remote command runs here, on the files of its machine.
const remoteShell = `
ssh() (
	machine=$1 dir=$PWD/$1
	shift
	eval "$(sed "s|/var/lib/cairn-postgres|$dir/pg|g; s|/var/lib/cairn|$dir/cairn|g; s|/etc/cairn|$dir|g" <<<"$*")"
)
systemctl() { echo "$machine $1" >&3; read -r <&4; }
`

// openPage reads a page, and replaces example values, which are given in pairs. The test must run all its blocks.
func (c *cluster) openPage(path string, host *machine, replacements ...string) *page {
	text, err := os.ReadFile(filepath.Join("../../docs", path))
	c.Must(err)
	p := &page{cluster: c, env: []string{
		"PATH=" + tools + ":" + *binDir + ":" + os.Getenv("PATH"), "CAIRN_HOST=" + host.Host(),
		"PGPORT=6432", "PGDATABASE=postgres", "PGUSER=" + superuser(),
	}}
	for _, m := range shellBlock.FindAllStringSubmatch(string(text), -1) {
		p.blocks = append(p.blocks, strings.NewReplacer(replacements...).Replace(m[1]))
	}
	c.Cleanup(func() {
		if len(p.blocks) > 0 && !c.Failed() {
			c.Errorf("%s: these commands were not run: %q", path, p.blocks)
		}
	})
	return p
}

// next runs the next block, whose commands must all succeed, and checks its output. It calls systemctl for each use of
// that program.
func (p *page) next(systemctl func(machine, verb string), want ...string) {
	p.Helper()
	ctx, cancel := context.WithTimeout(p.Context(), patience)
	defer cancel()
	requests, requestWriter, err := os.Pipe()
	p.Must(err)
	defer requests.Close()
	replyReader, replies, err := os.Pipe()
	p.Must(err)
	defer replies.Close()
	var out strings.Builder
	cmd := exec.CommandContext(ctx, "bash", "-ec", remoteShell+p.blocks[0])
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = p.Dir, append(os.Environ(), p.env...), &out, &out
	cmd.ExtraFiles, cmd.SysProcAttr = []*os.File{requestWriter, replyReader}, &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	start := time.Now()
	p.Must(errors.Join(cmd.Start(), requestWriter.Close(), replyReader.Close()))
	for lines := bufio.NewScanner(requests); lines.Scan(); fmt.Fprintln(replies) {
		machine, verb, _ := strings.Cut(lines.Text(), " ")
		systemctl(machine, verb)
	}
	err = cmd.Wait()
	p.Logf("at %s, in %.1f s:\n%s%s", start.Format(time.TimeOnly), time.Since(start).Seconds(), p.blocks[0], &out)
	p.blocks = p.blocks[1:]
	p.Must(errors.Join(err, rig.Contains(out.String(), want...)))
}

// wantRefusal runs a command of cairn that must fail for a reason.
func (c *cluster) wantRefusal(command, reason string) {
	c.Helper()
	_, err := c.Try(strings.Fields(command)...)
	c.Must(rig.Contains(fmt.Sprint(err), reason))
}
