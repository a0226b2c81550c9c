package console

import (
	"encoding/json"
	"math"
	"time"

	"github.com/cairndb/cairn/node/recorder"
)

// historyFile keeps the frames (the changes of the console's view) in a file, so that the history survives a restart. A
// reader has to start at a whole frame (one with all entries), so such a frame is written from time to time.
type historyFile struct {
	file      *recorder.Recorder
	lastWhole time.Time // when the last whole frame was written
}

// restore adds the frames of earlier runs to a history, followed by an empty view for the time when the node did not
// run.
func (a *historyFile) restore(h *history, now time.Time) {
	var last int64
	for r := range a.file.Read(now.Add(-historySpan-wholeInterval).UnixMicro(), math.MaxInt64) {
		var f frame
		if json.Unmarshal(r.Data, &f) == nil && (last != 0 || f.Whole) && last <= f.Time && f.Time <= now.UnixMilli() {
			h.add(encodedFrame{f.Time, r.Data})
			last = f.Time
		}
	}
	if last != 0 {
		gap := frame{Time: min(last+idleInterval.Milliseconds(), now.UnixMilli()), Whole: true}
		h.add(a.append(gap))
	}
}

// wholeDue reports whether the frame at this time has to be whole.
func (a *historyFile) wholeDue(now time.Time) bool {
	return markIfDue(&a.lastWhole, now, wholeInterval)
}

// append encodes and stores a frame.
func (a *historyFile) append(f frame) encodedFrame {
	e := encodedFrame{f.Time, encode(f)}
	a.file.Append(f.Time*1000, e.json)
	return e
}
