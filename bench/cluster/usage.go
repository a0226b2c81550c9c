package cluster

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// Usage is the resource usage of one or more processes. Sizes are in bytes.
type Usage struct {
	CPUSeconds   float64 // user and system time since the start
	Written      float64 // to the disk since the start, in whole pages
	Resident     float64
	Anonymous    float64 // resident memory that is not backed by a file
	PeakResident float64
}

// UsageOf returns the total usage of processes.
func UsageOf(pids ...int) (Usage, error) {
	var total Usage
	for _, pid := range pids {
		process, err := procfs.NewProc(pid)
		if err != nil {
			return Usage{}, err
		}
		var cpu unix.Timespec
		cpuErr := unix.ClockGettime(cpuClock(pid), &cpu)
		disk, diskErr := process.IO()
		memory, memoryErr := process.NewStatus()
		if err := errors.Join(cpuErr, diskErr, memoryErr); err != nil {
			return Usage{}, err
		}
		total.CPUSeconds += float64(cpu.Nano()) / 1e9
		total.Written += float64(disk.WriteBytes)
		total.Resident += float64(memory.VmRSS)
		total.Anonymous += float64(memory.RssAnon)
		total.PeakResident += float64(memory.VmHWM)
	}
	return total, nil
}

// cpuClock returns the ID of the CPU clock of a process, like clock_getcpuclockid(3). Unlike /proc, which counts in
// steps of 10 ms, the clock can time a single request.
func cpuClock(pid int) int32 {
	const scheduledTime = 2
	return int32(^pid<<3 | scheduledTime)
}

// OwnCPUSeconds returns the CPU time of this process.
func OwnCPUSeconds() (float64, error) {
	usage, err := UsageOf(os.Getpid())
	return usage.CPUSeconds, err
}

// MachineCPUSeconds returns the CPU time of the whole machine, including the time that its hypervisor has taken.
func MachineCPUSeconds() (float64, error) {
	kernel, err := procfs.NewDefaultFS()
	if err != nil {
		return 0, err
	}
	stat, err := kernel.Stat()
	cpu := stat.CPUTotal
	return cpu.User + cpu.Nice + cpu.System + cpu.IRQ + cpu.SoftIRQ + cpu.Steal, err
}

// TCPSegments returns the number of TCP segments that the machine has sent.
func TCPSegments() (float64, error) {
	self, err := procfs.Self()
	if err != nil {
		return 0, err
	}
	counters, err := self.Snmp()
	if counters.OutSegs == nil {
		return 0, cmp.Or(err, errors.New("the kernel does not count TCP segments"))
	}
	return *counters.OutSegs, nil
}

// DescribeMachine returns the number of cores, the versions of Linux and Go, and the current load.
func DescribeMachine() (string, error) {
	release, releaseErr := os.ReadFile("/proc/sys/kernel/osrelease")
	averages, loadErr := os.ReadFile("/proc/loadavg")
	lastMinute, _, _ := strings.Cut(string(averages), " ")
	text := fmt.Sprintf("%d cores, Linux %s, %s, load average %s",
		runtime.NumCPU(), bytes.TrimSpace(release), runtime.Version(), lastMinute)
	return text, errors.Join(releaseErr, loadErr)
}
