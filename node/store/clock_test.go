package store

import (
	"sync"
	"testing"

	"github.com/cairndb/cairn/internal/base"
)

// The store's clock keeps advancing after the machine's clock steps back. Otherwise, timers would wait until the
// machine's clock had caught up.
func TestClockContinuesAfterStepBack(t *testing.T) {
	shown := base.Instant(1000)
	c := &steadyClock{read: func() base.Instant { return shown }}
	for _, step := range []struct{ shown, want base.Instant }{
		{1000, 1000}, {1010, 1010}, {10, 1010}, {15, 1015}, {2000, 3000}, {1999, 3000}, {2001, 3002},
	} {
		shown = step.shown
		if got := c.now(); got != step.want {
			t.Errorf("machine clock at %d: got %d, want %d", step.shown, got, step.want)
		}
	}
}

// A goroutine that reads the machine clock first and updates the steady clock last sees an older time than the others.
// That is no step back. If it counted as one, the clock would run faster the more it is read, and leases would end too
// early.
func TestDelayedReaderDoesNotAdvanceClock(t *testing.T) {
	var mu sync.Mutex
	shown := base.Instant(1000)
	read, resume := make(chan struct{}), make(chan struct{})
	first := true
	c := &steadyClock{read: func() base.Instant {
		mu.Lock()
		now, delayed := shown, first
		first = false
		mu.Unlock()
		if delayed {
			close(read)
			<-resume
		}
		return now
	}}
	done := make(chan base.Instant)
	go func() { done <- c.now() }()
	<-read
	mu.Lock()
	shown = 1500
	mu.Unlock()
	if got := c.now(); got != 1500 {
		t.Errorf("reader with the current time: got %d, want 1500", got)
	}
	close(resume)
	if got := <-done; got != 1500 {
		t.Errorf("delayed reader: got %d, want 1500", got)
	}
	mu.Lock()
	shown = 1600
	mu.Unlock()
	if got := c.now(); got != 1600 {
		t.Errorf("next reader: got %d, want 1600", got)
	}
}
