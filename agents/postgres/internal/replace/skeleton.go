package replace

import (
	"archive/tar"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// Skeletons
//
// A skeleton upgrades a standby without sending it the tables.
//
// pg_upgrade --link creates new catalogs, and links the files of all tables and indexes into the new data directory.
// A standby that has replayed the primary's last record has equivalent files. So it needs only the skeleton: the new
// data directory, with references in the place of the linked files. PostgreSQL's manual describes the same method with
// rsync, which needs a login on the standby's machine.
//
// A skeleton is a compressed tar archive. A reference is an entry of the type "hard link", and stands for all forks and
// segments of a relation, because their number and sizes may differ between a primary and its standby.
//
// No server may run on the directories during a call. Nothing in a former directory is ever changed.

// dataDirectory is a data directory.
type dataDirectory struct {
	Path       string
	VersionDir string // its subdirectory in each tablespace, such as PG_15_202209061
}

// fileTransfer gives the file from a second name, to, which must not exist. os.Link and Copy are such functions.
type fileTransfer func(from, to string) error

// relationFile matches the files that pg_upgrade links. The group is the relation's first file.
var relationFile = regexp.MustCompile(`^((?:base|pg_tblspc)/.*/\d+)(?:_fsm|_vm)?(?:\.\d+)?$`)

// writeSkeleton writes the skeleton of the directory that pg_upgrade has built from former. It leaves out configuration
// files.
func writeSkeleton(ctx context.Context, w io.Writer, former, upgraded dataDirectory) error {
	compressed, _ := gzip.NewWriterLevel(w, gzip.BestSpeed) // the level is valid
	p := skeletonPacker{tar.NewWriter(compressed), former, upgraded}
	return errors.Join(p.addChildren(ctx, "."), p.archive.Close(), compressed.Close())
}

// buildSkeleton creates the data directory target from a skeleton and the relations in former. The tablespaces stay in
// the locations that former uses. Build does not sync the files, and leaves an incomplete directory if it fails.
func buildSkeleton(ctx context.Context, r io.Reader, former, target string, transfer fileTransfer) error {
	plain, err := gzip.NewReader(r)
	if err != nil {
		return err
	}
	if err := os.Mkdir(target, 0o700); err != nil {
		return err
	}
	b := skeletonBuilder{former: former, target: target, transfer: transfer}
	for archive := tar.NewReader(plain); ctx.Err() == nil; {
		entry, err := archive.Next()
		if errors.Is(err, io.EOF) {
			_, err := io.Copy(io.Discard, plain) // verifies the checksum
			return err
		} else if err != nil {
			return err
		}
		if err := b.create(entry, archive); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// isData reports whether an entry at the top of a data directory is a part of the database, unlike a configuration
// file, a certificate or a log.
func isData(e fs.DirEntry) bool {
	name := e.Name()
	return name == "PG_VERSION" || name == "base" || name == "global" ||
		strings.HasPrefix(name, "pg_") && !e.Type().IsRegular() && filepath.Ext(name) == "" && name != "pg_log"
}

// copyContent is a Transfer after which the files are independent. They share their blocks if the file system supports
// that.
func copyContent(from, to string) error {
	f, err := os.Open(from)
	if err != nil {
		return err
	}
	defer f.Close()
	return createFile(to, f)
}

type skeletonPacker struct {
	archive          *tar.Writer
	former, upgraded dataDirectory
}

func (p skeletonPacker) addChildren(ctx context.Context, dir string) error {
	entries, err := os.ReadDir(filepath.Join(p.upgraded.Path, dir))
	if err != nil {
		return err
	}
	for _, e := range entries {
		switch name := filepath.Join(dir, e.Name()); {
		case dir == "." && !isData(e):
		case filepath.Dir(dir) == "pg_tblspc" && e.Name() != p.upgraded.VersionDir:
		case e.Type().IsRegular():
			err = p.addFile(name)
		default:
			err = errors.Join(p.archive.WriteHeader(&tar.Header{Typeflag: tar.TypeDir, Name: name}),
				p.addChildren(ctx, name))
		}
		if err := errors.Join(err, ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}

func (p skeletonPacker) addFile(name string) error {
	f, err := os.Open(filepath.Join(p.upgraded.Path, name))
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if m := relationFile.FindStringSubmatch(name); m != nil {
		if _, err := os.Stat(filepath.Join(p.upgraded.Path, m[1]+"_init")); err == nil {
			return nil // a standby has no contents of unlogged relations
		}
		// Since version 15, pg_upgrade preserves the numbers of tablespaces, databases and files.
		formerName := strings.Replace(name, p.upgraded.VersionDir, p.former.VersionDir, 1)
		if other, err := os.Stat(filepath.Join(p.former.Path, formerName)); err == nil && os.SameFile(info, other) {
			if name != m[1] {
				return nil
			}
			return p.archive.WriteHeader(&tar.Header{Typeflag: tar.TypeLink, Name: name, Linkname: formerName})
		}
	}
	if err := p.archive.WriteHeader(&tar.Header{Typeflag: tar.TypeReg, Name: name, Size: info.Size()}); err != nil {
		return err
	}
	_, err = io.Copy(p.archive, f)
	return err
}

type skeletonBuilder struct {
	former, target string
	transfer       fileTransfer
}

func (b skeletonBuilder) create(entry *tar.Header, content io.Reader) error {
	path := filepath.Join(b.target, entry.Name)
	switch {
	case !filepath.IsLocal(entry.Name) || entry.Linkname != "" && !filepath.IsLocal(entry.Linkname):
		return fmt.Errorf("the skeleton's entry %q is outside the data directory", entry.Name)
	case entry.Typeflag == tar.TypeLink:
		return b.transferRelation(filepath.Join(b.former, entry.Linkname), path)
	case entry.Typeflag == tar.TypeReg:
		return createFile(path, content)
	case filepath.Dir(entry.Name) == "pg_tblspc":
		if location, err := os.Readlink(filepath.Join(b.former, entry.Name)); err == nil {
			return os.Symlink(location, path)
		}
	}
	return os.Mkdir(path, 0o700)
}

// transferRelation transfers all segments of all forks. Only the first segment of the main fork must exist.
func (b skeletonBuilder) transferRelation(from, to string) error {
	for _, fork := range []string{"", "_fsm", "_vm"} {
		for segment, suffix := 1, fork; ; segment, suffix = segment+1, fmt.Sprintf("%s.%d", fork, segment) {
			if err := b.transfer(from+suffix, to+suffix); errors.Is(err, fs.ErrNotExist) && suffix != "" {
				break
			} else if err != nil {
				return err
			}
		}
	}
	return nil
}

// createFile never opens an existing file, which might be a link to the former data.
func createFile(path string, content io.Reader) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(f, content)
	return errors.Join(err, f.Close())
}
