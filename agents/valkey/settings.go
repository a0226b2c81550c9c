package valkey

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// Reload replaces the parameters of the agent's file. Those of the document still take precedence. If Valkey refuses
// the result, nothing changes.
func (a *Agent) Reload(ctx context.Context, parameters map[string]string) error {
	m := a.machine
	m.changing.Lock()
	defer m.changing.Unlock()
	s, err := m.resolve(ctx, parameters, m.settings.Load().Document)
	if err != nil {
		return err
	}
	if err := errorOf(s.conflicts()); err != nil {
		return err
	}
	m.cfg.Parameters = parameters
	m.setSettings(s)
	return a.updateServers(ctx)
}

// Configure implements shard.Configurable. A server that does not answer gets the settings when it leads or follows.
func (a *Agent) Configure(ctx context.Context, c shard.Config) error {
	if len(c.Features) > 0 {
		return fmt.Errorf("unknown feature %s: the Valkey agent has none", c.Features[0])
	}
	doc, problems := parseDocument(c.Settings)
	if err := errorOf(problems); err != nil {
		return err
	}
	if err := a.checkMode(doc); err != nil {
		return err
	}
	m := a.machine
	m.changing.Lock()
	defer m.changing.Unlock()
	m.wantsCluster.Store(doc.Cluster)
	lacksCertificate := doc.TLS != TLSOff && m.certificate.Load() == nil
	m.awaitsFirstDocument.Store(lacksCertificate && !disk.Exists(m.documentFile()))
	if !reflect.DeepEqual(doc, m.settings.Load().Document) {
		if lacksCertificate {
			return errors.Join(shard.ErrBusy, errNoCertificate)
		}
		s, err := m.resolve(ctx, m.cfg.Parameters, doc)
		switch {
		case errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil:
			return errors.Join(shard.ErrBusy, err)
		case err != nil:
			return err
		case len(s.conflicts()) > 0:
			return errorOf(s.conflicts())
		case s.password == "" && m.settings.Load().password != "" && len(a.Reports()) > 0:
			return errNoPassword
		}
		if _, err := disk.WriteFile(m.documentFile(), string(c.Settings)); err != nil {
			return err
		}
		m.setSettings(s)
	}
	if err := a.updateServers(ctx); err != nil {
		return errors.Join(shard.ErrBusy, err)
	}
	return nil
}

// Verify implements shard.Configurable. It returns an error while a server neither leads nor streams, as during a
// failover or a restart, and until an append-only file is complete.
func (a *Agent) Verify(ctx context.Context, c shard.Config) (shard.Verification, error) {
	v := shard.Verification{Differences: map[string]string{}}
	want := a.machine.settings.Load()
	if doc, _ := parseDocument(c.Settings); !reflect.DeepEqual(doc, want.Document) {
		v.Differences["document"] = "another version"
	}
	for _, r := range a.Reports() {
		if !isHealthy(r) {
			return v, fmt.Errorf("%s/%d is %s", a.machine.cfg.Group, r.Shard, r.State)
		}
		d := a.driverOf(r.Shard)
		if err := cmp.Or(d.verify(ctx, want, v.Differences), d.checkJournal()); err != nil {
			return v, fmt.Errorf("%s/%d: %w", a.machine.cfg.Group, r.Shard, err)
		}
		if r.State == health.StatePrimary && d.needsRestart.Load() {
			v.HandOver = append(v.HandOver, r.Shard)
		}
	}
	return v, nil
}

// SetCredentials implements shard.Securable.
func (a *Agent) SetCredentials(ctx context.Context, c shard.Credentials) error {
	m := a.machine
	m.changing.Lock()
	defer m.changing.Unlock()
	newRoots, err := disk.WriteFile(m.rootsFile(), string(c.Roots))
	if err != nil {
		return err
	}
	newKey, err := disk.WriteFile(m.keyFile(), string(c.Key)+"\n"+string(c.Chain))
	if newRoots || newKey || m.certificate.Load() == nil {
		err = errors.Join(err, m.loadCertificate())
	}
	return errors.Join(err, m.cfg.storeSecrets(c.Secrets), a.updateServers(ctx))
}

