package platform

import (
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// Only macOS shortens paths with a symbolic link, but that code can be tested on Linux too.
func TestShortPathFitsSocketAddress(t *testing.T) {
	methods := map[string]func(string, func(string) error) error{"default": WithShortPath, "link": withSymlink}
	for name, withShortPath := range methods {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			dir := strings.Repeat("d", 200)
			if err := os.Mkdir(dir, 0o700); err != nil {
				t.Fatal(err)
			}
			var listener net.Listener
			if err := withShortPath(dir, func(short string) (err error) {
				listener, err = net.Listen("unix", filepath.Join(short, "socket"))
				return err
			}); err != nil {
				t.Fatal(err)
			}
			defer listener.Close()
			if info, err := os.Stat(filepath.Join(dir, "socket")); err != nil || info.Mode().Type() != fs.ModeSocket {
				t.Errorf("got %v, %v, want a socket in the directory", info, err)
			}
		})
	}
}
