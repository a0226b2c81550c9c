package cluster

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"
)

func TestUsageGrowsWithWork(t *testing.T) {
	for name, read := range map[string]func() (float64, error){"process": OwnCPUSeconds, "machine": MachineCPUSeconds} {
		first, err := read()
		deadline := time.Now().Add(time.Minute)
		for last := first; last <= first; last, err = read() {
			if err != nil || time.Now().After(deadline) {
				t.Fatalf("%s: got a CPU time of %v s and error %v, want more than %v s", name, last, err, first)
			}
		}
	}
	usage, err := UsageOf(os.Getpid())
	if err != nil || usage.Anonymous == 0 || usage.Anonymous > usage.Resident || usage.Resident > usage.PeakResident {
		t.Errorf("got %+v and error %v, want 0 < Anonymous <= Resident <= PeakResident", usage, err)
	}
}

func TestKilledProcessHasNoUsage(t *testing.T) {
	p, err := StartProcess(exec.Command("sleep", "600"), filepath.Join(t.TempDir(), "sleep.log"))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := p.CPUSeconds(); err != nil {
		t.Errorf("got error %v for a running process", err)
	}
	p.Kill()
	if _, err := UsageOf(p.PID()); err == nil || p.Err() == nil {
		t.Errorf("got errors %v and %v after Kill, want two errors", err, p.Err())
	}
}
