package suite

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"slices"
	"syscall"

	"github.com/cairndb/cairn/internal/platform"
)

// sandboxScript is the first process of new namespaces. When it ends, the kernel removes their processes, networks,
// mounts and shared memory, even if the benchmark was killed. The shell also reaps orphans at once: a killed PostgreSQL
// server that remains a zombie would delay its own restart.
const sandboxScript = `set -e
trap : INT
mkdir -p /run/netns
mount -t tmpfs netns /run/netns
mount -t tmpfs shm /dev/shm
ip link set lo up
"$@"
exit`

const sandboxVariable = "BENCH_IN_SANDBOX"

func inSandbox() bool { return os.Getenv(sandboxVariable) != "" }

// runInSandbox builds the given programs, and then runs this program again in new namespaces.
func runInSandbox(ctx context.Context, programs []string) error {
	if os.Geteuid() != 0 {
		return errors.New("this suite requires root, because it creates namespaces")
	}
	for _, program := range programs {
		if _, err := Build(ctx, program); err != nil {
			return err
		}
	}
	self, err := os.Executable()
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, "unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--net", "--ipc")
	cmd.Args = slices.Concat(cmd.Args, []string{"sh", "-c", sandboxScript, "sh", self}, os.Args[1:])
	cmd.Env = append(os.Environ(), sandboxVariable+"=1", "NO_PROXY=*")
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	cmd.SysProcAttr = platform.DependentChild()
	// Interrupt the suite instead of killing it, so that it prints what it has measured.
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGINT) }
	return cmd.Run()
}
