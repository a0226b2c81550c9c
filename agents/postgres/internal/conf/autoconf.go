package conf

import (
	"errors"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Parameters and backups
//
// A backup must start as plain PostgreSQL on any machine. It must not load the module, wait for standbys, or write to
// the archive of the original. So postgresql.auto.conf has only the parameters that suit any machine, and ends by
// including PrivateFile, which has all that the agent manages. Every backup tool leaves out the contents of
// pg_replslot, and the server ignores plain files there.
//
// ALTER SYSTEM replaces the include directive with the contents of PrivateFile. The server thus stays fenced, and the
// next upkeep separates the files again.

// The two files with the parameters of the agent.
const (
	AutoFile = "postgresql.auto.conf"
	// PrivateFile has the same base name, by which the agent recognizes the source of a setting.
	PrivateFile = "pg_replslot/" + AutoFile
	// IncludePrivate is the line of AutoFile that reads PrivateFile.
	IncludePrivate = "include_if_exists '" + PrivateFile + "'\n"
)

// AutoConf is the AutoFile of a server, together with its PrivateFile.
type AutoConf struct{ server server.Server }

// AutoConfOf returns the files of a server.
func AutoConfOf(s server.Server) AutoConf { return AutoConf{s} }

// Read returns AutoFile with the contents of PrivateFile in place of the directive.
func (a AutoConf) Read() (string, error) {
	auto, private, err := a.ReadBoth()
	return ExpandInclude(auto, private), err
}

// ExpandInclude returns the text of AutoFile with that of PrivateFile in place of the directive.
func ExpandInclude(auto, private string) string {
	return strings.Replace(auto, IncludePrivate, private, 1)
}

// ReadBoth returns AutoFile and PrivateFile. Both may be missing.
func (a AutoConf) ReadBoth() (auto, private string, _ error) {
	autoBytes, err := os.ReadFile(a.server.Path(AutoFile))
	privateBytes, privateErr := os.ReadFile(a.server.Path(PrivateFile))
	for _, err := range []error{err, privateErr} {
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return "", "", err
		}
	}
	return string(autoBytes), string(privateBytes), nil
}

// StripParameters returns postgresql.auto.conf without the parameters p, and without those that the agent managed
// before. It also returns the values that it found.
func StripParameters(file string, p map[string]string) (next string, found map[string]string) {
	found = map[string]string{}
	for line := range strings.Lines(file) {
		if m := parameterLine.FindStringSubmatch(line); m != nil {
			found[strings.ToLower(m[1])] = strings.TrimSpace(line[len(m[0]):])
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

// FormatParameters returns the lines of a configuration file, sorted by name.
func FormatParameters(p map[string]string) string {
	var lines strings.Builder
	for _, name := range slices.Sorted(maps.Keys(p)) {
		lines.WriteString(name + " = " + Quote(p[name]) + "\n")
	}
	return lines.String()
}

// Quote quotes a value as ALTER SYSTEM does.
func Quote(value string) string {
	return "'" + strings.ReplaceAll(strings.ReplaceAll(value, `'`, `''`), `\`, `\\`) + "'"
}

// SetTarget replaces the recovery target in postgresql.auto.conf, or removes it if stop is nil. PostgreSQL refuses any
// target that it reads after the real one, even an empty one such as Patroni leaves in postgresql.conf. So the target
// must be in the last file, and cannot be on the command line.
func (a AutoConf) SetTarget(stop map[string]string) error {
	old, err := a.Read()
	if err != nil {
		return err
	}
	others, _ := StripParameters(old, map[string]string{
		"recovery_target": "", "recovery_target_inclusive": "", "recovery_target_lsn": "",
		"recovery_target_name": "", "recovery_target_time": "", "recovery_target_xid": "",
	})
	_, err = disk.WriteFile(a.server.Path(AutoFile), others+FormatParameters(stop))
	return err
}

// AppendParameters overrides parameters in postgresql.auto.conf.
func (a AutoConf) AppendParameters(p map[string]string) error {
	old, err := os.ReadFile(a.server.Path("postgresql.auto.conf"))
	if err == nil {
		_, err = disk.WriteFile(a.server.Path("postgresql.auto.conf"), string(old)+FormatParameters(p))
	}
	return err
}
