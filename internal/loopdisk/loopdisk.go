// Package loopdisk gives tests a block device that can hang, as one does when its SAN or its controller stops
// answering. The device is a loop device whose image lies on a second, outer file system. Freezing the outer file
// system blocks all writes to the device, and the processes that wait for them cannot be killed. The device can also
// lose power, and be rolled back to a snapshot.
//
// The package needs Linux, root, util-linux and e2fsprogs.
package loopdisk

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/internal/platform"
)

// Disk is an ext4 file system on a device that can hang.
type Disk struct {
	Dir     string // the mount point
	Scratch string // a directory for the outer file system and its image, which the caller deletes
}

const mountOptions = "loop,noinit_itable"

// freezeScript begins with a check, because a missing mount would freeze the machine's own file system.
const freezeScript = `mountpoint -q "$0"; fsfreeze --freeze "$0"; echo || :; read -r _ || :; fsfreeze --unfreeze "$0"`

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
	if err := mountImage(filepath.Join(d.Scratch, "image"), d.outer(), 3*bytes); err != nil {
		return err
	}
	return mountImage(d.image(), d.Dir, bytes)
}

// Hang blocks the device until resume is called, which may be repeated. A child process holds the freeze, so the device
// also resumes if this process is killed.
func (d Disk) Hang() (resume func() error, err error) { return freeze(d.outer(), freezeScript) }

// Freeze is like Hang, but freezes the file system itself, as a volume manager does for a snapshot. That blocks every
// write, even one to the page cache or to a mapped file.
func (d Disk) Freeze() (resume func() error, err error) { return freeze(d.Dir, freezeScript) }

// Slow is like Hang, but lets the waiting writes pass once in each period.
func (d Disk) Slow(period time.Duration) (resume func() error, err error) {
	return freeze(d.outer(), fmt.Sprintf(`mountpoint -q "$0"; fsfreeze --freeze "$0"; echo || :
		until timeout %f cat; do fsfreeze --unfreeze "$0"; fsfreeze --freeze "$0"; done
		fsfreeze --unfreeze "$0"`, period.Seconds()))
}

// freeze runs a script that prints a line when it has frozen a file system, and ends when its input does.
func freeze(dir, script string) (resume func() error, err error) {
	cmd := exec.Command("sh", "-ec", "trap '' PIPE; "+script, dir)
	cmd.SysProcAttr = platform.OwnSession()
	input, inputErr := cmd.StdinPipe()
	output, outputErr := cmd.StdoutPipe()
	if err := errors.Join(inputErr, outputErr, cmd.Start()); err != nil {
		return nil, err
	}
	resume = sync.OnceValue(func() error { return errors.Join(input.Close(), cmd.Wait()) })
	if _, err := output.Read(make([]byte, 1)); err != nil {
		return nil, fmt.Errorf("freeze %s: %w", dir, errors.Join(err, resume()))
	}
	return resume, nil
}

// LosePower makes the file system fail, and discards all that it has not written to the device. The caller then ends
// the processes that use it, and calls Recover.
func (d Disk) LosePower() error {
	const (
		shutDown   = 0x8004587d // EXT4_IOC_SHUTDOWN
		noLogFlush = 2          // neither the data nor the journal is written
	)
	// Without this check, a missing mount would shut down the machine's own file system.
	if err := run("mountpoint", "-q", d.Dir); err != nil {
		return err
	}
	dir, err := os.Open(d.Dir)
	if err != nil {
		return err
	}
	return errors.Join(unix.IoctlSetPointerInt(int(dir.Fd()), shutDown, noLogFlush), dir.Close())
}

// Recover mounts what was on the device when it lost power. It mounts a copy, because a mount namespace of another
// process may keep the failed file system alive.
func (d Disk) Recover() error {
	if err := run("cp", "--sparse=always", d.image(), d.snapshot()); err != nil {
		return err
	}
	return d.RollBack()
}

// Snapshot saves the content of the disk, as a volume manager does. Writes wait meanwhile.
func (d Disk) Snapshot() error {
	const script = `mountpoint -q "$0"; fsfreeze --freeze "$0"; trap 'fsfreeze --unfreeze "$0"' EXIT
		cp --sparse=always "$1" "$2"`
	return run("sh", "-ec", script, d.Dir, d.image(), d.snapshot())
}

// RollBack replaces the disk by its snapshot. The processes that use the disk must have ended.
func (d Disk) RollBack() error {
	if err := errors.Join(run("umount", "--lazy", d.Dir), os.Rename(d.snapshot(), d.image())); err != nil {
		return err
	}
	return run("mount", "-o", mountOptions, d.image(), d.Dir)
}

// Fill creates a directory whose files take all free space of its file system, which need not be a Disk.
func Fill(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	const largestFile = 64 << 20
	for i, size := 0, int64(largestFile); size >= int64(os.Getpagesize()); i++ {
		f, err := os.Create(filepath.Join(dir, strconv.Itoa(i)))
		if err == nil {
			err = errors.Join(platform.Allocate(f, size), f.Close())
		}
		if errors.Is(err, unix.ENOSPC) {
			size /= 2
		} else if err != nil {
			return fmt.Errorf("fill %s: %w", dir, err)
		}
	}
	return nil
}

// Unmount detaches both file systems. The kernel frees their devices when the last user has gone.
func (d Disk) Unmount() error {
	return errors.Join(run("umount", "--lazy", d.Dir), run("umount", "--lazy", d.outer()))
}

func (d Disk) outer() string    { return filepath.Join(d.Scratch, "outer") }
func (d Disk) image() string    { return filepath.Join(d.outer(), "image") }
func (d Disk) snapshot() string { return filepath.Join(d.outer(), "snapshot") }

func mountImage(image, dir string, bytes int64) error {
	err := errors.Join(os.MkdirAll(dir, 0o755), os.WriteFile(image, nil, 0o600), os.Truncate(image, bytes))
	if err != nil {
		return err
	}
	if err := run("mkfs.ext4", "-q", "-m", "0", "-E", "lazy_journal_init", image); err != nil {
		return err
	}
	if err := run("mount", "-o", mountOptions, image, dir); err != nil {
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
