package supervisor

import (
	"context"
	"os/exec"
	"syscall"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/process"
)

// launcher and serverProcess are all that a Storage uses of the operating system's processes. Real processes cannot run
// in virtual time, so the tests have a second implementation.

// launcher has the methods of process.Launcher.
type launcher interface {
	Delay() time.Duration
	Start(context.Context, *exec.Cmd) (serverProcess, error)
	Find() (serverProcess, error)
}

// serverProcess has the methods of process.Process.
type serverProcess interface {
	PID() int
	Exited() <-chan struct{}
	Running() bool
	Err() error
	Succeeded() bool
	State() process.State
	Stop(ctx context.Context, limit time.Duration) error
	Signal(syscall.Signal)
	Kill()
}

// osLauncher implements launcher. It keeps a nil pointer from becoming a serverProcess that is not nil.
type osLauncher struct{ *process.Launcher }

func newOSLauncher(l *process.Launcher) launcher { return osLauncher{l} }

func (l osLauncher) Start(ctx context.Context, cmd *exec.Cmd) (serverProcess, error) {
	return asProcess(l.Launcher.Start(ctx, cmd))
}

func (l osLauncher) Find() (serverProcess, error) { return asProcess(l.Launcher.Find()) }

func asProcess(p *process.Process, err error) (serverProcess, error) {
	if p == nil {
		return nil, err
	}
	return p, err
}
