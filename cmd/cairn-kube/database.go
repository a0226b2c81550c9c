package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"time"

	"github.com/cairndb/cairn/cmd/cairn-kube/internal/decide"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/shard/profile"
)

// database is the profile of the agent in this image. Its zero value stands for a cluster without a database.
type database struct {
	profile.Profile
	shards int // the chart's value; see profile.Values
}

// loadDatabase asks the agent that $DATABASE names for its profile. shards is $SHARDS, which may be empty.
func loadDatabase(ctx context.Context, name, shards string) (db database, err error) {
	if name == "" {
		return db, nil
	}
	db.shards, err = strconv.Atoi(cmp.Or(shards, "0"))
	if err != nil {
		return db, fmt.Errorf("$SHARDS: %w", err)
	}
	agent := exec.CommandContext(ctx, "cairn-"+name, "profile")
	agent.Stderr = os.Stderr
	text, err := agent.Output()
	if err == nil {
		db.Profile, err = profile.Parse(text)
	}
	if err != nil {
		return db, fmt.Errorf("%s: %w: choose an image that has this agent", agent, err)
	}
	return db, nil
}

func (d database) exists() bool { return d.Name != "" }

// hasPrimary reports whether one server has all the data, so that the release has the Services of the primary and of
// the standbys.
func (d database) hasPrimary() bool { return d.exists() && d.shards == 0 }

func (d database) agentFile() string { return "/etc/cairn/" + d.Name + ".yaml" }

// agentDir is empty, and thus does not exist, in a cluster without a database.
func (d database) agentDir() string {
	if !d.exists() {
		return ""
	}
	return dataVolume + "/" + d.Name
}

// declarationOf returns the user's declaration, with the profile's first one as its defaults. The group is a part of
// that file, and is nil without a database.
func (d database) declarationOf(v *values) (*declaration.File, *declaration.Group, error) {
	file, err := declaration.Parse("cluster", v.Declaration)
	if err != nil || !d.exists() {
		return file, nil, err
	}
	i := slices.IndexFunc(file.Groups, func(g declaration.Group) bool { return g.Name == d.Group })
	if i < 0 {
		i = len(file.Groups)
		file.Groups = append(file.Groups, declaration.Group{Name: d.Group})
	}
	group := &file.Groups[i]
	defaults, err := d.firstGroup(v)
	if err != nil {
		return nil, nil, err
	}
	ours, hasOurs := defaults.Settings["names"].([]any)
	if theirs, ok := group.Settings["names"].([]any); ok && hasOurs { // the Services must stay in the certificates
		group.Settings["names"] = slices.Concat(theirs, ours)
	}
	group.SetDefaults(defaults)
	if initial.ShardsOf(d.Profile, group) != d.shards {
		return nil, nil, fmt.Errorf("cluster.groups.%s contradicts the value shards, which is %d: declare neither "+
			"shards nor settings.%s there", d.Group, d.shards, d.Sharding.Setting)
	}
	declared := group.Passwords()
	for path, secret := range defaults.Passwords() {
		if secret == v.App && declared[path] != secret {
			return nil, nil, fmt.Errorf("the password of %s is the key %[1]s of existingSecret: do not declare another",
				v.App)
		}
	}
	return file, group, nil
}

func (d database) firstGroup(v *values) (*declaration.Group, error) {
	layout := initial.Layout{Replicas: decide.Founders(v.Replicas), Backups: v.Backup != "", Shards: d.shards}
	if d.shards != 0 {
		if err := d.CheckShards(d.shards); err != nil {
			return nil, fmt.Errorf("shards: %w", err)
		}
	}
	text, err := initial.Declaration(d.Profile, profile.Values{App: v.App, Clients: "all", Names: v.Names}, layout)
	if err != nil {
		return nil, err
	}
	file, err := declaration.Parse("the profile of "+d.Name, text)
	if err != nil {
		return nil, err
	}
	group := &file.Groups[0]
	if d.Backups && !layout.Backups { // backup.url may have been removed
		group.Policy["full_backups"], group.Policy["incremental_backups"] = "default", "default"
	}
	return group, nil
}

// variables returns the keys of the application's Secret. host returns the name of the Service with a suffix. seeds
// has the names of some pods, if the group is sharded.
func (d database) variables(
	app, password string, host func(suffix string) string, seeds []string,
) (map[string]string, error) {
	address := func(suffix string, port int) string { return net.JoinHostPort(host(suffix), strconv.Itoa(port)) }
	v := profile.Values{
		App:       app,
		Password:  password,
		RootsFile: clientRootsFile,
		Shards:    d.shards,
		Addresses: map[string][]string{},
	}
	if d.hasPrimary() {
		v.Primary, v.Standbys = address(primarySuffix, d.Port), address(standbySuffix, d.Port)
	}
	for name, port := range d.Ports {
		v.Addresses[name] = []string{address("-"+name, port)}
		for _, pod := range seeds {
			v.Addresses[name] = append(v.Addresses[name], net.JoinHostPort(pod, strconv.Itoa(port)))
		}
	}
	variables := map[string]string{}
	for name, template := range d.Pod.Variables {
		value, err := v.Expand(template)
		if err != nil {
			return nil, err
		}
		if value != "" {
			variables[name] = value
		}
	}
	return variables, nil
}

// restoreOf returns the restore that the values ask for, or nil. The chart has checked that they fit together.
func restoreOf(r decide.Restore) (_ *provision.Restore, err error) {
	if r.URL == "" {
		return nil, nil
	}
	restore := &provision.Restore{TakeOver: r.TakeOver}
	if r.Time != "" {
		restore.Time, err = time.Parse(time.RFC3339, r.Time)
	}
	if err != nil {
		return nil, errors.New("restore.time: want a time with its zone, such as 2026-03-01T14:05:00Z")
	}
	return restore, nil
}
