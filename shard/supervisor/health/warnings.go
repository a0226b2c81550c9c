package health

import (
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"
)

// Topic identifies a warning, so that a later warning on the same topic replaces it.
type Topic int

// Warnings has the present warnings about one copy. It is safe for concurrent use.
type Warnings struct {
	log *slog.Logger

	mu    sync.Mutex
	texts map[Topic]string
}

// NewWarnings returns an empty set, which writes each new warning to log.
func NewWarnings(log *slog.Logger) *Warnings { return &Warnings{log: log, texts: map[Topic]string{}} }

// Set replaces the warning about a topic with the result of a check, which is empty if the check has passed. It logs
// the warning if it is new.
func (w *Warnings) Set(t Topic, text string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if text == "" {
		delete(w.texts, t)
	} else if text != w.texts[t] {
		w.log.Warn("the copy needs attention", "reason", text)
		w.texts[t] = text
	}
}

// Setf formats a warning, and sets it. If the formatted text is empty, it clears the warning.
func (w *Warnings) Setf(t Topic, format string, args ...any) { w.Set(t, fmt.Sprintf(format, args...)) }

// SetTemporarily sets a warning about a past event, and clears it after EventWarningTTL.
func (w *Warnings) SetTemporarily(t Topic, text string) {
	w.Set(t, text)
	time.AfterFunc(EventWarningTTL, func() { w.Clear(t) })
}

// Clear removes the warning about a topic.
func (w *Warnings) Clear(t Topic) { w.Set(t, "") }

// ClearAll removes all warnings.
func (w *Warnings) ClearAll() {
	w.mu.Lock()
	defer w.mu.Unlock()
	clear(w.texts)
}

// All returns the warnings in the order of their topics.
func (w *Warnings) All() (all []string) {
	texts := w.ByTopic()
	for _, t := range slices.Sorted(maps.Keys(texts)) {
		all = append(all, texts[t])
	}
	return all
}

// ByTopic returns a copy of the warnings.
func (w *Warnings) ByTopic() map[Topic]string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return maps.Clone(w.texts)
}
