package main

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/shard/profile"
)

// databaseFlags are the settings that only the first machine takes.
type databaseFlags struct {
	app, clients         string
	layout               initial.Layout
	recoveryFile, toTime string
	takeOver             bool
	set                  *pflag.FlagSet // nil if no flag was given
}

func addDatabaseFlags(c *cobra.Command) *databaseFlags {
	set := c.Flags()
	f := &databaseFlags{set: set}
	set.StringVar(&f.app, "database", "app", "create a database and its owner with this `NAME`")
	set.StringVar(&f.app, "user", "app", "create a user with this `NAME`, on a server that has no databases")
	set.IntVar(&f.layout.Replicas, "replicas", 3,
		"keep `N` copies of the database; with 1, start on this machine, and add copies as machines join")
	set.IntVar(&f.layout.Witnesses, "witnesses", 0, "add `N` machines that vote, but have no data")
	set.StringVar(&f.clients, "clients", "", "admit clients from this `NETWORK` (default: that of this machine)")
	set.StringVar(&f.recoveryFile, "recover", "",
		"restore the database of another cluster from its backups, with its recovery.txt in `FILE`")
	set.StringVar(&f.toTime, "to-time", "", "with --recover, restore the state at `TIME` (default: the latest)")
	set.BoolVar(&f.takeOver, "take-over", false,
		"with --recover, write further backups to the same repository; make sure that the old machines cannot return")
	c.MarkFlagsMutuallyExclusive("recover", "database")
	c.MarkFlagsMutuallyExclusive("recover", "user")
	return f
}

// parse returns the setup of the database, and completes the machine of in.
func (f *databaseFlags) parse(in *installer) (*databaseSetup, error) {
	m := in.machine
	s := &databaseSetup{installer: in, layout: f.layout}
	s.layout.Grows = f.layout.Replicas == 1
	s.layoutIsChosen = f.set != nil && (f.set.Changed("replicas") || f.set.Changed("witnesses"))
	s.values = profile.Values{Primary: m.VirtualAddress(), RootsFile: m.RootsFile()}
	if m.VirtualIP.IsValid() {
		s.values.Names = []string{m.VirtualIP.String()}
	}
	var problems []error
	if f.recoveryFile != "" {
		problems = append(problems, f.parseRecovery(s))
	} else if f.takeOver || f.toTime != "" || m.RestoreFrom != nil {
		problems = append(problems, errors.New("--take-over, --to-time and --restore-from need --recover"))
	}
	s.layout.Backups = m.Backup != nil
	s.setShards(m.Shards)
	if creates := m.Agent.Creates; creates != "" {
		s.values.App = f.app
		if err := m.Agent.CheckApp(f.app); err != nil {
			problems = append(problems, fmt.Errorf("--%s: %w", creates, err))
		}
	}
	l := f.layout
	if l.Replicas < 1 || l.Witnesses < 0 || l.Witnesses >= l.Replicas || (l.Replicas+l.Witnesses)%2 == 0 {
		problems = append(problems, fmt.Errorf("--replicas and --witnesses: want an odd sum, and more copies than "+
			"witnesses, because a failover needs a majority: with fewer than three machines for the database, use %s",
			strings.Join(smallLayoutFlags(m.Agent.Profile), ", or ")))
	}
	if m.Agent.AdmitsClients() {
		network, err := parseClients(m, f.clients)
		s.values.Clients, problems = network.String(), append(problems, err)
	}
	return s, cli.JoinUsageErrors(problems...)
}

// parseRecovery prepares a restore. The machine gets the repository as its own only with --take-over.
func (f *databaseFlags) parseRecovery(s *databaseSetup) error {
	r, err := setup.ReadRecovery(f.recoveryFile)
	if err != nil {
		return err
	}
	m := s.machine
	url, repository := cmp.Or(r.Backup, r.RestoreFrom), &m.RestoreFrom
	switch {
	case r.Passphrase == "":
		return fmt.Errorf("%s belongs to a cluster without backups", f.recoveryFile)
	case !f.takeOver && m.Backup != nil:
		return errors.New("--backup: a clone has no backups: name the original's repository with --restore-from, " +
			"or add --take-over if the original is lost")
	case f.takeOver && (m.RestoreFrom != nil || r.Backup == ""):
		return errors.New("--take-over needs the recovery.txt of the original, and excludes --restore-from")
	case m.Shards != 0 && m.Shards != r.Shards:
		return fmt.Errorf("--shards: the backups fit only the layout of the original, which %s has: omit the flag",
			f.recoveryFile)
	case f.takeOver:
		repository = &m.Backup
	}
	m.Shards = r.Shards
	if r.Shards != 0 {
		if err := m.Agent.CheckShards(r.Shards); err != nil {
			return fmt.Errorf("%s: shards: %w", f.recoveryFile, err)
		}
	}
	if *repository == nil {
		*repository, err = profile.ParseRepository(url)
		if err != nil {
			return fmt.Errorf("%s: %w", f.recoveryFile, err)
		}
	}
	for key, value := range r.Keys {
		m.Keys[key] = cmp.Or(m.Keys[key], value)
	}
	r.Connection, r.Restoring = "", true
	f.app, s.recovery, s.restore = r.App(), r, &provision.Restore{TakeOver: f.takeOver}
	if f.toTime == "" {
		return nil
	}
	text, err := parseTargetTime(f.toTime)
	if err == nil {
		s.restore.Time, err = time.Parse(time.RFC3339Nano, text)
	}
	return err
}

// parseClients returns the network of --clients, or else that of the machine.
func parseClients(m *setup.Machine, text string) (netip.Prefix, error) {
	if text == "" {
		subnet, _ := m.Subnet() // the check of the machine reports the error
		if subnet.IsSingleIP() {
			return subnet, fmt.Errorf("--clients: the network %s has no other machine: name a larger one", subnet)
		}
		return subnet, nil
	}
	network, err := netip.ParsePrefix(text)
	if err != nil {
		return network, errors.New("--clients: want a network such as 10.0.0.0/16")
	}
	return network.Masked(), nil
}