// Review implements shard.Declarer.
func (a *Agent) Review(ctx context.Context, p shard.Proposal) (r shard.Review, _ error) {
	problem := func(text string, path ...string) {
		r.Problems = append(r.Problems, shard.Remark{Path: path, Text: text})
	}
	doc, problems := parseDocument(p.Settings)
	for _, remark := range problems {
		problem(remark.Text, append([]string{"settings"}, remark.Path...)...)
	}
	if hasObjects(p.Objects) {
		problem(noObjects, "objects")
	}
	if len(r.Problems) > 0 {
		return r, nil
	}
	m := a.machine
	m.changing.Lock()
	previous, _ := parseDocument(p.Previous)
	before, after := merge(m.cfg.Parameters, m.filePassword, previous), merge(m.cfg.Parameters, m.filePassword, doc)
	m.changing.Unlock()
	if after.password == "" {
		problem(errNoPassword.Error(), "settings")
	}
	if p.Exists && previous.Cluster != doc.Cluster {
		problem(clusterIsFixed, "settings", "cluster")
	}
	r.Uniform = []shard.Remark{
		{Path: []string{"settings", "tls"}, Text: string(doc.TLS)},
		{Path: []string{"settings", "cluster"}, Text: fmt.Sprint(doc.Cluster)},
	}
	if p.Exists && previous.TLS != doc.TLS {
		r.Costs = append(r.Costs, shard.Remark{Path: []string{"settings", "tls"}, Text: "new connections must change"})
		for _, mode := range previous.TLS.stepsTo(doc.TLS) {
			r.Steps = append(r.Steps, json.RawMessage(fmt.Sprintf(`{"tls":%q}`, mode)))
		}
	}
	err := m.withTrialServer(ctx, after, func(c *connection) error {
		changed := differences(before.parameters, after.parameters)
		if err := after.complete(ctx, c); err != nil {
			return err
		}
		for _, remark := range after.conflicts() {
			problem(remark.Text, append([]string{"settings"}, remark.Path...)...)
		}
		if !p.Exists {
			return nil
		}
		normal := after.normal
		r.Uniform = append(r.Uniform, shard.Remark{
			Path: []string{"settings", "parameters", "databases"},
			Text: normal.parameters["databases"],
		})
		for _, name := range changed {
			if _, err := c.do(ctx, "CONFIG", "SET", name, normal.parameters[name]); isReply(err) {
				path := []string{"settings", "parameters", name}
				r.Costs = append(r.Costs, shard.Remark{Path: path, Text: "restart and switchover"})
			}
		}
		return nil
	})
	if errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil {
		return r, err
	} else if err != nil {
		problem(err.Error(), "settings")
	}
	return r, nil
}

// Declare implements shard.Declarer. Valkey replicates no users, so they are settings, and a group has no objects.
func (a *Agent) Declare(_ context.Context, _ shard.ID, o shard.Objects) (shard.Declared, error) {
	if hasObjects(o) {
		return shard.Declared{Problems: []shard.Remark{{Path: []string{"objects"}, Text: noObjects}}}, nil
	}
	return shard.Declared{}, nil
}

const noObjects = "Valkey has no objects: declare its users in settings.users"

func hasObjects(o shard.Objects) bool {
	var keys map[string]json.RawMessage
	return len(o.Spec) > 0 && (json.Unmarshal(o.Spec, &keys) != nil || len(keys) > 0)
}

// updateServers puts the present settings and certificate in force on the servers that answer.
func (a *Agent) updateServers(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, updateTimeout)
	defer cancel()
	for _, r := range a.Reports() {
		// A follower that does not stream updates itself before each attempt.
		if isHealthy(r) || r.State == health.StatePromoting {
			err = errors.Join(err, a.driverOf(r.Shard).update(ctx))
		}
	}
	return err
}

func isHealthy(r health.Report) bool {
	healthy := []string{health.StatePrimary, health.StateStandby, health.StateObserver}
	return slices.Contains(healthy, r.State)
}

// update puts the present settings and certificate in force on the server, unless that has been done.
func (d *driver) update(ctx context.Context) error {
	if err := d.updating.Acquire(ctx, 1); err != nil {
		return err
	}
	defer d.updating.Release(1)
	want, certificate := d.machine.settings.Load(), d.machine.certificate.Load()
	if want == d.settings && certificate == d.certificate {
		return nil
	}
	got, err := readSettings(ctx, d.local, want)
	if err != nil {
		return err
	}
	needsRestart := false
	var journalErr error
	for _, name := range inSafeOrder(want.parametersToChange(got), got, want.normal) {
		// A trial server has started with this value, so a refusal means that a running server cannot change it. Only
		// appendonly is refused for reasons that pass, such as a failed fork.
		_, err := d.local.do(ctx, "CONFIG", "SET", name, want.normal.parameters[name])
		if isReply(err) && name == "appendonly" {
			journalErr = fmt.Errorf("%w: %w", errJournalFailed, err)
		} else if isReply(err) {
			d.server.Log.Info("a parameter needs a restart", "name", name, "reason", err)
			needsRestart = true
		} else if err != nil {
			return err
		}
	}
	d.needsRestart.Store(needsRestart)
	if err := errors.Join(journalErr, d.updateUsers(ctx, got, want), d.updateListener(ctx, want)); err != nil {
		return err
	}
	d.settings, d.certificate = want, certificate
	return nil
}

