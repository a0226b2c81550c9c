package process

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Throttle limits the total rate of the processes that copy data, by suspending them with SIGSTOP. So a new limit
// reaches a tool that is already running, even one without an option for its rate. A process is never suspended for
// more than 2 s at a time, so its connections survive.
//
// The zero value has the default of the policy snapshot_rate. A Throttle is safe for concurrent use, and works only on
// Linux.
type Throttle struct {
	mu        sync.Mutex
	rate      int64     // bytes per second; 0 until SetLimit is called
	credit    int64     // bytes that may be copied before the next pause; negative after a burst
	settledAt time.Time // when credit was last updated
}

// Transfer describes a process that copies data. The Throttle counts all bytes that the process writes.
type Transfer struct {
	// Group makes the Throttle count the descendants of the process too, and suspend its whole process group.
	Group bool
	// Receivers is the number of machines that get each byte. 0 counts as 1.
	Receivers int
	// MayWait is optional. It reports whether a pause is harmless now, and is called before each. A transfer runs at
	// full speed while the log that piles up behind it threatens to end it. MayWait must not block.
	MayWait func() bool
	// OnProgress is optional. It receives the number of bytes written so far, and must not block.
	OnProgress func(written int64)
	// OnUnpaced is optional. Run calls it if the process cannot be observed, and therefore runs without a limit.
	OnUnpaced func(error)
}

// reaper is a shell script that kills a process group when its input ends, which happens when the agent dies.
const reaper = `read -r line; kill -KILL "-$0"`

// SetLimit sets the rate. Pass it that one of the shard.CopyRates which applies to the paced processes.
func (t *Throttle) SetLimit(bytesPerSecond int64) error {
	if bytesPerSecond <= 0 {
		return fmt.Errorf("invalid limit of %d bytes per second", bytesPerSecond)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.rate = bytesPerSecond
	return nil
}

// Limit returns the present limit. known is false until SetLimit has been called.
func (t *Throttle) Limit() (bytesPerSecond int64, known bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return cmp.Or(t.rate, base.SnapshotBytesPerSecond), t.rate != 0
}

// Run is like cmd.Run for a tool from Command, and paces the tool. The tool's children are killed when the tool or the
// agent exits: a child that was suspended could not notice either.
func (t *Throttle) Run(cmd *exec.Cmd, transfer Transfer) error {
	if err := cmd.Start(); err != nil {
		return err
	}
	pid := cmd.Process.Pid
	guard := exec.Command("/bin/sh", "-c", reaper, fmt.Sprint(pid))
	guard.SysProcAttr = platform.OwnSession()
	input, err := guard.StdinPipe()
	if err == nil {
		err = guard.Start()
	}
	if err != nil {
		return errors.Join(err, platform.Kill(-pid), cmd.Wait())
	}
	ctx, cancel := context.WithCancel(context.Background())
	var pacing sync.WaitGroup
	pacing.Go(func() {
		if err := t.Pace(ctx, pid, transfer); err != nil && transfer.OnUnpaced != nil {
			transfer.OnUnpaced(err)
		}
	})
	err = cmd.Wait()
	cancel()
	pacing.Wait()
	_ = input.Close() // it cannot fail
	_ = guard.Wait()  // it fails if the group is empty, as is usual
	return err
}

// Pace limits the rate of a process until that exits or ctx ends, and leaves it running. The process need not be a
// child of the agent. Pace counts the bytes since the start of the process. It fails if it cannot read that number.
func (t *Throttle) Pace(ctx context.Context, pid int, transfer Transfer) error {
	process, err := os.FindProcess(pid) // on Linux, the handle never refers to a later process with the same pid
	if err != nil {
		return err
	}
	defer process.Release()
	var counted, resumedAt int64 // the bytes that were written at the last reading, and when the last pause ended
	for process.Signal(syscall.Signal(0)) == nil {
		written, err := bytesWritten(pid, transfer.Group)
		if err != nil {
			if tasks.Wait(ctx, exitGrace) != nil || hasEnded(pid) {
				return nil
			}
			return fmt.Errorf("cannot measure the rate of process %d: %w", pid, err)
		}
		written = max(written, counted) // a reading may miss a child that is just exiting
		if transfer.OnProgress != nil {
			transfer.OnProgress(written)
		}
		mayWait := transfer.MayWait == nil || transfer.MayWait()
		var bytes int64
		if mayWait { // otherwise the other transfers would have to make up for this one
			bytes = (written - counted) * int64(max(transfer.Receivers, 1))
		}
		counted = written
		credit := t.settle(bytes)
		if credit < 0 && mayWait && written-resumedAt >= minStepBytes {
			transfer.signal(process, syscall.SIGSTOP)
			t.awaitCredit(ctx)
			transfer.signal(process, syscall.SIGCONT)
			resumedAt = written
		}
		// Look again before even the quickest process can have used up the credit.
		pause := min(max(time.Duration(credit/peakBytesPerMicrosecond)*time.Microsecond, minPacePoll), maxPacePoll)
		if tasks.Wait(ctx, pause) != nil {
			break
		}
	}
	return nil
}

// settle deducts copied bytes from the credit, adds what has accrued since the last call, and returns the result.
func (t *Throttle) settle(bytes int64) (credit int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now, rate := time.Now(), float64(cmp.Or(t.rate, base.SnapshotBytesPerSecond))
	accrued := float64(t.credit) + rate*now.Sub(t.settledAt).Seconds()
	t.credit = int64(min(accrued, rate*burstTime.Seconds())) - bytes
	t.credit = max(t.credit, -maxDebtBytes)
	t.settledAt = now
	return t.credit
}

// awaitCredit returns when the debt is paid, after maxPause, or when ctx ends.
func (t *Throttle) awaitCredit(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, maxPause)
	defer cancel()
	for credit := t.settle(0); credit < 0 && ctx.Err() == nil; credit = t.settle(0) {
		rate, _ := t.Limit()
		_ = tasks.Wait(ctx, min(time.Duration(-credit)*time.Second/time.Duration(rate)+minPacePoll, maxPacePoll))
	}
}

// signal ignores errors, because the process may have exited.
func (transfer Transfer) signal(process *os.Process, sig syscall.Signal) {
	if transfer.Group {
		_ = syscall.Kill(-process.Pid, sig)
	} else {
		_ = process.Signal(sig)
	}
}
