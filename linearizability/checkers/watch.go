package checkers

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/linearizability"
)

// watchCheck is the state of the check of one watch.
type watchCheck struct {
	*watches
	*watchLog
	startRevision    int64               // first revision of the watch; 0 if unknown
	lastRevision     int64               // highest revision of an event
	partial          bool                // the last response was a fragment of revision lastRevision
	progress         int64               // highest revision of a progress notification
	headerRevision   int64               // highest revision of a response
	received         map[change]bool     // received events with keys of the workload
	lastRevisionKeys map[change]struct{} // received keys of revision lastRevision, to find duplicates
	reportedKinds    map[string]bool     // kinds of errors that were reported: only the first of each kind is reported
}

// change identifies a change of a key.
type change struct {
	key string
	rev int64
}

func (o *watchCheck) report(kind, format string, args ...any) {
	if !o.reportedKinds[kind] {
		o.reportedKinds[kind] = true
		o.add(kind+": "+fmt.Sprintf(format, args...), o.op)
	}
}

// checkWatch checks a watch.
func (w *watches) checkWatch(f *watchLog) {
	o := &watchCheck{
		watches:          w,
		watchLog:         f,
		startRevision:    f.req.StartRevision,
		received:         map[change]bool{},
		lastRevisionKeys: map[change]struct{}{},
		reportedKinds:    map[string]bool{},
	}
	for i := range f.msgs {
		m := &f.msgs[i]
		o.checkMonotonic(m)
		switch m.Kind {
		case linearizability.Created:
			o.checkCreated(i, m)
		case linearizability.Events:
			o.checkResponse(m)
		case linearizability.Progress:
			if o.partial {
				o.report("not atomic", "a progress notification of revision %d interrupts revision %d",
					m.Revision, o.lastRevision)
			}
			o.progress = max(o.progress, m.Revision)
		case linearizability.Compacted:
			o.checkCompacted(m)
		}
	}
	o.checkMissing()
	if u := f.req.UntilRevision; f.op.Final && u > 0 && f.resp.Next <= u && f.resp.Compacted == 0 {
		o.report("not live", "did not reach revision %d in time, next revision is %d%s", u, f.resp.Next, reasonOf(f))
	}
}

// checkMonotonic checks that the revisions of responses do not decrease, and that no progress notification is below the
// received events or the start revision, since a client that resumed from such a notification would get old events.
func (o *watchCheck) checkMonotonic(m *linearizability.WatchMessage) {
	if m.Kind == linearizability.Compacted {
		return // the revision of a compaction is not the progress of the watch
	}
	if m.Revision < o.headerRevision {
		o.report("revision decreases", "a response at revision %d follows one at %d", m.Revision, o.headerRevision)
	}
	o.headerRevision = max(o.headerRevision, m.Revision)
	if at := max(o.lastRevision, o.startRevision-1); m.Kind == linearizability.Progress && m.Revision < at {
		o.report("progress decreases", "a notification of revision %d follows revision %d", m.Revision, at)
	}
}

func reasonOf(f *watchLog) string {
	if f.resp.Reason == "" {
		return ""
	}
	return ": " + f.resp.Reason
}

func (o *watchCheck) checkCreated(i int, m *linearizability.WatchMessage) {
	if i > 0 {
		o.report("created twice", "at revision %d", m.Revision)
	}
	if o.startRevision == 0 {
		o.startRevision = m.Revision + 1
	}
}

// checkResponse checks a response with events.
func (o *watchCheck) checkResponse(m *linearizability.WatchMessage) {
	for i := range m.Events {
		e := &m.Events[i]
		o.checkOrder(e, i == 0)
		o.checkEvent(e)
	}
	if len(m.Events) > 0 && m.Revision < o.lastRevision {
		o.report("header behind", "a response at revision %d has an event of revision %d", m.Revision, o.lastRevision)
	}
	if m.Fragment && !o.req.Fragment {
		o.report("not requested", "a fragment")
	}
	o.partial = m.Fragment
}

// checkOrder checks the revision of an event. first is set for the first event of a response.
func (o *watchCheck) checkOrder(e *linearizability.WatchEvent, first bool) {
	c := change{e.Key, e.Revision}
	switch _, twice := o.lastRevisionKeys[c]; {
	case e.Revision < o.startRevision:
		o.report("not resumable", "started at revision %d, but received %v", o.startRevision, e)
	case twice || o.received[c]:
		o.report("not unique", "%v was received twice", e)
	case e.Revision <= o.progress:
		o.report("early progress", "%v was received after a progress notification of revision %d", e, o.progress)
	case e.Revision < o.lastRevision:
		o.report("not ordered", "%v was received after revision %d", e, o.lastRevision)
	case e.Revision == o.lastRevision && first && !o.partial:
		o.report("not atomic", "%v was sent in another response than earlier events of its revision", e)
	}
	if e.Revision > o.lastRevision {
		o.lastRevision = e.Revision
		clear(o.lastRevisionKeys)
	}
	o.lastRevisionKeys[c] = struct{}{}
}

