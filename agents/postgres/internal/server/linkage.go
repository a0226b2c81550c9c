package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"

	"github.com/cairndb/cairn/shard/supervisor/process"
)

var missingDependency = regexp.MustCompile(`(\S+) => not found`)

// CheckLinkage returns why the server could not load a library that exists, as the end of a sentence, or "". It asks
// ldd, because a damaged library can crash the server that loads it. Without ldd, it only opens the file.
func (s Server) CheckLinkage(ctx context.Context, path string) string {
	f, err := os.Open(path)
	if err != nil {
		return fmt.Sprint("cannot be read: ", errors.Unwrap(err))
	}
	_ = f.Close() // nothing was written
	cmd := process.Command(ctx, "ldd", path)
	cmd.Env = environment()
	cmd.WaitDelay = outputWait
	out, err := cmd.Output()
	// The ldd of musl also fails for the symbols that only the server has.
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.Exited() && !strings.Contains(string(out), "=>") {
		return "is damaged, or was built for another kind of machine"
	}
	// The server's program may have found a dependency on a path that ldd does not search.
	loaded, _ := os.ReadFile(fmt.Sprintf("/proc/%d/maps", s.ReadPIDFile().PID))
	for _, m := range missingDependency.FindAllStringSubmatch(string(out), -1) {
		if !strings.Contains(string(loaded), "/"+m[1]) {
			return "needs " + m[1] + ", which is not installed"
		}
	}
	return ""
}
