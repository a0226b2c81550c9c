package backup

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

// Barman is a repository in an S3 bucket, which the programs barman-cloud-* maintain.
type Barman struct {
	URL         string `yaml:"url"` // s3://BUCKET/PATH; each shard has the directory GROUP-SHARD below it
	EndpointURL string `yaml:"endpoint_url"`
	Region      string `yaml:"region"`
	CAFile      string `yaml:"ca_file"`
	// AccessKeyID and SecretAccessKey may refer to secrets. Without them, Barman looks for the keys of the machine.
	AccessKeyID     string `yaml:"access_key_id"`
	SecretAccessKey string `yaml:"secret_access_key"`
	// Retention is a retention policy of Barman. Without it, nothing is deleted.
	Retention string `yaml:"retention"`

	Unknown map[string]any `yaml:",inline"` // rejected by Config.Validate

	// archived has the barmanBackup.key of the backups whose last segment was found, because each look is a download.
	archived sync.Map
}

// barmanTool is the Barman repository of one shard. Each command reads the keys from a file into its environment.
type barmanTool struct {
	commandTool // moves the WAL
	config      *Barman
	dir         string
}

// barmanBackup is an entry in the output of barman-cloud-backup-list.
type barmanBackup struct {
	ID          string `json:"backup_id"`
	Status      string
	Label       string `json:"backup_label"`
	SystemID    uint64 `json:"systemid,string"`
	Timeline    uint32
	Began       string `json:"begin_time"`
	Ended       string `json:"end_time"`
	StartLSN    LSN    `json:"begin_xlog"`
	StopLSN     LSN    `json:"end_xlog"`
	SegmentSize LSN    `json:"xlog_segment_size"`
	Tablespaces []barmanTablespace
}

type barmanTablespace struct {
	name, location string
	oid            uint32
}

const barmanEnvironmentFile = "barman.env"

var (
	bucketURL       = regexp.MustCompile(`^s3://[\w.-]+(/[\w./=-]*)?$`)
	endpointURL     = regexp.MustCompile(`^(https?://[^\s@]+)?$`)
	retentionPolicy = regexp.MustCompile(`(?i)^(redundancy [1-9]\d*|recovery window of [1-9]\d* (day|week|month)s?)?$`)
)

func (b *Barman) validate() error {
	errs := []error{rejectKeys(b.Unknown)}
	require := func(ok bool, rule string) {
		if !ok {
			errs = append(errs, errors.New("barman: "+rule))
		}
	}
	require(bucketURL.MatchString(b.URL), "url must have the form s3://BUCKET/PATH")
	require(endpointURL.MatchString(b.EndpointURL), "endpoint_url must have the form https://HOST:PORT")
	require(b.CAFile == "" || filepath.IsAbs(b.CAFile), "ca_file must be an absolute path")
	require((b.AccessKeyID == "") == (b.SecretAccessKey == ""), "set both access_key_id and secret_access_key, or none")
	require(!secretReference.MatchString(b.EndpointURL+b.Region+b.CAFile), "only the two keys can refer to secrets")
	require(retentionPolicy.MatchString(b.Retention),
		`retention must have the form "REDUNDANCY 2" or "RECOVERY WINDOW OF 7 DAYS"`)
	return errors.Join(errs...)
}

func (b *Barman) install(dir string, secrets map[string]string) error {
	variables, err := ResolveSecrets(map[string]string{
		"AWS_ACCESS_KEY_ID":     b.AccessKeyID,
		"AWS_SECRET_ACCESS_KEY": b.SecretAccessKey,
		"AWS_DEFAULT_REGION":    b.Region,
		"AWS_CA_BUNDLE":         b.CAFile,
		// Barman names a backup after the local time, and lists the server's times without their zone.
		"TZ":   "UTC",
		"PGTZ": "UTC",
	}, secrets)
	if err != nil {
		return err
	}
	var text string
	for _, name := range slices.Sorted(maps.Keys(variables)) {
		if variables[name] != "" {
			text += "export " + name + "=" + ShellWords(variables[name]) + "\n"
		}
	}
	return installFile(filepath.Join(dir, barmanEnvironmentFile), text)
}

