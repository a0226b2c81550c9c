package health

import (
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
)

// Topic identifies a warning, so that a later warning on the same topic replaces it. It is the Kind of the
// warning's shard.Condition.
type Topic string

// Warnings has the present warnings about one copy. It is safe for concurrent use.
type Warnings struct {
	log    *slog.Logger
	notify func()

	mu     sync.Mutex
	texts  map[Topic]string
	events map[Topic]string // the latest texts of SetTemporarily
}

// NewWarnings returns an empty set, which writes each new warning to log. It calls notify, without holding a
// lock, whenever a topic gains or loses its warning.
func NewWarnings(log *slog.Logger, notify func()) *Warnings {
	return &Warnings{log: log, notify: notify, texts: map[Topic]string{}, events: map[Topic]string{}}
}

// Set replaces the warning about a topic with the result of a check, which is empty if the check has passed. It logs
// the warning if it is new.
func (w *Warnings) Set(t Topic, text string) {
	w.mu.Lock()
	previous := w.texts[t]
	if text == "" {
		delete(w.texts, t)
	} else if text != previous {
		w.log.Warn("the copy needs attention", "reason", text)
		w.texts[t] = text
	}
	w.mu.Unlock()
	if (text == "") != (previous == "") {
		w.notify()
	}
}

// Setf formats a warning, and sets it. If the formatted text is empty, it clears the warning.
func (w *Warnings) Setf(t Topic, format string, args ...any) { w.Set(t, fmt.Sprintf(format, args...)) }

// SetTemporarily sets a warning about a past event, which no remedy can end. The warning ends after EventWarningTTL, or
// when the operator runs a command that calls DismissEvents, and its text says so.
func (w *Warnings) SetTemporarily(t Topic, text, command string) {
	const end = " (this warning ends after %.0f minutes, or when you run %s)"
	text += fmt.Sprintf(end, EventWarningTTL.Minutes(), command)
	w.Set(t, text)
	w.mu.Lock()
	w.events[t] = text
	w.mu.Unlock()
	time.AfterFunc(EventWarningTTL, func() { w.clearIfCurrent(t, text) })
}

// DismissEvents removes the warnings that SetTemporarily has set.
func (w *Warnings) DismissEvents() {
	w.mu.Lock()
	events := maps.Clone(w.events)
	w.mu.Unlock()
	for t, text := range events {
		w.clearIfCurrent(t, text)
	}
}

// clearIfCurrent removes a warning, unless another one has replaced it.
func (w *Warnings) clearIfCurrent(t Topic, text string) {
	w.mu.Lock()
	isCurrent := w.texts[t] == text
	if isCurrent {
		delete(w.texts, t)
	}
	w.mu.Unlock()
	if isCurrent {
		w.notify()
	}
}

// Clear removes the warning about a topic.
func (w *Warnings) Clear(t Topic) { w.Set(t, "") }

// ClearAll removes all warnings.
func (w *Warnings) ClearAll() {
	w.mu.Lock()
	defer w.mu.Unlock()
	clear(w.texts)
}

// Conditions returns the warnings as notices, in the alphabetical order of their topics.
func (w *Warnings) Conditions() (all shard.Conditions) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, t := range slices.Sorted(maps.Keys(w.texts)) {
		all = append(all, shard.Condition{Kind: string(t), Text: w.texts[t]})
	}
	return all
}
