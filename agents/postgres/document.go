package postgres

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// Documents
//
// Cairn rolls out a document with the keys of Settings, which is layered over the configuration file. The document's
// author administers the Cairn cluster, but need not have an account on the machines or in the database. So a document
// must not be able to run a program, name a file, or admit a client without credentials.

var (
	// machineParameter matches the parameters that name programs, files or addresses, or set the permissions of files.
	machineParameter = regexp.MustCompile(
		`(command|library|file|filename|file_mode|[_.]dir|directory|_path)$|` +
			`^(unix_socket_.*|listen_addresses|jit_provider|oauth_validator_libraries)$`)
	// installedLibraries matches a list of libraries without directories.
	installedLibraries = regexp.MustCompile(`^[\w, -]*$`)
	// documentRule matches the rules of pg_hba.conf that a document may contain. Such a rule must require a password or
	// a certificate, or reject the client. It must not refer to another file.
	documentRule = regexp.MustCompile(
		`^(local|host\w*)([ \t]+[^\s\x00@#"\\=]+){2,4}[ \t]+(scram-sha-256|md5|cert|reject)` +
			`([ \t]+(clientcert|clientname|map)=[\w-]+)*$`)
)

// parseDocument returns the settings of a document. Its errors quote no values, which may be secrets.
func parseDocument(text []byte) (s Settings, err error) {
	var doc struct {
		Parameters map[string]any `json:"parameters"`
		HBA        []string       `json:"pg_hba"`
	}
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	d.UseNumber()
	if err := d.Decode(&doc); err != nil && len(text) > 0 {
		return s, fmt.Errorf("want the keys parameters (names with values) and pg_hba (a list of rules): %w", err)
	}
	s = Settings{Parameters: map[string]string{}, HBA: doc.HBA}
	var errs []error
	for _, key := range slices.Sorted(maps.Keys(doc.Parameters)) {
		name, value := strings.ToLower(key), doc.Parameters[key]
		switch value.(type) {
		case string, json.Number, bool:
			s.Parameters[name] = fmt.Sprint(value)
		default:
			errs = append(errs, fmt.Errorf("parameters: %s needs a string, a number or a boolean", name))
		}
		if isMachineParameter(name) ||
			strings.HasSuffix(name, "_libraries") && !installedLibraries.MatchString(s.Parameters[name]) {
			errs = append(errs,
				fmt.Errorf("parameters: %s gives access to the machine: set it in the agent's configuration file",
					name))
		}
	}
	for i, rule := range s.HBA {
		if !documentRule.MatchString(rule) {
			errs = append(errs, fmt.Errorf("pg_hba: rule %d is not a plain rule with scram-sha-256, md5, "+
				"cert or reject: put it in the agent's configuration file", i+1))
		}
	}
	return s, cmp.Or(s.validate(), errors.Join(errs...))
}

func isMachineParameter(name string) bool {
	return machineParameter.MatchString(name) && name != "search_path"
}

// merged returns the file with the document layered over it: its parameters replace those of the same name, and its rules come
// first. All names are in lower case.
func (l layers) merged() *Settings {
	out := &Settings{Parameters: map[string]string{}, HBA: slices.Concat(l.document.HBA, l.file.HBA)}
	for _, layer := range []map[string]string{l.file.Parameters, l.document.Parameters} {
		for name, value := range layer {
			out.Parameters[strings.ToLower(name)] = value
		}
	}
	return out
}

// documentFile returns the path at which the document is stored. After a restart, the agent may have to configure its
// servers before Cairn has sent the document again.
func (a *Agent) documentFile() string { return filepath.Join(a.cfg.Directory, "document.json") }

func (a *Agent) readDocument() (document Settings, _ error) {
	text, err := os.ReadFile(a.documentFile())
	if errors.Is(err, fs.ErrNotExist) {
		return document, nil
	} else if err == nil {
		err = json.Unmarshal(text, &document)
	}
	if err != nil {
		return document, fmt.Errorf("read %s: %w", a.documentFile(), err)
	}
	return document, nil
}

func (a *Agent) writeDocument(document Settings) error {
	text, err := json.Marshal(document)
	if err == nil {
		_, err = writeFile(a.documentFile(), string(text)+"\n")
	}
	return err
}

// Configure implements shard.Configurable. It leaves the servers of paused shards alone.
func (a *Agent) Configure(ctx context.Context, c shard.Config) error {
	if len(c.Features) > 0 {
		return fmt.Errorf("unknown feature %s: the PostgreSQL agent has none", c.Features[0])
	}
	document, err := parseDocument(c.Settings)
	if err != nil {
		return err
	}
	present, unlock := a.settings.lock()
	defer unlock()
	if maps.Equal(document.Parameters, present.document.Parameters) && slices.Equal(document.HBA, present.document.HBA) {
		// Cairn sends the document whenever the agent attaches to its node, and the copies cannot start until this call
		// returns. So skip the slow checks if nothing has changed.
		return nil
	}
	if err = a.apply(ctx, present, layers{file: present.file, document: document}); err == nil {
		a.log.Info("applied the document", "version", c.Version)
	} else if ctx.Err() != nil {
		err = errors.Join(shard.ErrBusy, err)
	}
	return err
}

