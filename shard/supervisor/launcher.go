package supervisor

import (
	"context"
	"os/exec"
	"time"
)

// launcher and process are all that a Storage uses of the operating system's processes. Real processes cannot run in
// virtual time, so the tests have a second implementation.

// launcher has the methods of Launcher.
type launcher interface {
	Delay() time.Duration
	Start(context.Context, *exec.Cmd) (process, error)
	Find() (process, error)
}

// process has the methods of Process.
type process interface {
	PID() int
	Exited() <-chan struct{}
	Running() bool
	Err() error
	Succeeded() bool
	State() ProcessState
	Stop(ctx context.Context, limit time.Duration) error
	Kill()
}

// osLauncher implements launcher. It keeps a nil *Process from becoming a process that is not nil.
type osLauncher struct{ *Launcher }

func newOSLauncher(l *Launcher) launcher { return osLauncher{l} }

func (l osLauncher) Start(ctx context.Context, cmd *exec.Cmd) (process, error) {
	return asProcess(l.Launcher.Start(ctx, cmd))
}

func (l osLauncher) Find() (process, error) { return asProcess(l.Launcher.Find()) }

func asProcess(p *Process, err error) (process, error) {
	if p == nil {
		return nil, err
	}
	return p, err
}
