package backup

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// pgBackRest is a stanza of pgBackRest. The operator's options are in a file, because they may be secret. The options
// that describe the server are on the command line.
type pgBackRest struct {
	options map[string]string
	dir     string
	server  Server
	runner  Runner // set during Restore
}

// stanzaInfo is the output of "pgbackrest info".
type stanzaInfo struct {
	Repo []struct {
		Status struct {
			Code    int
			Message string
		}
	}
	DB []struct { // oldest first
		databaseKey
		SystemID uint64 `json:"system-id"`
	}
	Archive []struct {
		Database databaseKey
		ID, Max  string
	}
	Backup []stanzaBackup // oldest first

	warnings string // the standard error
}

type stanzaBackup struct {
	Label, Type string
	Database    databaseKey
	Archive     struct{ Start string }
	LSN         struct{ Start, Stop LSN }
	Timestamp   struct{ Start, Stop int64 }
	Info        struct {
		Size       int64
		Repository struct{ Delta int64 }
	}
	Error bool // it has pages with a wrong checksum; the command backup exits with 0 all the same

	// Only with --set.
	ErrorList  []string `json:"error-list"`
	Tablespace []struct {
		OID         uint32
		Destination string
	}
}

type databaseKey struct {
	ID   int
	Repo int `json:"repo-key"`
}

// Status codes of a repository in stanzaInfo.
const (
	statusMissingPath = 1
	statusMissingData = 3
	statusError       = 99
)

// queueOption makes archive-push discard a segment and exit with 0. The agents would then take the archive for
// complete, and all copies would remove that segment.
const queueOption = "archive-push-queue-max"

var (
	optionName   = regexp.MustCompile(`^[a-z][a-z0-9-]*$`)
	serverOption = regexp.MustCompile(`^pg1?-(path|port|socket-path|user)$`)
	// secretOption matches the options whose values an admin of the cluster may choose. Others name programs or files.
	secretOption  = regexp.MustCompile(`^repo\d*-.*(key|secret|token|pass|passphrase)$`)
	ignoredOption = regexp.MustCompile(`contains invalid option '(.+)'`)
	// logOptions keep messages out of the standard output.
	logOptions = []string{"--log-level-console=off", "--log-level-stderr=warn"}
	// invocationOptions select the program, its file and the stanza, so they cannot be in that file.
	invocationOptions = []string{"cmd", "config", "stanza"}
)

func validateOptions(options map[string]string) error {
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(options)) {
		switch value := options[name]; {
		case !optionName.MatchString(name) || value == "" || strings.ContainsAny(value, "\r\n\x00"):
			errs = append(errs, fmt.Errorf("pgbackrest: %q is not an option with a value on one line", name))
		case serverOption.MatchString(name):
			errs = append(errs, fmt.Errorf("pgbackrest: %s is set by the agent: remove it", name))
		case secretReference.MatchString(value) && !secretOption.MatchString(name):
			errs = append(errs, fmt.Errorf("pgbackrest: %s is not a secret option, so it cannot refer to one", name))
		case options["config"] != "" && !slices.Contains(invocationOptions, name):
			errs = append(errs, fmt.Errorf("pgbackrest: move %s to %s", name, options["config"]))
		case (name == "config" || strings.HasSuffix(name, "-path")) && !filepath.IsAbs(value):
			errs = append(errs, fmt.Errorf("pgbackrest: %s must be an absolute path", name))
		}
	}
	if options["config"] == "" && options["repo1-path"] == "" {
		errs = append(errs, errors.New("pgbackrest: repo1-path is required, unless config names a file that has it"))
	}
	return errors.Join(errs...)
}

func (p pgBackRest) String() string { return "pgBackRest stanza " + p.stanza() }

// ArchiveCommand overrides queueOption.
func (p pgBackRest) ArchiveCommand() string {
	return escapePercent(ShellWords(p.argv("archive-push", p.dataOption(), "--reset-"+queueOption)...)) + " %p"
}

func (p pgBackRest) RestoreCommand() string {
	get := ShellWords(p.argv("archive-get", p.dataOption(), "--no-archive-async")...)
	return stopOnError(escapePercent(get)+" %f %p", fmt.Sprint(exitNotFound))
}