func (d *driver) updateUsers(ctx context.Context, got readBack, want *settings) error {
	for _, name := range differences(got.users, want.normal.users) {
		command := redis.Args{"DELUSER", name}
		if rules, ok := want.users[name]; ok {
			command = redis.Args{"SETUSER", name, "reset"}.AddFlat(rules)
		}
		if _, err := d.local.do(ctx, "ACL", command...); err != nil {
			return fmt.Errorf("user %s: %w", name, err)
		}
	}
	users, err := readUsers(ctx, d.local)
	if err != nil {
		return err
	}
	d.spelled.Store(&spelledUsers{of: want, users: users})
	if d.replicationUser == "" {
		return nil
	}
	return d.admitReplicas(ctx, want)
}

// A trial server runs the program that is installed now. During an upgrade, the real server has another version, which
// has other parameters, and spells the rules of users in another way. Neither is a reason to change or restart it.

// parametersToChange returns the names of the parameters in which a server differs from s. It omits those that only one
// of the two versions has, unless the operator has set them.
func (s *settings) parametersToChange(got readBack) []string {
	return slices.DeleteFunc(differences(got.parameters, s.normal.parameters), func(name string) bool {
		_, isSet := s.parameters[name]
		_, isInServer := got.parameters[name]
		_, isInTrial := s.normal.parameters[name]
		return !isSet && isInServer != isInTrial
	})
}

// spelledUsers is readBack.users, as a server has reported it just after it was given some settings.
type spelledUsers struct {
	of    *settings
	users map[string]string
}

// usersOf returns the readBack.users that the server must have with the settings s.
func (d *driver) usersOf(s *settings) map[string]string {
	if spelled := d.spelled.Load(); spelled != nil && spelled.of == s {
		return spelled.users
	}
	return s.normal.users
}

// updateListener makes the server read its certificate again, and serve TLS or plain text. Open connections remain.
func (d *driver) updateListener(ctx context.Context, want *settings) error {
	directives, err := d.listening(want)
	if err != nil {
		return err
	}
	_, err = d.local.do(ctx, "CONFIG", redis.Args{"SET"}.AddFlat(slices.Concat(directives...))...)
	return err
}

// verify adds each setting of the server that differs from want, with its present value.
func (d *driver) verify(ctx context.Context, want *settings, found map[string]string) error {
	got, err := readSettings(ctx, d.local, want)
	if err != nil {
		return err
	}
	for _, name := range want.parametersToChange(got) {
		found["parameters."+name] = got.parameters[name]
	}
	for _, name := range differences(got.users, d.usersOf(want)) {
		found["users."+name] = "other rules or passwords"
	}
	ports, err := redis.StringMap(d.local.do(ctx, "CONFIG", "GET", "tls-port"))
	if served := ports["tls-port"] != "0"; served != want.TLS.isServed() {
		found["tls"] = yesOrNo(served)
	}
	return err
}

// secondName matches the aliases that Valkey lists beside the present names of parameters.
var secondName = regexp.MustCompile(`slave|master|ziplist|_|^lua-time-limit$`)

// readSettings returns the parameters and users of a server. It omits what the agent sets for each server.
func readSettings(ctx context.Context, c *connection, s *settings) (readBack, error) {
	names := slices.Sorted(maps.Keys(s.parameters)) // some parameters are listed only by name
	parameters, err := redis.StringMap(c.do(ctx, "CONFIG", redis.Args{"GET", "*"}.AddFlat(names)...))
	if err != nil {
		return readBack{}, err
	}
	maps.DeleteFunc(parameters, func(name, _ string) bool {
		_, isSet := s.parameters[name]
		isPerServer := name == "bind" || name == "maxmemory" && s.sharesMemory()
		return !isSet && (agentParameter.MatchString(name) || secondName.MatchString(name) || isPerServer)
	})
	users, err := readUsers(ctx, c)
	return readBack{parameters: parameters, users: users}, err
}

// readUsers returns readBack.users.
func readUsers(ctx context.Context, c *connection) (map[string]string, error) {
	lines, err := redis.Strings(c.do(ctx, "ACL", "LIST"))
	users := map[string]string{}
	for _, line := range lines {
		name, rules, _ := strings.Cut(strings.TrimPrefix(line, "user "), " ")
		if name != agentUser && !isReplicationUser(name) {
			users[name] = rules
		}
	}
	return users, err
}

// errorOf returns the problems of a document as one error.
func errorOf(problems []shard.Remark) (err error) {
	for _, p := range problems {
		err = errors.Join(err, fmt.Errorf("%s: %s", strings.Join(p.Path, "."), p.Text))
	}
	return err
}
