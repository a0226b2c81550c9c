package declare

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Reviewer checks declarations against one machine.
type Reviewer struct {
	Machine  *local.Machine
	File     conf.Settings     // from the agent's configuration file
	Versions []server.Programs // those in use; at least one
}

// Review does the work of shard.Declarer.Review.
func (r Reviewer) Review(ctx context.Context, p shard.Proposal) (review shard.Review, _ error) {
	spec, found := parseSpec(p.Objects, r.Machine.Account.Superuser)
	if err := r.checkExtensions(ctx, spec, &found); err != nil {
		return review, err
	}
	if !p.Exists && len(found) == 0 {
		_, found = plan(spec, newCatalog(spec, r.Machine.Account.Superuser), p.Objects)
	}
	document, remarks := conf.ReviewDocument(p.Settings)
	for _, remark := range remarks {
		found.add(settingPath(remark.Path...), "%s", remark.Text)
	}
	if len(remarks) > 0 {
		return shard.Review{Problems: found}, nil
	}
	previous, _ := conf.ReviewDocument(p.Previous) // an invalid part is not in force
	old := conf.Layers{File: r.File, Document: previous}.Merged()
	next := conf.Layers{File: r.File, Document: document}.Merged()
	r.checkTLS(next, &found)
	r.checkInitdb(ctx, old, next, p.Exists, &found)
	review.Costs = r.checkParameters(ctx, old, next, &found)
	if old.Sizing != next.Sizing {
		review.Costs = append(review.Costs, shard.Remark{Path: settingPath("sizing"), Text: "at the next restart"})
	}
	if p.Exists {
		for _, mode := range old.TLS.StepsTo(next.TLS) {
			review.Steps = append(review.Steps, json.RawMessage(fmt.Sprintf(`{"tls":%q}`, mode)))
		}
		if steps := len(review.Steps); steps > 0 {
			cost := shard.Remark{Path: settingPath("tls"), Text: fmt.Sprint(steps+1, " reloads")}
			review.Costs = append(review.Costs, cost)
		}
	}
	review.Problems, review.Uniform = found, uniform(&document)
	return review, ctx.Err()
}

func settingPath(keys ...string) []string { return append([]string{"settings"}, keys...) }

// uniform returns the settings in which the servers of a shard must not differ.
func uniform(s *conf.Settings) []shard.Remark {
	all := []shard.Remark{
		{Path: settingPath("tls"), Text: s.TLS.String()},
		{Path: settingPath("initdb"), Text: strings.Join(s.Initdb.Args(), " ")},
	}
	for _, limit := range conf.StandbyLimits {
		all = append(all, shard.Remark{Path: settingPath("parameters", limit.Name), Text: s.Parameters[limit.Name]})
	}
	return all
}

func (r Reviewer) checkTLS(s *conf.Settings, found *problems) {
	if err := r.Machine.Cfg.CheckTLS(s); err != nil {
		found.add(settingPath("tls"), "%v", err)
	} else if err := r.Machine.CheckLogin(s); err != nil {
		found.add(settingPath("tls"), "%v", err)
	}
}

// checkInitdb creates a database as a trial, because nothing else shows whether the machine has a locale.
func (r Reviewer) checkInitdb(ctx context.Context, old, next *conf.Settings, exists bool, found *problems) {
	switch {
	case exists && !slices.Equal(old.Initdb.Args(), next.Initdb.Args()):
		found.add(settingPath("initdb"), "these options were fixed when the group was created")
	case !exists && next.Initdb != conf.Initdb{}:
		if err := r.tryInitdb(ctx, next.Initdb); err != nil {
			found.add(settingPath("initdb"), "%v", err)
		}
	}
}

func (r Reviewer) tryInitdb(ctx context.Context, options conf.Initdb) error {
	dir, err := datadir.MakeScratch("", "postgres")
	if err != nil {
		return err
	}
	defer datadir.RemoveScratch(dir)
	options.WALSegmentSize = 1
	_, err = server.Server{Bin: r.Versions[0].Bin}.Run(ctx, "initdb", append(options.Args(), "--no-sync", "-D", dir)...)
	return err
}

// checkParameters lets PostgreSQL parse each changed parameter, and returns those that need a restart.
func (r Reviewer) checkParameters(ctx context.Context, old, next *conf.Settings, found *problems) []shard.Remark {
	var costs []shard.Remark
	// Each line has the name of a parameter, and then when it can change. Without it, the rollout still restarts.
	described, _ := server.Server{Bin: r.Versions[0].Bin}.Run(ctx, "postgres", "--describe-config")
	all := maps.Clone(old.Parameters)
	maps.Copy(all, next.Parameters)
	for _, name := range sortedKeys(all) {
		value, isSet := next.Parameters[name]
		if before, wasSet := old.Parameters[name]; wasSet == isSet && before == value {
			continue
		}
		path := settingPath("parameters", name)
		if strings.Contains("\n"+strings.ToLower(described), "\n"+name+"\tpostmaster\t") {
			costs = append(costs, shard.Remark{Path: path, Text: "restart and switchover"})
		}
		if r.Machine.Cfg.Backup != nil && slices.Contains(conf.ArchiveParameters, name) {
			found.add(path, "the section backup of the agent's file sets it")
		}
		for _, version := range r.Versions {
			single := &conf.Settings{Parameters: map[string]string{name: value}}
			if err := conf.CheckParameters(ctx, version, single); isSet && err != nil {
				found.add(path, "%v", err)
			}
		}
	}
	return costs
}

// checkExtensions finds the extensions that are not installed. A failover to this machine would break their databases.
func (r Reviewer) checkExtensions(ctx context.Context, spec Spec, found *problems) error {
	for _, version := range r.Versions {
		for _, name := range sortedKeys(spec.Databases) {
			if len(spec.Databases[name].Extensions) == 0 {
				continue
			}
			shared, err := server.Server{Bin: version.Bin}.Run(ctx, "pg_config", "--sharedir")
			if err != nil {
				return err
			}
			for _, e := range spec.Databases[name].Extensions {
				control := filepath.Join(strings.TrimSpace(shared), "extension", e.Name+".control")
				if !e.Absent && plainName.MatchString(e.Name) && !disk.Exists(control) {
					found.add(objectPath("databases", name, "extensions"), "%s is not installed for PostgreSQL %d",
						e.Name, version.Major)
				}
			}
		}
	}
	return nil
}