// Push needs no data directory, so it also works for the segments of a copy that was dropped.
func (p pgBackRest) Push(ctx context.Context, path string) error {
	_, err := p.run(ctx, "archive-push", "--reset-pg1-path", "--reset-"+queueOption, "--no-archive-async", path)
	return err
}

func (p pgBackRest) Fetch(ctx context.Context, name, path string) error {
	_, err := p.run(ctx, "archive-get", p.dataOption(), "--no-archive-async", name, path)
	if exitCode(err) == exitNotFound {
		return fmt.Errorf("%w %s", ErrNotFound, name)
	}
	return err
}

func (p pgBackRest) History(ctx context.Context, timeline uint32) (string, error) {
	stanza, err := p.readInfo(ctx)
	if err != nil {
		return "", err
	}
	name, isCurrent := fmt.Sprintf("%08X.history", timeline), map[databaseKey]bool{}
	for _, db := range stanza.DB {
		isCurrent[db.databaseKey] = db.SystemID == stanza.DB[len(stanza.DB)-1].SystemID
	}
	for _, a := range stanza.Archive {
		if !isCurrent[a.Database] {
			continue
		}
		history, err := p.run(ctx, "repo-get", fmt.Sprint("--repo=", a.Database.Repo), "--ignore-missing",
			filepath.Join("archive", p.stanza(), a.ID, name))
		if exitCode(err) != exitNotFound {
			return string(history), err
		}
	}
	return "", fmt.Errorf("%w %s", ErrNotFound, name)
}

func (p pgBackRest) Create(ctx context.Context) error {
	_, err := p.run(ctx, "stanza-create", p.dataOption(), "--no-online")
	return err
}

func (p pgBackRest) Upgrade(ctx context.Context) error {
	_, err := p.run(ctx, "stanza-upgrade", p.dataOption(), "--no-online")
	return err
}

func (p pgBackRest) Info(ctx context.Context) (info Info, err error) {
	stanza, err := p.readInfo(ctx)
	if err != nil {
		return info, err
	}
	for _, r := range stanza.Repo {
		info.Missing = info.Missing || r.Status.Code == statusMissingPath || r.Status.Code == statusMissingData
	}
	for _, match := range ignoredOption.FindAllStringSubmatch(stanza.warnings, -1) {
		info.IgnoredOptions = append(info.IgnoredOptions, match[1])
	}
	if p.options[queueOption] != "" {
		info.UnsafeOptions = []string{queueOption}
	}
	systemIDs := map[databaseKey]uint64{}
	for _, db := range stanza.DB {
		systemIDs[db.databaseKey], info.SystemID = db.SystemID, db.SystemID
	}
	for _, a := range stanza.Archive {
		if systemIDs[a.Database] == info.SystemID {
			info.NewestSegment = max(info.NewestSegment, a.Max)
		}
	}
	for _, b := range stanza.Backup {
		var timeline uint32
		if _, err := fmt.Sscanf(b.Archive.Start, "%8X", &timeline); err != nil {
			continue // the backup of a stopped server has no place in the WAL
		}
		info.Backups = append(info.Backups, Backup{
			Name:        b.Label,
			Incremental: b.Type != "full",
			Started:     time.Unix(b.Timestamp.Start, 0),
			Finished:    time.Unix(b.Timestamp.Stop, 0),
			Timeline:    timeline,
			StartLSN:    b.LSN.Start,
			StopLSN:     b.LSN.Stop,
			SystemID:    systemIDs[b.Database],
			Bytes:       b.Info.Size,
			StoredBytes: b.Info.Repository.Delta,
			Damaged:     b.Error,
		})
	}
	return info, nil
}

func (p pgBackRest) BackUp(ctx context.Context, incremental bool) error {
	_, err := p.run(ctx, "backup", "--type="+backupType(incremental), p.dataOption(),
		"--no-expire-auto", "--reset-checksum-page", // the default verifies the pages if they have checksums
		"--pg1-socket-path="+p.server.SocketDir, fmt.Sprint("--pg1-port=", p.server.Port), "--pg1-user="+p.server.User)
	return err
}

func (p pgBackRest) DamagedFiles(ctx context.Context, name string) ([]string, error) {
	b, err := p.readBackup(ctx, name)
	return b.ErrorList, err
}

