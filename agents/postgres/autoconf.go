package postgres

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/google/renameio/v2"

	"github.com/cairndb/cairn/internal/platform"
)

// Parameters and backups
//
// A backup must start as plain PostgreSQL on any machine. It must not load the module, wait for standbys, or write to
// the archive of the original. So postgresql.auto.conf has only the parameters that suit any machine, and ends by
// including privateFile, which has all that the agent manages. Every backup tool leaves out the contents of
// pg_replslot, and the server ignores plain files there.
//
// ALTER SYSTEM replaces the include directive with the contents of privateFile. The server thus stays fenced, and the
// next upkeep separates the files again.

const (
	autoFile = "postgresql.auto.conf"
	// privateFile has the same base name, by which agents of all versions recognize the source of a setting.
	privateFile = "pg_replslot/" + autoFile
	// includePrivate has no equals sign, so an agent of version 0.2 drops it when it rewrites the file.
	includePrivate = "include_if_exists '" + privateFile + "'\n"
)

// autoConf is the autoFile of a server, together with its privateFile.
type autoConf struct{ server server }

// autoConfOf returns the files of a server.
func autoConfOf(s server) autoConf { return autoConf{s} }

// writeParameters updates autoFile and privateFile. in.files is held.
func (in *instance) writeParameters(p map[string]string) (changed bool, err error) {
	auto, private, err := autoConfOf(in.server).readBoth()
	if err != nil {
		return false, err
	}
	_, found := stripParameters(expandInclude(auto, private), p)
	var tampered []string
	for name, value := range in.written {
		if found[name] != quote(value) {
			tampered = append(tampered, name)
		}
	}
	if changed, err = writeFile(in.server.path(privateFile), formatParameters(p)); err != nil {
		return false, err
	}
	ours := formatParameters(in.machine.portableParameters(p)) + includePrivate
	if in.state.Load().Released { // the operator expects one ordinary file
		ours = formatParameters(p)
	}
	urgent := changed || len(tampered) > 0 || !maps.Equal(p, in.written) // otherwise it only separates the files
	autoChanged, err := editFile(in.server.path(autoFile), urgent, func(auto string) string {
		others, _ := stripParameters(expandInclude(auto, private), p)
		return others + ours
	})
	if err != nil {
		return changed, err
	}
	in.written = p
	if len(tampered) > 0 {
		slices.Sort(tampered)
		in.warnings.setf(topicDrift,
			"reverted ALTER SYSTEM for %s: change the document or the agent's configuration file instead",
			strings.Join(tampered, ", "))
	}
	return changed || autoChanged, nil
}

// editFile replaces a file that others write too with the result of edit. A missing file counts as empty. ALTER SYSTEM
// and an operator's editor share no lock with the agent, and the later writer would undo the change of the earlier one.
// So if another writer is at work, an urgent edit waits for up to otherWriterWait, and any other edit is left to the
// next upkeep.
func editFile(path string, urgent bool, edit func(old string) string) (changed bool, err error) {
	start := time.Now()
	err = poll(context.Background(), func() (done bool, _ error) {
		content, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return false, err
		}
		old := string(content)
		mayProceed := func() bool { return urgent && time.Since(start) > otherWriterWait || !isAltered(path, old) }
		if !mayProceed() {
			return !urgent, nil
		}
		next := edit(old)
		if next == old {
			return true, nil
		}
		changed, err = replaceFileIf(path, next, mayProceed)
		return changed || !urgent, err
	})
	return changed, err
}

// isAltered reports whether a file no longer has the content old, or is about to be replaced by a temporary file such
// as that of ALTER SYSTEM.
func isAltered(path, old string) bool {
	if tmp, err := os.Stat(path + ".tmp"); err == nil && time.Since(tmp.ModTime()).Abs() < otherWriterAge {
		return true
	}
	now, _ := os.ReadFile(path)
	return string(now) != old
}

// replaceFileIf is like writeFile, but checks a condition after the slow sync, just before the rename.
func replaceFileIf(path, content string, condition func() bool) (replaced bool, _ error) {
	dir := filepath.Dir(path)
	tmp, err := renameio.NewPendingFile(path, renameio.WithTempDir(dir), renameio.WithPermissions(0o600),
		renameio.WithExistingPermissions())
	if err != nil {
		return false, err
	}
	defer func() { _ = tmp.Cleanup() }()
	_, err = tmp.WriteString(content)
	if err := errors.Join(err, tmp.Sync()); err != nil || !condition() {
		return false, err
	}
	if err := os.Rename(tmp.Name(), path); err != nil { // CloseAtomicallyReplace would sync again
		return false, err
	}
	return true, platform.SyncDir(dir)
}

// read returns autoFile with the contents of privateFile in place of the directive.
func (a autoConf) read() (string, error) {
	auto, private, err := a.readBoth()
	return expandInclude(auto, private), err
}

func expandInclude(auto, private string) string {
	return strings.Replace(auto, includePrivate, private, 1)
}

// readBoth returns autoFile and privateFile. Both may be missing.
func (a autoConf) readBoth() (auto, private string, _ error) {
	autoBytes, err := os.ReadFile(a.server.path(autoFile))
	privateBytes, privateErr := os.ReadFile(a.server.path(privateFile))
	for _, err := range []error{err, privateErr} {
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return "", "", err
		}
	}
	return string(autoBytes), string(privateBytes), nil
}

// portableParameters returns the operator's parameters that a backup keeps. Its recovery needs some of them, such as
// max_connections. cairn.managed lets the agent of a clone tell them from the results of ALTER SYSTEM.
func (m *machine) portableParameters(managed map[string]string) map[string]string {
	p := map[string]string{"cairn.managed": managed["cairn.managed"]}
	for name, value := range m.settings.Load().Parameters {
		_, isManaged := managed[name] // the settings may have just changed
		if isManaged && !isMachineParameter(name) && name != "ssl" {
			p[name] = value
		}
	}
	p["synchronous_standby_names"] = "" // the postgresql.conf of an adopted server may set both parameters
	if managed["archive_mode"] != "" {
		p["archive_mode"] = "off"
	}
	return p
}

// stripParameters returns postgresql.auto.conf without the parameters p, and without those that the agent managed
// before. It also returns the values that it found.
func stripParameters(file string, p map[string]string) (next string, found map[string]string) {
	found = map[string]string{}
	for line := range strings.Lines(file) {
		if m := parameterLine.FindStringSubmatch(line); m != nil {
			found[strings.ToLower(m[1])] = m[2]
		}
	}
	previous := strings.Split(strings.Trim(found["cairn.managed"], "'"), ",")
	next = "# Written by cairn-postgres and by ALTER SYSTEM. The agent owns the parameters in cairn.managed.\n"
	for _, name := range slices.Sorted(maps.Keys(found)) {
		if _, ours := p[name]; !ours && !slices.Contains(previous, name) {
			next += name + " = " + found[name] + "\n"
		}
	}
	return next, found
}

func formatParameters(p map[string]string) (s string) {
	for _, name := range slices.Sorted(maps.Keys(p)) {
		s += name + " = " + quote(p[name]) + "\n"
	}
	return s
}

// quote quotes a value as ALTER SYSTEM does.
func quote(value string) string {
	return "'" + strings.NewReplacer(`'`, `''`, `\`, `\\`).Replace(value) + "'"
}
