package shardtest

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
)

// image is the content of a directory, by relative path, as a killed process would leave it. It includes the writes
// that were not synced.
type image map[string]file

type file struct {
	mode    fs.FileMode
	content string // or the target of a symbolic link
}

// recordImages calls cut, and returns images of the node's directory. The last image is from after the call. The others
// are the different states that were seen during the call, which may omit brief ones.
func (g *group) recordImages(n *node, cut func() error) (images []image) {
	g.Helper()
	done := make(chan error, 1)
	go func() { done <- cut() }()
	for len(done) == 0 && len(images) < maxImages {
		images = slices.CompactFunc(append(images, g.takeImage(n)), maps.Equal)
	}
	g.must("Cut", n, <-done)
	return append(images, g.takeImage(n))
}

func (g *group) takeImage(n *node) image {
	g.Helper()
	files, err := readStableImage(g.ctx, n.dir)
	g.must("read the directory", n, err)
	return files
}

// readStableImage reads a directory until two successive passes agree. The files then had this content at the same
// moment.
func readStableImage(ctx context.Context, dir string) (image, error) {
	for previous := image(nil); ; {
		current, err := readImage(dir)
		if errors.Is(err, fs.ErrNotExist) { // a file was removed during the pass
			current, err = nil, nil
		}
		if err := errors.Join(err, ctx.Err()); err != nil {
			return nil, err
		}
		if current != nil && maps.Equal(current, previous) {
			return current, nil
		}
		previous = current
	}
}

func readImage(dir string) (image, error) {
	files, root := image{}, os.DirFS(dir)
	return files, fs.WalkDir(root, ".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		f := file{mode: entry.Type()}
		if f.mode.IsRegular() {
			var raw []byte
			raw, err = fs.ReadFile(root, path)
			f.content = string(raw)
		} else if f.mode == fs.ModeSymlink {
			f.content, err = fs.ReadLink(root, path)
		}
		files[path] = f
		return err
	})
}

// restartFrom restarts a node with an image in place of its directory.
func (g *group) restartFrom(n *node, files image) {
	g.Helper()
	g.stop(n)
	g.must("restore the directory", n, files.restore(n.dir))
	g.restart(n)
}

// restore replaces the content of a directory by the image.
func (files image) restore(dir string) error {
	err := os.RemoveAll(dir)
	err = errors.Join(err, os.Mkdir(dir, 0o700))
	for _, name := range slices.Sorted(maps.Keys(files)) {
		switch f, path := files[name], filepath.Join(dir, name); {
		case f.mode.IsDir():
			err = errors.Join(err, os.MkdirAll(path, 0o700))
		case f.mode.IsRegular():
			err = errors.Join(err, os.WriteFile(path, []byte(f.content), 0o600))
		case f.mode == fs.ModeSymlink:
			err = errors.Join(err, os.Symlink(f.content, path))
		}
	}
	return err
}
