package enginetest

import (
	"fmt"
	"sync"
	"testing"

	"github.com/cairndb/cairn/kv/engine"
)

// CrashStore is a new, empty engine whose crashes are simulated.
type CrashStore struct {
	Engine engine.Engine
	// BetweenSteps, if not nil, is called between two steps, and may take crash images.
	BetweenSteps func()
}

// Image is the content of the disk after a simulated crash. Calling it opens an engine on that content.
type Image func() (engine.Engine, error)

// RunCrash runs a sequence of batches, ingestions and flushes. The engine returned by open calls crash, from any
// goroutine, to take an image at each possible crash. RunCrash then opens all images. Each must have the exact state
// after one of the steps: not older than the last step that was reported as durable, and not newer than the last one
// that was started.
func RunCrash(t *testing.T, open func(t *testing.T, crash func(take func() Image)) CrashStore) {
	s := &crashRun{}
	c := open(t, s.crash)
	s.run(t, c)
	must(t, c.Engine.Close())
	if len(s.images) < len(s.states) {
		t.Fatalf("got only %d images of %d steps", len(s.images), len(s.states))
	}
	for i, image := range s.images {
		e, err := image.open()
		if err != nil {
			t.Fatalf("opening image %d: %v", i, err)
		}
		got := dump(t, e)
		must(t, e.Close())
		if !s.matchesStep(got, image.durable, image.started) {
			t.Fatalf(
				"image %d: got %q, want the state of a step between the last durable one\n%q\nand the last started one\n%q",
				i, got, s.states[image.durable], s.states[image.started])
		}
	}
	t.Logf("%d images of %d steps", len(s.images), len(s.states)-1)
}

type crashRun struct {
	states []string // state after each step; the first is empty

	mu      sync.Mutex
	durable int // last step that is known to be durable
	started int // last step that was started
	images  []crashImage
}

type crashImage struct {
	open             Image
	durable, started int
}

// crash takes an image. It holds the lock meanwhile, so that the image matches the recorded step numbers.
func (s *crashRun) crash(take func() Image) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.images = append(s.images, crashImage{take(), s.durable, s.started})
}

// matchesStep reports whether content is the state after one of the steps in [from, to].
func (s *crashRun) matchesStep(content string, from, to int) bool {
	for _, state := range s.states[from : to+1] {
		if state == content {
			return true
		}
	}
	return false
}

func (s *crashRun) run(t *testing.T, c CrashStore) {
	const rounds = 3
	s.states = []string{""}
	step := func(durable bool, f func()) {
		s.mu.Lock()
		s.started++
		s.mu.Unlock()
		f()
		s.states = append(s.states, dump(t, c.Engine))
		s.mu.Lock()
		if durable {
			s.durable = s.started
		}
		s.mu.Unlock()
		if c.BetweenSteps != nil {
			c.BetweenSteps()
		}
	}
	for i := range rounds {
		n := fmt.Sprint(i)
		step(unsynced, func() { write(t, c.Engine, unsynced, "a=1."+n, "b"+n+"=1") })
		step(unsynced, func() { write(t, c.Engine, unsynced, "a=2."+n, "m"+n+"=2") })
		step(synced, func() { write(t, c.Engine, synced, "z=3."+n) })
		step(unsynced, func() { write(t, c.Engine, unsynced, "a=4."+n, "-[m,m0)") })
		// An ingestion that does not overlap the memtable, and later one that does.
		step(synced, func() {
			paths := []string{writeTable(t, c.Engine, "q"+n, "q=5."+n, "r=5")}
			must(t, c.Engine.Ingest(paths, engine.Span{Start: []byte("q"), End: []byte("s")}))
		})
		step(unsynced, func() { write(t, c.Engine, unsynced, "a=6."+n, "-z") })
		step(synced, func() {
			must(t, c.Engine.Ingest([]string{
				writeTable(t, c.Engine, "a"+n, "-[a,b)", "a=7."+n), writeTable(t, c.Engine, "m"+n, "m9=7"),
			}, engine.Span{Start: []byte("m"), End: []byte("n")}))
		})
		step(unsynced, func() { write(t, c.Engine, unsynced, "c=8."+n) })
		step(unsynced, func() { must(t, c.Engine.Flush()) })
	}
}