// Verify implements shard.Configurable. It returns an error while a server neither leads nor streams, as during a
// failover. After unhealthyAfter, it reports that state as a problem.
func (a *Agent) Verify(ctx context.Context, c shard.Config) (shard.Verification, error) {
	v := shard.Verification{Differences: map[string]string{}}
	document, err := parseDocument(c.Settings)
	if err != nil {
		return v, err
	}
	present, unlock := a.settings.lock()
	defer unlock()
	want := layers{file: present.file, document: document}.merged()
	var inconclusive error
	for _, m := range a.allCopies() {
		st, o := m.local.state.Load(), m.local.observed.load()
		switch {
		case st.Phase != whole || st.Released: // a new copy starts with the present settings
		case m.local.isHealthy():
			if err := m.watcher.verify(ctx, want, &v); err != nil {
				inconclusive = fmt.Errorf("%s: %w", m.local.name(), err)
			}
		case o.starts >= maxStarts && !m.local.server.running():
			v.Differences[m.local.name()], v.Problem = "stopped", m.local.name()+" does not start"
			v.Refusal = fmt.Sprintf("%s: %v", v.Problem, m.local.server.exitError(startFailure))
		case time.Since(o.healthyAt) > unhealthyAfter && !st.Paused && m.local.server.finalCheckpointer().pid == 0:
			v.Differences[m.local.name()], v.Problem = m.report().State, m.local.name()+" neither leads nor streams"
		default:
			inconclusive = fmt.Errorf("%s is %s", m.local.name(), m.report().State)
		}
	}
	if v.Problem != "" {
		return v, nil
	}
	return v, inconclusive
}

// verify compares a healthy server with the wanted settings, and records the differences in v.
func (w *watcher) verify(ctx context.Context, want *Settings, v *shard.Verification) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := w.local.dialer.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	if err := checkConfigFiles(ctx, conn); err != nil {
		return err
	}
	st, leads := w.local.state.Load(), w.local.leadership.Load() != nil
	parameters := maps.Clone(want.Parameters)
	if libraries, ok := parameters["shared_preload_libraries"]; ok {
		parameters["shared_preload_libraries"] = w.local.server.programs().withModule(libraries)
	}
	if st.raisesWALKeepSize(parameters["wal_keep_size"]) {
		delete(parameters, "wal_keep_size")
	}
	for name := range w.local.archiving.load().budget.limits(parameters) {
		delete(parameters, name)
	}
	if w.local.machine.fencesArchive() {
		delete(parameters, "archive_command")
	}
	differences, err := queryDifferences(ctx, conn, parameters, leads)
	if err != nil {
		return err
	}
	for _, d := range differences {
		if st.Paused {
			d.Value += " (" + w.local.name() + " is paused)"
		} else if d.NeedsRestart {
			d.Value += " (until " + w.local.name() + " restarts)"
		}
		v.Differences["parameters."+d.Name] = d.Value
	}
	if slices.ContainsFunc(differences, func(d difference) bool { return d.NeedsRestart }) {
		switch obstacle, err := new(fileChecker).check(ctx, w.local, conn, nil /* members */); {
		case err != nil:
			return err
		case obstacle != "":
			v.Problem = w.local.name() + " would not start"
			v.Refusal = v.Problem + ": " + obstacle
		case leads:
			v.HandOver = append(v.HandOver, w.local.id)
		}
	}
	return w.verifyRules(ctx, conn, want, v)
}

// verifyRules checks that pg_hba.conf starts with the wanted rules. If any line is invalid, the server keeps its
// previous ones.
func (w *watcher) verifyRules(ctx context.Context, conn *pgx.Conn, want *Settings, v *shard.Verification) error {
	var rules, problem string
	err := conn.QueryRow(ctx,
		"select pg_read_file(current_setting('hba_file')), coalesce(min(error), '') from pg_hba_file_rules").
		Scan(&rules, &problem)
	if err == nil && (problem != "" || !strings.HasPrefix(rules, w.local.machine.hbaRules(want))) {
		v.Differences["pg_hba"] = "(" + cmp.Or(problem, "other rules") + ")"
	}
	return err
}

// difference is a parameter that does not have the configured value.
type difference struct {
	Name, Value  string
	NeedsRestart bool
}

// queryDifferences returns the parameters that differ from those wanted, and all that wait for a restart.
//
// It compares the text that the server reads from its files, so that units, the server's spelling of a value and the
// options of this session do not matter. The agent reloads the server after each change, so the text is in effect
// unless the server reports pending_restart.
func queryDifferences(ctx context.Context, conn *pgx.Conn, want map[string]string, leads bool) ([]difference, error) {
	needsRestart := sqlStandbyNeedsRestart
	if leads {
		needsRestart = sqlPrimaryNeedsRestart
	}
	return queryAll[difference](ctx, conn, `
		with running as (select lower(name) name, current_setting(name) shown, `+needsRestart+` restart
		                 from pg_settings s),
		     file as (select distinct on (lower(name)) lower(name) name, setting
		              from pg_file_settings order by lower(name), seqno desc)
		select name, coalesce(case when restart then shown end, setting, shown, '(not set)'), restart is true
		from jsonb_each_text($1) wanted(name, value) left join file using (name) full join running using (name)
		where restart or value is not null and value is distinct from setting`, want)
}
