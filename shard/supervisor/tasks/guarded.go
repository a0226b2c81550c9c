package tasks

import "sync"

// Guarded is a value with a lock.
type Guarded[T any] struct {
	mu    sync.Mutex
	value T
}

// Load returns a copy of the value.
func (g *Guarded[T]) Load() T {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.value
}

// Update changes the value under the lock, so change must not wait.
func (g *Guarded[T]) Update(change func(*T)) {
	g.mu.Lock()
	defer g.mu.Unlock()
	change(&g.value)
}
