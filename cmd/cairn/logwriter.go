package main

import (
	"io"
	"sync"
)

// logWriter is the destination of a node's log. It is safe for concurrent use.
type logWriter struct {
	mu sync.Mutex
	w  io.Writer
}

func (l *logWriter) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.w.Write(p)
}

// mute waits for the current write, and discards all later ones.
func (l *logWriter) mute() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.w = io.Discard
}
