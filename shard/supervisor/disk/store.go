package disk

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

// Store keeps the state of a copy in the file state.json. It is safe for concurrent use.
type Store[T comparable] struct {
	path    string
	writing sync.Locker
	value   atomic.Pointer[T]
}

// OpenStore reads the state in dir. If there is none, the state is the zero value. The store holds the lock writing
// during each change, so that the caller can order other files with the state.
func OpenStore[T comparable](dir string, writing sync.Locker) (*Store[T], error) {
	s := &Store[T]{path: filepath.Join(dir, "state.json"), writing: writing}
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
func (s *Store[T]) Load() *T { return s.value.Load() }

// Update changes the state durably.
func (s *Store[T]) Update(change func(*T)) error {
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
	if dir := filepath.Dir(s.path); !Exists(dir) {
		if err := errors.Join(os.MkdirAll(dir, 0o700), platform.SyncDir(filepath.Dir(dir))); err != nil {
			return err
		}
	}
	if _, err := WriteFile(s.path, string(data)+"\n"); err != nil {
		return err
	}
	s.value.Store(&next)
	return nil
}

// RemoveFile deletes the file. The state in memory stays until Reset is called.
func (s *Store[T]) RemoveFile() error { return RemoveFile(s.path) }

// Reset sets the state in memory to the zero value.
func (s *Store[T]) Reset() {
	s.writing.Lock()
	defer s.writing.Unlock()
	s.value.Store(new(T))
}
