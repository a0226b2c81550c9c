package sim

import (
	"iter"

	"github.com/cairndb/cairn/internal/base"
)

// coroutine runs blocking code of the product inside the single-threaded simulation. The code is suspended wherever it
// would block, and resumes when the response arrives. A crash may therefore happen between any two steps.
type coroutine struct {
	gateway  *gateway
	keyspace base.KeyspaceID
	caller   *call  // nil if no client waits
	name     string // labels the coroutine in Result.Seen, for example "transactions"

	// await suspends the coroutine, and starts a step that calls resume once. It returns false if the process has
	// ended.
	await func(step func(resume func())) bool
}

// startCoroutine runs do as a coroutine. When do has finished, the function that it returned is called outside the
// coroutine. That call is skipped if the process ends first.
func (g *gateway) startCoroutine(ks base.KeyspaceID, caller *call, name string, do func(*coroutine) (then func())) {
	co := &coroutine{gateway: g, keyspace: ks, caller: caller, name: name}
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
