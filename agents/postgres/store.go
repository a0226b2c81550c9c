package postgres

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/internal/platform"
)

// store keeps the state of a copy in the file state.json. It is safe for concurrent use.
type store[T comparable] struct {
	path    string
	writing sync.Locker
	value   atomic.Pointer[T]
}

// openStore reads the state in dir. If there is none, the state is the zero value. The store holds the lock writing
// during each change, so that the caller can order other files with the state.
func openStore[T comparable](dir string, writing sync.Locker) (*store[T], error) {
	s := &store[T]{path: filepath.Join(dir, "state.json"), writing: writing}
	s.value.Store(new(T))
	data, err := os.ReadFile(s.path)
	if errors.Is(err, fs.ErrNotExist) {
		return s, nil
	} else if err == nil {
		err = json.Unmarshal(data, s.Load())
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", s.path, err)
	}
	return s, nil
}

// Load returns the present state, which the caller must not change. It never waits for the disk.
func (s *store[T]) Load() *T { return s.value.Load() }

// update changes the state durably.
func (s *store[T]) update(change func(*T)) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	next := *s.Load()
	change(&next)
	if next == *s.Load() {
		return nil
	}
	data, err := json.MarshalIndent(next, "", "  ")
	if err != nil {
		return err
	}
	if dir := filepath.Dir(s.path); !exists(dir) {
		if err := errors.Join(os.MkdirAll(dir, 0o700), platform.SyncDir(filepath.Dir(dir))); err != nil {
			return err
		}
	}
	if _, err := writeFile(s.path, string(data)+"\n"); err != nil {
		return err
	}
	s.value.Store(&next)
	return nil
}

// removeFile deletes the file. The state in memory stays until reset is called.
func (s *store[T]) removeFile() error { return os.RemoveAll(s.path) }

// reset sets the state in memory to the zero value.
func (s *store[T]) reset() {
	s.writing.Lock()
	defer s.writing.Unlock()
	s.value.Store(new(T))
}
