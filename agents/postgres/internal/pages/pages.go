// Package pages verifies the checksums of the pages in a data directory.
//
// PostgreSQL's own programs cannot do this for the agent. pg_checksums needs a server that was shut down, so it refuses
// both a running copy and a clone that has not started. pg_basebackup skips every page whose LSN is after the start of
// the backup, even if the LSN itself is what has been overwritten.
package pages

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Checker verifies the pages of one data directory, whose server may be running.
type Checker struct {
	dir          string
	versionDir   string // in each tablespace
	pageBytes    int
	pagesPerFile uint32

	// The pages with an LSN in [rewrittenFrom, rewrittenUntil) are not verified.
	rewrittenFrom, rewrittenUntil uint64
	// The files that were last modified before this time are not verified.
	modifiedSince time.Time
	// needsWholePages makes the incomplete page that a full disk can leave count as damage.
	needsWholePages bool
	// read counts the bytes that were read. It may be nil.
	read *atomic.Int64
}

// Page names a page in a data directory.
type Page struct {
	File  string // relative to the data directory
	Index uint32 // within the file
}

// Damage has the first damaged page of each damaged file, for at most maxDamagedFiles files.
type Damage []Page

// ErrNoChecksums means that the pages of a database cluster cannot be verified.
var ErrNoChecksums = errors.New("the database has no data checksums")

// relationFile matches the name of a file with pages, and captures the number of its segment. It leaves out temporary
// relations, which no other server ever reads.
var relationFile = regexp.MustCompile(`^\d+(?:_fsm|_vm|_init)?(?:\.(\d+))?$`)

// NewChecker returns the checker of a server's data directory, or ErrNoChecksums.
func NewChecker(ctx context.Context, s server.Server) (Checker, error) {
	control, err := s.ControlData(ctx)
	if err != nil {
		return Checker{}, err
	}
	if control["Data page checksum version"] == "0" {
		return Checker{}, ErrNoChecksums
	}
	pageBytes, sizeErr := strconv.Atoi(control["Database block size"])
	pagesPerFile, countErr := strconv.ParseUint(control["Blocks per segment of large relation"], 10, 32)
	if err := errors.Join(sizeErr, countErr); err != nil {
		return Checker{}, fmt.Errorf("read the size of a page from pg_controldata: %w", err)
	}
	return Checker{
		dir:          s.Data,
		versionDir:   s.VersionDir(),
		pageBytes:    pageBytes,
		pagesPerFile: uint32(pagesPerFile),
	}, nil
}

// BeforeReplay returns a checker for files that were copied from a running server, whose WAL was in [start, end]
// meanwhile. A page that has changed in that time may be torn, and the replay of the WAL will replace it.
func (c Checker) BeforeReplay(start, end uint64) Checker {
	c.rewrittenFrom = start
	c.rewrittenUntil = end + 1
	return c
}

// ModifiedSince returns a checker that skips the files which were last modified before a time.
func (c Checker) ModifiedSince(t time.Time) Checker {
	c.modifiedSince = t
	return c
}

// Counting returns a checker that adds the bytes that it reads to a counter.
func (c Checker) Counting(read *atomic.Int64) Checker {
	c.read = read
	return c
}

// CheckAll verifies all relations.
func (c Checker) CheckAll(ctx context.Context) (Damage, error) {
	roots := []string{"global", "base"}
	tablespaces, err := os.ReadDir(filepath.Join(c.dir, "pg_tblspc"))
	if err != nil {
		return nil, err
	}
	for _, t := range tablespaces {
		root := filepath.Join("pg_tblspc", t.Name(), c.versionDir)
		if disk.Exists(filepath.Join(c.dir, root)) { // otherwise it was dropped
			roots = append(roots, root)
		}
	}
	var files []string
	for _, root := range roots {
		err := fs.WalkDir(os.DirFS(c.dir), root, func(path string, e fs.DirEntry, err error) error {
			switch {
			case errors.Is(err, fs.ErrNotExist) && path != root: // a database has just been dropped
			case err != nil:
				return err
			case e.IsDir() && e.Name() == "pgsql_tmp":
				return fs.SkipDir
			case !e.IsDir():
				files = append(files, path)
			}
			return ctx.Err()
		})
		if err != nil {
			return nil, err
		}
	}
	return c.CheckFiles(ctx, files)
}

