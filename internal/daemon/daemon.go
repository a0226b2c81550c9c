// Package daemon keeps a server process running when its terminal is closed, when it is asked to reload, or when its
// log is not read. It changes settings of the whole process, so only commands use it.
package daemon

import (
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc/grpclog"

	"github.com/cairndb/cairn/internal/logqueue"
)

// lastLineTimeout is how long a blocked standard error delays the exit of a process that has failed.
const lastLineTimeout = 3 * time.Second

// Start returns a logger that never blocks, and makes it the default of packages slog and log. From then on the process
// survives SIGHUP and SIGPIPE. Call stop before the process exits: it writes the queued lines, and discards later ones.
func Start(h slog.Handler) (log *slog.Logger, stop func()) {
	queue := logqueue.New(h)
	log = slog.New(queue)
	slog.SetDefault(log)
	// Handle the signals instead of ignoring them, because child processes would inherit an ignored signal.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	hangups := make(chan os.Signal, 1)
	signal.Notify(hangups, syscall.SIGHUP)
	go func() {
		for range hangups {
			log.Info("ignoring SIGHUP: SIGTERM stops this process")
		}
	}()
	return log, func() {
		queue.Close()
		signal.Stop(hangups)
		close(hangups)
	}
}

// Flush writes the queued lines of a logger from Start. Call it before the process is replaced.
func Flush(log *slog.Logger) { logqueue.New(log.Handler()).Flush() }

// PrintError prints the error with which a process exits. It gives up if w blocks, so that the process can exit.
func PrintError(w io.Writer, program string, err error) {
	printed := make(chan struct{})
	go func() {
		defer close(printed)
		fmt.Fprintf(w, "%s: %v\n", program, err)
	}()
	select {
	case <-printed:
	case <-time.After(lastLineTimeout):
	}
}

// RouteGRPCLog sends gRPC's errors to the default logger instead of the standard error, unless the user has configured
// gRPC's log with GRPC_GO_LOG_SEVERITY_LEVEL. Call it before any use of gRPC.
func RouteGRPCLog() {
	if os.Getenv("GRPC_GO_LOG_SEVERITY_LEVEL") == "" {
		grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, grpcErrors{}))
	}
}

type grpcErrors struct{}

func (grpcErrors) Write(line []byte) (int, error) {
	slog.Error("gRPC reports an error", "error", strings.TrimSpace(string(line)))
	return len(line), nil
}