func (b *Barman) open(dir string, s Server) barmanTool {
	t := barmanTool{commandTool: commandTool{server: s}, config: b, dir: dir}
	t.commands.Fetch = t.fetchCommand("%p")
	// Barman would return NAME.partial in place of a missing segment NAME, and so hide a gap. No recovery needs it.
	// Barman also overwrites silently, so two servers with the same timeline would mix their WAL.
	t.commands.Archive = "case %f in *.partial) exit 0;; esac; " +
		`archived=$(mktemp) || exit 2; trap 'rm -f "$archived"' EXIT; (` + t.fetchCommand(`"$archived"`) + "); " +
		`case $? in 0) cmp %p "$archived" >&2; exit;; 1) ;; *) exit 2;; esac; ` +
		"(" + escapePercent(t.command("wal-archive", "--gzip")) + " %p)"
	return t
}

func (t barmanTool) String() string {
	return "Barman at " + strings.TrimSuffix(t.config.URL, "/") + "/" + t.serverName()
}

// Info leaves out a standby's backup until the archive has its WAL. Barman lists such a backup as soon as its files are
// copied, because only a primary waits for the archiver.
func (t barmanTool) Info(ctx context.Context) (info Info, _ error) {
	all, err := t.list(ctx)
	if err != nil {
		return info, err
	}
	archivedUpTo := map[uint32]LSN{} // by timeline; a primary archives its segments in order
	for _, b := range slices.Backward(all) {
		info.SystemID = cmp.Or(info.SystemID, b.SystemID)
		if strings.Contains(b.Label, "BACKUP FROM: standby") && b.StopLSN > archivedUpTo[b.Timeline] {
			if err := t.findLastSegment(ctx, b); errors.Is(err, ErrNotFound) {
				continue
			} else if err != nil {
				return Info{}, err
			}
		}
		archivedUpTo[b.Timeline] = max(archivedUpTo[b.Timeline], b.StopLSN)
		started, startErr := time.Parse(time.ANSIC, b.Began)
		finished, finishErr := time.Parse(time.ANSIC, b.Ended)
		if err := errors.Join(startErr, finishErr); err != nil {
			return Info{}, fmt.Errorf("backup %s: %w", b.ID, err)
		}
		info.Backups = append(info.Backups, Backup{
			Name:     b.ID,
			Started:  started,
			Finished: finished,
			Timeline: b.Timeline,
			StartLSN: b.StartLSN,
			StopLSN:  b.StopLSN,
			SystemID: b.SystemID,
		})
	}
	slices.Reverse(info.Backups)
	return info, nil
}

// BackUp always takes a full backup.
func (t barmanTool) BackUp(ctx context.Context, _ bool) error {
	buffers, err := datadir.MakeScratch("", "postgres") // Barman cannot clean up when it is killed
	if err != nil {
		return err
	}
	defer datadir.RemoveScratch(buffers)
	command := t.command("backup", "--gzip", "--immediate-checkpoint",
		"--host="+t.server.SocketDir, fmt.Sprint("--port=", t.server.Port), "--user="+t.server.User)
	// The backup ends with its session, which is idle while the files are copied.
	const options = "-c statement_timeout=0 -c idle_session_timeout=0 -c idle_in_transaction_session_timeout=0"
	_, err = t.run(ctx, "backup", command, "/", "TMPDIR="+buffers, "PGOPTIONS="+options)
	return err
}

func (t barmanTool) Expire(ctx context.Context) error {
	if t.config.Retention == "" {
		return nil
	}
	_, err := t.run(ctx, "delete", t.command("backup-delete", "--retention-policy="+t.config.Retention), "/")
	return err
}

func (t barmanTool) Tablespaces(ctx context.Context, name string) (map[uint32]string, error) {
	b, err := t.find(ctx, name)
	locations := map[uint32]string{}
	for _, s := range b.Tablespaces {
		locations[s.oid] = s.location
	}
	return locations, err
}

