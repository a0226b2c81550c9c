package disk

import (
	"errors"
	"io/fs"
	"os"
)

// RemoveFile deletes one file, link or empty directory, if it exists.
func RemoveFile(path string) error {
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
