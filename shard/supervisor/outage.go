package supervisor

import "time"

// outage is what the kit knows about a server that does not work, although the kit has tried to restart it. Unlike a
// failure, an outage outlasts Follow, so that the copy does not seem to recover each time that Cairn calls it.
type outage struct {
	reason  string // why the copy is Down, or ""
	isStuck bool   // the follower has not replicated for a long time, through its own fault
	// cannotSave reports that the follower has failed to set its diverged records aside.
	cannotSave bool

	startedAt time.Time // of the present server
	crashes   int       // the servers in a row that have answered, and have then exited within stableAfter

	loading      Progress // of the present server; zero once it has answered
	loadedBefore int64    // the most that an earlier server has loaded, since one has last answered
}

func (o *outage) onStart(now time.Time) {
	o.startedAt = now
	o.loadedBefore = max(o.loadedBefore, o.loading.Done)
	o.loading = Progress{}
}

// onLoading ends the outage if the server gets further than those before it.
func (o *outage) onLoading(p Progress) {
	o.loading = Progress{Done: max(p.Done, 1), Total: p.Total}
	if o.loading.Done > o.loadedBefore && !o.isCrashLoop() {
		o.reason = ""
	}
}

// onAnswer ends the outage, unless the servers before this one have also answered at first.
func (o *outage) onAnswer(now time.Time) {
	o.loading, o.loadedBefore = Progress{}, 0
	if now.Sub(o.startedAt) >= stableAfter {
		o.crashes = 0
	}
	if !o.isCrashLoop() {
		o.reason = ""
	}
}

// onCrash records the exit of a server that has answered.
func (o *outage) onCrash(now time.Time, cause error) {
	if now.Sub(o.startedAt) < stableAfter {
		o.crashes++
	}
	if o.isCrashLoop() {
		o.reason = "the server keeps crashing: " + cause.Error()
	}
}

func (o *outage) isCrashLoop() bool { return o.crashes > maxFailedStarts }