func (t barmanTool) Restore(ctx context.Context, name, dir string, tablespaces map[uint32]string, r Runner) error {
	b, err := t.find(ctx, name)
	if err != nil {
		return err
	}
	t.runner = r
	var options []string
	for _, s := range b.Tablespaces {
		if strings.Contains(s.name, ":") { // Barman would ignore the option, and write to the original location
			return fmt.Errorf("barman-cloud-restore cannot move tablespace %q, because its name has a colon", s.name)
		}
		options = append(options, "--tablespace="+s.name+":"+tablespaces[s.oid])
	}
	if err := t.restoreWith(ctx, t.command("restore", options...)+" "+ShellWords(name, dir), name, dir); err != nil {
		return err
	}
	for _, location := range tablespaces {
		if err := syncFileSystem(ctx, location); err != nil {
			return err
		}
	}
	return nil
}

func (t barmanTool) find(ctx context.Context, name string) (barmanBackup, error) {
	all, err := t.list(ctx)
	if i := slices.IndexFunc(all, func(b barmanBackup) bool { return b.ID == name }); i >= 0 {
		return all[i], nil
	}
	return barmanBackup{}, cmp.Or(err, fmt.Errorf("%s has no backup %s", t, name))
}

// list returns the backups whose files are complete, oldest first.
func (t barmanTool) list(ctx context.Context) ([]barmanBackup, error) {
	const title = "barman-cloud-backup-list"
	var stderr bytes.Buffer
	out, err := Runner(nil).run(ctx, &stderr, title, "/", "/bin/sh", "-c", t.command("backup-list", "--format=json"))
	if err != nil {
		return nil, err
	}
	var list struct {
		Backups []barmanBackup `json:"backups_list"`
	}
	if err := json.Unmarshal(out, &list); err != nil {
		return nil, fmt.Errorf("%s: %w", title, err)
	}
	if len(list.Backups) == 0 && strings.Contains(stderr.String(), "backup.info") { // it skips what it cannot read
		return nil, fmt.Errorf("%s: %s", title, Summarize(stderr.String()))
	}
	return slices.DeleteFunc(list.Backups, func(b barmanBackup) bool {
		return b.Status != "DONE" || b.SegmentSize == 0
	}), nil
}

// findLastSegment returns ErrNotFound if the archive lacks the end of the WAL that makes a backup consistent.
func (t barmanTool) findLastSegment(ctx context.Context, b barmanBackup) error {
	if _, ok := t.config.archived.Load(b.key()); ok {
		return nil
	}
	last := b.StopLSN - 1
	name := fmt.Sprintf("%08X%08X%08X", b.Timeline, last>>32, last%(1<<32)/b.SegmentSize)
	if err := t.Fetch(ctx, name, os.DevNull); err != nil {
		return err
	}
	t.config.archived.Store(b.key(), true)
	return nil
}

// fetchCommand returns a Commands.Fetch that writes to a path. Barman also exits with 1 if the bucket is missing, or if
// Python fails. Only its message tells the cases apart.
func (t barmanTool) fetchCommand(path string) string {
	return "out=$(" + escapePercent(t.command("wal-restore", "--verbose")) + " %f " + path + " 2>&1) || " +
		`case $out in *"WAL file %f "*"does not exist"*) exit 1;; *) echo "$out" >&2; exit 2;; esac`
}

// command returns a shell command that runs one of Barman's programs. The caller may append further operands.
func (t barmanTool) command(program string, options ...string) string {
	argv := append([]string{"barman-cloud-" + program}, options...)
	if t.config.EndpointURL != "" {
		argv = append(argv, "--endpoint-url="+t.config.EndpointURL)
	}
	argv = append(argv, t.config.URL, t.serverName())
	return ". " + ShellWords(filepath.Join(t.dir, barmanEnvironmentFile)) + " && exec " + ShellWords(argv...)
}

func (t barmanTool) serverName() string { return fmt.Sprintf("%s-%d", t.server.Group, t.server.Shard) }

// key tells a backup from those of other shards.
func (b barmanBackup) key() string { return fmt.Sprint(b.SystemID, "/", b.ID) }

// UnmarshalJSON reads the array [name, OID, location].
func (s *barmanTablespace) UnmarshalJSON(text []byte) error {
	return json.Unmarshal(text, &[]any{&s.name, &s.oid, &s.location})
}