// CheckFiles verifies some files, whose paths are relative to the data directory. It skips those that do not exist, or
// are no part of a relation.
func (c Checker) CheckFiles(ctx context.Context, files []string) (damage Damage, _ error) {
	buffer := bufio.NewReaderSize(nil, readBytes)
	for _, file := range files {
		found, err := c.checkFile(ctx, buffer, file, 0, math.MaxUint32)
		if err != nil {
			return nil, err
		}
		damage = append(damage, found...)
		if len(damage) == maxDamagedFiles {
			break
		}
	}
	return damage, nil
}

// Recheck returns what is left of some damage. It reads a whole file only if its known page has been repaired. In
// these files, an incomplete last page counts too: PostgreSQL ignores it, but pgBackRest marks each backup as damaged.
func (c Checker) Recheck(ctx context.Context, known Damage) (damage Damage, _ error) {
	c.needsWholePages = true
	buffer := bufio.NewReaderSize(nil, c.pageBytes)
	for _, p := range known {
		found, err := c.checkFile(ctx, buffer, p.File, p.Index, p.Index+1)
		if err == nil && len(found) == 0 {
			found, err = c.CheckFiles(ctx, []string{p.File})
		}
		if err != nil {
			return nil, err
		}
		damage = append(damage, found...)
	}
	return damage, nil
}

// String describes the damage for an operator.
func (d Damage) String() string {
	var names []string
	for _, p := range d[:min(len(d), maxNamedFiles)] {
		names = append(names, fmt.Sprintf("page %d of %s", p.Index, p.File))
	}
	text := "the checksum is wrong in " + strings.Join(names, ", ")
	if len(d) > maxNamedFiles {
		text += " and in further files"
	}
	return text
}

// checkFile returns the first damaged page among the pages [from, to) of a file, if there is one.
func (c Checker) checkFile(ctx context.Context, buffer *bufio.Reader, file string, from, to uint32) (Damage, error) {
	name := relationFile.FindStringSubmatch(filepath.Base(file))
	if name == nil {
		return nil, nil
	}
	segment, _ := strconv.ParseUint(name[1], 10, 32) // the first segment has no number
	f, err := os.Open(filepath.Join(c.dir, file))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	defer f.Close()
	if info, err := f.Stat(); err != nil || info.ModTime().Before(c.modifiedSince) {
		return nil, err
	}
	buffer.Reset(io.NewSectionReader(f, c.offsetOf(from), c.offsetOf(to-from)))
	page := make([]byte, c.pageBytes)
	for index := from; ctx.Err() == nil; index++ {
		n, err := io.ReadFull(buffer, page)
		if errors.Is(err, io.EOF) {
			return nil, nil
		} else if err != nil && !errors.Is(err, io.ErrUnexpectedEOF) {
			return nil, err
		}
		if c.read != nil {
			c.read.Add(int64(n))
		}
		intact := isIntact(page[:n], c.pageBytes, uint32(segment)*c.pagesPerFile+index) || c.isRewritten(page[:n])
		if intact && (n == c.pageBytes || !c.needsWholePages) {
			continue
		}
		if stays, err := c.staysTheSame(ctx, f, index, page[:n]); err != nil {
			return nil, err
		} else if stays {
			return Damage{{File: file, Index: index}}, nil
		}
	}
	return nil, ctx.Err()
}

func (c Checker) offsetOf(index uint32) int64 { return int64(index) * int64(c.pageBytes) }

func (c Checker) isRewritten(page []byte) bool {
	return len(page) == c.pageBytes && c.rewrittenFrom <= lsnOf(page) && lsnOf(page) < c.rewrittenUntil
}

// staysTheSame reports whether a page has the same bytes after a pause. If not, a server has just written it.
func (c Checker) staysTheSame(ctx context.Context, f *os.File, index uint32, page []byte) (bool, error) {
	if err := tasks.Wait(ctx, rereadAfter); err != nil {
		return false, err
	}
	again, err := io.ReadAll(io.NewSectionReader(f, c.offsetOf(index), int64(c.pageBytes)))
	return bytes.Equal(again, page), err
}
