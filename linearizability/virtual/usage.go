package virtual

import "runtime"

// collector measures the heap for the goroutines of a simulation, in which runtime.GC has no effect.
type collector struct {
	requests chan struct{}
	results  chan uint64
}

// startCollector must be called outside of the simulation.
func startCollector() collector {
	c := collector{make(chan struct{}), make(chan uint64)}
	go func() {
		for range c.requests {
			var stats runtime.MemStats
			runtime.GC()
			runtime.ReadMemStats(&stats)
			c.results <- stats.HeapAlloc
		}
	}()
	return c
}

// LiveHeap returns the bytes that all processes together keep reachable, without the content of files. That includes
// processes that have ended, and everything in a sync.Pool. The result is not deterministic.
//
// LiveHeap first makes all writes durable, as a real kernel does within a minute. The disks would otherwise remember
// how to undo them, even for files that were deleted.
func (w *World) LiveHeap() (bytes int) {
	const pointerBytes = 8
	k := w.kernel
	k.whenIdle(func() {
		for _, m := range k.machines {
			m.disk.writeBack()
		}
		k.collector.requests <- struct{}{}
		bytes = int(<-k.collector.results) - k.root.memory()
		bytes -= cap(k.descriptors) * pointerBytes // the number of a descriptor is never used again
	})
	return bytes
}

// memory returns the memory for the content of a file or a tree.
func (n *inode) memory() int {
	bytes := cap(n.data)
	for _, child := range n.entries {
		bytes += child.memory()
	}
	return bytes
}

// Usage returns the number of goroutines, and of open files and sockets, in the machine's running processes.
func (m *Machine) Usage() (goroutines, descriptors int) {
	for _, p := range m.kernel.processes {
		if p.machine == m && !p.hasEnded() {
			goroutines += patched.goroutines(&p.schedule)
		}
	}
	for _, d := range m.kernel.descriptors {
		if d != nil && d.owner.machine == m {
			descriptors++
		}
	}
	return goroutines, descriptors
}
