package sim

import (
	"iter"

	"github.com/cairndb/cairn/internal/base"
)

// coroutine runs code of the product that expects a goroutine that may block. It resumes when a response arrives, so a
// crash may happen between any two steps.
type coroutine struct {
	g      *gateway
	ks     base.KeyspaceID
	caller *call  // nil if no client waits
	name   string // of what it does, in the plural

	// await suspends the coroutine, and starts a step that calls resume once. It returns false if the process has
	// ended.
	await func(step func(resume func())) bool
}

// startCoroutine runs do as a coroutine, and then the function that do returns, unless the process ends first.
func (g *gateway) startCoroutine(ks base.KeyspaceID, caller *call, name string, do func(*coroutine) (then func())) {
	co := &coroutine{g: g, ks: ks, caller: caller, name: name}
	var then, resume func()
	next, stop := iter.Pull(func(yield func(func(resume func())) bool) {
		co.await = yield
		then = do(co)
	})
	g.coroutines[co] = stop
	resume = func() {
		if step, more := next(); more {
			step(resume)
			return
		}
		delete(g.coroutines, co)
		then()
	}
	resume()
}

// stopCoroutines ends all coroutines when the process ends.
func (g *gateway) stopCoroutines() {
	for _, stop := range g.coroutines {
		stop()
	}
	clear(g.coroutines)
}
