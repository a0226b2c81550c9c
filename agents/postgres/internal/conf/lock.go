package conf

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"syscall"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// The lock of the parameters
//
// ALTER SYSTEM reads AutoFile and PrivateFile, and replaces AutoFile some time later. If the agent changed the files in
// between, the statement would bring back the former parameters, or be lost itself. So the agent and the module both
// hold a lock on LockFile while they write. It is a lock of fcntl, which ends with its process, and names its holder.

// LockFile has no content. The module knows this path too.
const LockFile = PrivateFile + ".lock"

// ErrLocked means that an ALTER SYSTEM is in progress.
var ErrLocked = errors.New("ALTER SYSTEM is in progress")

// Lock keeps ALTER SYSTEM from running until the caller calls unlock. If a statement holds the lock, Lock returns
// ErrLocked, unless the change is urgent. A failover may depend on an urgent change, so Lock then waits, and ends a
// session that holds the lock after alterSystemWait. The lock does not exclude other goroutines of the agent.
func (a AutoConf) Lock(urgent bool, log *slog.Logger) (unlock func(), _ error) {
	f, err := os.OpenFile(a.server.Path(LockFile), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	err = syscall.FcntlFlock(f.Fd(), syscall.F_SETLK, &syscall.Flock_t{Type: syscall.F_WRLCK})
	if errors.Is(err, syscall.EAGAIN) || errors.Is(err, syscall.EACCES) {
		err = ErrLocked
		if urgent {
			err = awaitLock(f.Fd(), log)
		}
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("lock %s: %w", f.Name(), err), f.Close())
	}
	return func() { _ = f.Close() }, nil
}

// awaitLock needs no time limit. A session that was told to end keeps the lock only while it writes to the disk, and
// the agent is about to wait for the same disk.
func awaitLock(fd uintptr, log *slog.Logger) error {
	var terminator sync.WaitGroup
	defer terminator.Wait()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	terminator.Go(func() {
		for tasks.Wait(ctx, alterSystemWait) == nil {
			holder := syscall.Flock_t{Type: syscall.F_WRLCK}
			if syscall.FcntlFlock(fd, syscall.F_GETLK, &holder) == nil && holder.Pid > 0 {
				log.Warn("ending a session whose ALTER SYSTEM delays a change of the parameters", "pid", holder.Pid)
				server.ReadProcess(int(holder.Pid)).Terminate()
			}
		}
	})
	for {
		err := syscall.FcntlFlock(fd, syscall.F_SETLKW, &syscall.Flock_t{Type: syscall.F_WRLCK})
		if !errors.Is(err, syscall.EINTR) {
			return err
		}
	}
}
