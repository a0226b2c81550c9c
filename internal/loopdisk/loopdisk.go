// Package loopdisk gives tests a block device that can hang, as one does when its SAN or its controller stops
// answering. The device is a loop device whose image lies on a second, outer file system. Freezing the outer file
// system blocks all writes to the device, and the processes that wait for them cannot be killed.
//
// The package needs Linux, root, util-linux and e2fsprogs.
package loopdisk

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/platform"
)

// Disk is an ext4 file system on a device that can hang.
type Disk struct {
	Dir     string // the mount point
	Scratch string // a directory for the outer file system and its image, which the caller deletes
}

// Check returns an error if this process cannot create a Disk.
func Check() error {
	if os.Geteuid() != 0 {
		return errors.New("a loop device needs root")
	}
	_, noDevices := os.Stat("/dev/loop-control")
	_, noMkfs := exec.LookPath("mkfs.ext4")
	_, noFreeze := exec.LookPath("fsfreeze")
	return errors.Join(noDevices, noMkfs, noFreeze)
}

// Mount creates and mounts an empty file system of the given size. The images are sparse. Call Unmount even if Mount
// has failed.
func (d Disk) Mount(bytes int64) error {
	if err := mountImage(filepath.Join(d.Scratch, "image"), d.outer(), 2*bytes); err != nil {
		return err
	}
	return mountImage(filepath.Join(d.outer(), "image"), d.Dir, bytes)
}

// Hang blocks the device until resume is called, which may be repeated. A child process holds the freeze, so the device
// also resumes if this process is killed.
func (d Disk) Hang() (resume func() error, err error) {
	// Without the first command, a missing mount would freeze the machine's own file system.
	const script = `mountpoint -q "$0"; fsfreeze --freeze "$0"; echo || :; read -r _ || :; fsfreeze --unfreeze "$0"`
	return d.freeze(script)
}

// Slow is like Hang, but lets the waiting writes pass once in each period.
func (d Disk) Slow(period time.Duration) (resume func() error, err error) {
	return d.freeze(fmt.Sprintf(`mountpoint -q "$0"; fsfreeze --freeze "$0"; echo || :
		until timeout %f cat; do fsfreeze --unfreeze "$0"; fsfreeze --freeze "$0"; done
		fsfreeze --unfreeze "$0"`, period.Seconds()))
}

// freeze runs a script that prints a line when it has frozen the device, and ends when its input does.
func (d Disk) freeze(script string) (resume func() error, err error) {
	cmd := exec.Command("sh", "-ec", "trap '' PIPE; "+script, d.outer())
	cmd.SysProcAttr = platform.OwnSession()
	input, inputErr := cmd.StdinPipe()
	output, outputErr := cmd.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, cmd.Start()); err != nil {
		return nil, err
	}
	resume = sync.OnceValue(func() error { return errors.Join(input.Close(), cmd.Wait()) })
	if _, err := output.Read(make([]byte, 1)); err != nil {
		return nil, fmt.Errorf("freeze %s: %w", d.outer(), errors.Join(err, resume()))
	}
	return resume, nil
}

// Unmount detaches both file systems. The kernel frees their devices when the last user has gone.
func (d Disk) Unmount() error {
	return errors.Join(run("umount", "--lazy", d.Dir), run("umount", "--lazy", d.outer()))
}

func (d Disk) outer() string { return filepath.Join(d.Scratch, "outer") }

func mountImage(image, dir string, bytes int64) error {
	err := errors.Join(os.MkdirAll(dir, 0o755), os.WriteFile(image, nil, 0o600), os.Truncate(image, bytes))
	if err != nil {
		return err
	}
	if err := run("mkfs.ext4", "-q", "-m", "0", "-E", "lazy_journal_init", image); err != nil {
		return err
	}
	if err := run("mount", "-o", "loop,noinit_itable", image, dir); err != nil {
		return err
	}
	return os.Remove(filepath.Join(dir, "lost+found"))
}

func run(program string, args ...string) error {
	cmd := exec.Command(program, args...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", cmd, err, out)
	}
	return nil
}