// checkEvent checks the content of an event.
func (o *watchCheck) checkEvent(e *linearizability.WatchEvent) {
	switch {
	case !o.containsKey(e.Key):
		o.report("outside of the span", "%v", e)
	case o.filtersOut(e.Deleted):
		o.report("not filtered", "%v", e)
	case e.Prev != nil && !o.req.PrevKv:
		o.report("not requested", "the previous version of %v", e)
	}
	if !strings.HasPrefix(e.Key, o.prefix) {
		return
	}
	o.received[change{e.Key, e.Revision}] = true
	i, ok := o.findVersion(e.Key, e.Revision)
	if !ok {
		return // impossible: gather has added all events
	}
	v := o.versions[e.Key][i]
	if v.deleted != e.Deleted || !e.Deleted && v.value != e.Value {
		o.add(fmt.Sprintf("wrong: received %v, want %s", e, v), v.op, o.op)
	}
	if !e.Deleted && (e.Version == 1) != (e.Create == e.Revision) {
		o.report("wrong", "%v is version %d, created at %d", e, e.Version, e.Create)
	}
	o.checkPrevKV(e, i)
}

func (v seenVersion) String() string {
	if v.deleted {
		return fmt.Sprintf("a deletion at %d", v.rev)
	}
	return fmt.Sprintf("%q at %d", v.value, v.rev)
}

// checkPrevKV checks the previous version of an event, which is the i-th change of its key.
func (o *watchCheck) checkPrevKV(e *linearizability.WatchEvent, i int) {
	if !o.req.PrevKv {
		return
	}
	var previous *seenVersion
	if i > 0 {
		previous = &o.versions[e.Key][i-1]
	}
	createsKey := !e.Deleted && e.Version == 1
	switch {
	case e.Prev != nil && createsKey:
		o.report("prev_kv", "%v created the key, but has a previous version", e)
	case e.Prev != nil && e.Prev.Revision >= e.Revision:
		o.report("prev_kv", "%v has a newer version as the previous one", e)
	case e.Prev != nil &&
		(previous == nil || previous.rev != e.Prev.Revision || previous.deleted || previous.value != e.Prev.Value):
		o.report("prev_kv", "%v: the previous version was %v", e, previous)
	case e.Prev != nil || o.mayBeCompacted(e.Revision, o.op): // the previous version may have been compacted
	case !createsKey:
		o.report("prev_kv", "%v has no previous version", e)
	case previous != nil && !previous.deleted && !o.mayHaveDeleted(e.Key, anyRevision, o.op):
		o.report("prev_kv", "%v was sent as a creation, but the previous version was %v", e, previous)
	}
}

// checkCompacted checks the cancelation of a watch because of a compaction.
func (o *watchCheck) checkCompacted(m *linearizability.WatchMessage) {
	at := max(o.startRevision, o.lastRevision, o.progress+1)
	switch {
	case !o.mayBeCompacted(m.Revision, o.op):
		o.report("not compacted", "history before revision %d was reported as compacted, but no client compacted it",
			m.Revision)
	case at >= m.Revision && o.startRevision > 0:
		o.report("not compacted", "history before revision %d was reported as compacted, but the watch is at %d",
			m.Revision, at)
	}
}

// checkMissing reports events that the watch should have received.
func (o *watchCheck) checkMissing() {
	end := max(o.lastRevision, o.progress)
	if o.partial {
		end = max(o.lastRevision-1, o.progress) // the rest of the revision was not received
	}
	if o.startRevision == 0 || end < o.startRevision {
		return
	}
	first, _ := slices.BinarySearch(o.keys, string(o.req.Key))
	for _, key := range o.keys[first:] {
		if !o.containsKey(key) {
			break
		}
		i, _ := o.findVersion(key, o.startRevision)
		for _, v := range o.versions[key][i:] {
			if v.rev > end {
				break
			}
			if !o.filtersOut(v.deleted) && !o.received[change{key, v.rev}] {
				kind := "not reliable"
				if v.rev > o.lastRevision {
					kind = "early progress"
				}
				o.reportMissing(kind, v, "reached revision %d from %d without %q: %v", end, o.startRevision, key, v)
			}
		}
	}
}

// reportMissing reports a missing event together with its write.
func (o *watchCheck) reportMissing(kind string, v seenVersion, format string, args ...any) {
	if !o.reportedKinds[kind] {
		o.reportedKinds[kind] = true
		o.add(kind+": "+fmt.Sprintf(format, args...), v.op, o.op)
	}
}

// containsKey reports whether the watch's span contains a key.
func (o *watchCheck) containsKey(key string) bool {
	end := spanEnd(o.req.Key, o.req.RangeEnd)
	return key >= string(o.req.Key) && (end == "" || key < end)
}

func (o *watchCheck) filtersOut(deleted bool) bool {
	return deleted && o.req.NoDelete || !deleted && o.req.NoPut
}
