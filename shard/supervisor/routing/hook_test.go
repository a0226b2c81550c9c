package routing

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"syscall"
	"testing"
	"time"
)

// startTestHook returns a queue whose command runs the variable DO, in a directory with the named pipe "pipe".
func startTestHook(t *testing.T, timeout time.Duration) (*hookQueue, <-chan error) {
	t.Chdir(t.TempDir())
	if err := syscall.Mkfifo("pipe", 0o600); err != nil {
		t.Fatal(err)
	}
	results := make(chan error, 2*maxPendingHooks)
	return startHook(hookConfig{
		Command: `eval "$DO"`,
		Timeout: timeout,
		Report:  func(err error) { results <- err },
		Logger:  slog.New(slog.DiscardHandler),
	}), results
}

func TestHungCommandBlocksNoCallerAndOrderIsKept(t *testing.T) {
	q, _ := startTestHook(t, time.Hour)
	ctx, withdraw := context.WithCancel(t.Context())
	q.Add(ctx, "DO=sleep 3600 >pipe & wait")
	pipe, err := os.Open("pipe") // returns when the command's child runs
	if err != nil {
		t.Fatal(err)
	}
	defer pipe.Close()
	for i := range 10 {
		q.Add(t.Context(), fmt.Sprintf("DO=printf %d >>log", i))
	}
	q.Add(ctx, "DO=printf withdrawn >>log")
	withdraw()
	if _, err := io.ReadAll(pipe); err != nil { // returns when the child is dead
		t.Fatal(err)
	}
	q.Close()
	const want = "3456789"
	if got, err := os.ReadFile("log"); string(got) != want {
		t.Errorf("got the events %q (%v), want the newest ones, %q", got, err, want)
	}
}

func TestTimeoutKillsCommand(t *testing.T) {
	q, results := startTestHook(t, 10*time.Millisecond)
	defer q.Close()
	q.Add(t.Context(), "DO=trap '' TERM; sleep 3600")
	if got, want := fmt.Sprint(<-results), "it was killed after 10ms"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestFailureIsReportedAndNextEventRuns(t *testing.T) {
	q, results := startTestHook(t, time.Hour)
	defer q.Close()
	q.Add(t.Context(), "DO=exit 3")
	q.Add(t.Context(), "DO=true")
	if got, want := fmt.Sprint(<-results, <-results), "exit status 3 <nil>"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