func (p pgBackRest) Tablespaces(ctx context.Context, name string) (map[uint32]string, error) {
	b, err := p.readBackup(ctx, name)
	locations := map[uint32]string{}
	for _, t := range b.Tablespace {
		locations[t.OID] = t.Destination
	}
	return locations, err
}

func (p pgBackRest) Restore(ctx context.Context, name, dir string, tablespaces map[uint32]string, r Runner) error {
	p.runner = r
	// With delta or links from the operator's file, the restore could overwrite the files of the running server.
	args := []string{
		"--set=" + name, "--pg1-path=" + dir, "--type=none", "--no-delta", "--no-link-all", "--reset-link-map",
	}
	for oid, location := range tablespaces {
		args = append(args, fmt.Sprintf("--tablespace-map=%d=%s", oid, location))
	}
	if _, err := p.run(ctx, "restore", args...); err != nil {
		return err
	}
	return removeSignalFiles(dir)
}

func (p pgBackRest) install() error {
	if p.options["config"] != "" {
		return nil
	}
	options := map[string]string{ // defaults
		"lock-path":      filepath.Join(p.dir, "lock"),
		"spool-path":     filepath.Join(p.dir, "spool"),
		"log-level-file": "off", // nothing would rotate the files, and the agent reports the errors
		"start-fast":     "y",
		"compress-type":  "zst", // gzip is too slow for the WAL of a busy server
	}
	maps.Copy(options, p.options)
	text := "[global]\n"
	for _, name := range slices.Sorted(maps.Keys(options)) {
		if !slices.Contains(invocationOptions, name) {
			text += name + "=" + options[name] + "\n"
		}
	}
	return installFile(p.configFile(), text)
}

func (p pgBackRest) readInfo(ctx context.Context, args ...string) (stanzaInfo, error) {
	var stderr bytes.Buffer
	args = append(slices.Concat(logOptions, args), "--output=json")
	out, err := Runner(nil).run(ctx, &stderr, "pgbackrest info", "/", p.argv("info", args...)...)
	if err != nil {
		return stanzaInfo{}, err
	}
	var stanzas [1]stanzaInfo
	if err := json.Unmarshal(out, &stanzas); err != nil {
		return stanzaInfo{}, fmt.Errorf("pgbackrest info: %w", err)
	}
	for _, r := range stanzas[0].Repo {
		if r.Status.Code == statusError { // the program still exits with 0
			return stanzaInfo{}, fmt.Errorf("pgbackrest info: %s", Summarize(r.Status.Message))
		}
	}
	stanzas[0].warnings = stderr.String()
	return stanzas[0], nil
}

// readBackup returns the details of one backup.
func (p pgBackRest) readBackup(ctx context.Context, name string) (stanzaBackup, error) {
	stanza, err := p.readInfo(ctx, "--set="+name)
	if i := slices.IndexFunc(stanza.Backup, func(b stanzaBackup) bool { return b.Label == name }); i >= 0 {
		return stanza.Backup[i], nil
	}
	return stanzaBackup{}, cmp.Or(err, fmt.Errorf("%s has no backup %s", p, name))
}

func (p pgBackRest) run(ctx context.Context, command string, args ...string) ([]byte, error) {
	args = slices.Concat(logOptions, args)
	return p.runner.run(ctx, new(bytes.Buffer), "pgbackrest "+command, "/", p.argv(command, args...)...)
}

func (p pgBackRest) argv(command string, args ...string) []string {
	program := cmp.Or(p.options["cmd"], "pgbackrest")
	return append([]string{program, "--config=" + p.configFile(), "--stanza=" + p.stanza(), command}, args...)
}

func (p pgBackRest) dataOption() string { return "--pg1-path=" + p.server.DataDir }

func (p pgBackRest) configFile() string {
	return cmp.Or(p.options["config"], filepath.Join(p.dir, "pgbackrest.conf"))
}

func (p pgBackRest) stanza() string {
	name := p.options["stanza"]
	if name != "" && p.server.Shard == 0 {
		return name
	}
	return fmt.Sprintf("%s-%d", cmp.Or(name, p.server.Group), p.server.Shard)
}

func backupType(incremental bool) string {
	if incremental {
		return "incr"
	}
	return "full"
}
