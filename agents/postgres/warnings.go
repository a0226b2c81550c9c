package postgres

import (
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"time"
)

// topic identifies a warning, so that a later warning on the same topic replaces it.
type topic int

// warnings has the present warnings about one copy. It is safe for concurrent use.
type warnings struct {
	log *slog.Logger

	mu    sync.Mutex
	texts map[topic]string
}

// newWarnings returns an empty set, which writes each new warning to log.
func newWarnings(log *slog.Logger) *warnings { return &warnings{log: log, texts: map[topic]string{}} }

// set replaces the warning about a topic with the result of a check, which is empty if the check has passed. It logs
// the warning if it is new.
func (w *warnings) set(t topic, text string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if text == "" {
		delete(w.texts, t)
	} else if text != w.texts[t] {
		w.log.Warn("the copy needs attention", "reason", text)
		w.texts[t] = text
	}
}

// setf formats a warning, and sets it. If the formatted text is empty, it clears the warning.
func (w *warnings) setf(t topic, format string, args ...any) { w.set(t, fmt.Sprintf(format, args...)) }

// setTemporarily sets a warning about a past event, and clears it after eventWarningTTL.
func (w *warnings) setTemporarily(t topic, text string) {
	w.set(t, text)
	time.AfterFunc(eventWarningTTL, func() { w.clear(t) })
}

// clear removes the warning about a topic.
func (w *warnings) clear(t topic) { w.set(t, "") }

// clearAll removes all warnings.
func (w *warnings) clearAll() {
	w.mu.Lock()
	defer w.mu.Unlock()
	clear(w.texts)
}

// byTopic returns a copy of the warnings.
func (w *warnings) byTopic() map[topic]string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return maps.Clone(w.texts)
}
