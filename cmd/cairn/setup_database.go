package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
)

// This file has what cairn setup postgres and cairn setup valkey share.

// databaseName admits the names that need no quotes in SQL, in a URL, or in a reference to a secret.
var databaseName = regexp.MustCompile(`^[a-z][a-z0-9_]{0,62}$`)

// databaseSetup has the steps that all databases share. Each step can be repeated.
type databaseSetup struct {
	*installer
	database setup.Database

	recovers bool            // the database comes from the backups
	recovery *setup.Recovery // nil if an earlier run has stored the secrets, and its file was moved away
}

// databaseSteps are the steps in which the databases differ.
type databaseSteps interface {
	// storeSecrets stores the secrets that the cluster lacks.
	storeSecrets(ctx context.Context) error
	// finish creates the database when all machines have joined, and prints how to connect.
	finish(ctx context.Context, file *declaration.File) error
}

func (s *databaseSetup) group() string { return s.machine.Agent().Group }

// setUp creates the cluster and its database, on a machine that has passed its checks.
func (s *databaseSetup) setUp(ctx context.Context, steps databaseSteps, noWait bool) error {
	if err := s.found(ctx); err != nil {
		return err
	}
	defer func() { _ = s.conn.Close() }()
	if err := s.writeRoots(ctx); err != nil {
		return err
	}
	if err := steps.storeSecrets(ctx); err != nil {
		return err
	}
	file, err := s.readOrWriteDeclaration()
	if err != nil {
		return err
	}
	if done, err := s.invite(ctx, s.database.Replicas+s.database.Witnesses, noWait); done || err != nil {
		return err
	}
	return steps.finish(ctx, file)
}

// prepareSecrets writes the recovery file, because the cluster never reveals a secret again. It returns a function that
// reports whether the cluster lacks a secret.
func (s *databaseSetup) prepareSecrets(ctx context.Context) (func(name string) bool, error) {
	listed, err := clusterpb.NewVaultClient(s.conn).ListSecrets(ctx, &clusterpb.ListSecretsRequest{Group: s.group()})
	if err != nil {
		return nil, err
	}
	isMissing := func(name string) bool {
		return !slices.ContainsFunc(listed.Secrets, func(s *clusterpb.SecretInfo) bool { return s.Name == name })
	}
	return isMissing, s.loadRecovery(isMissing(s.database.Name), !isMissing(pgurl.SecretPassphrase))
}

// setSecrets stores the missing secrets in their order. Each is a name and a value, which may be empty.
func (s *databaseSetup) setSecrets(ctx context.Context, secrets [][2]string, isMissing func(string) bool) error {
	for _, secret := range secrets {
		if secret[1] == "" || !isMissing(secret[0]) {
			continue
		}
		s.changed = true
		req := &clusterpb.SetSecretRequest{Group: s.group(), Name: secret[0], Value: secret[1], IfAbsent: true}
		if _, err := clusterpb.NewVaultClient(s.conn).SetSecret(ctx, req); err != nil {
			return err
		}
	}
	return nil
}

// loadRecovery reads the recovery file. If there is none and the secrets are needed, it generates them and writes it.
// It never generates a passphrase if the cluster has one, because the file would then be useless.
func (s *databaseSetup) loadRecovery(needed, hasPassphrase bool) error {
	present, err := setup.ReadRecovery(setup.RecoveryFile)
	switch {
	case errors.Is(err, fs.ErrNotExist) && !needed:
		return nil
	case errors.Is(err, fs.ErrNotExist) && !s.recovers:
		s.recovery = s.machine.NewRecovery(s.database)
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return err
	case present.Name() != s.database.Name || s.recovers && present.Passphrase != s.recovery.Passphrase:
		return fmt.Errorf("%s belongs to %s, of an earlier run: repeat the earlier flags, "+
			"or move that file to a safe place", setup.RecoveryFile, present.Name())
	case present.Restoring && !s.recovers:
		return fmt.Errorf("an earlier run has started to restore %s: repeat it with --recover", present.Database)
	default:
		s.recovery = present
	}
	if hasPassphrase && s.recovery.Passphrase == "" {
		return fmt.Errorf("the cluster has been set up for another database: add %s with cairn apply", s.database.Name)
	}
	if s.machine.Backup != nil {
		s.recovery.Backup = s.machine.Backup.String()
		s.recovery.Passphrase = cmp.Or(s.recovery.Passphrase, rand.Text()+rand.Text())
	}
	changed, err := s.recovery.Write()
	s.changed = s.changed || changed
	return err
}

// readOrWriteDeclaration returns the declaration. Once the file exists, it belongs to the operator.
func (s *databaseSetup) readOrWriteDeclaration() (*declaration.File, error) {
	text, err := os.ReadFile(setup.DeclarationFile)
	if errors.Is(err, fs.ErrNotExist) {
		text = []byte(s.machine.Declaration(s.database))
		s.changed, err = setup.WriteFile(setup.DeclarationFile, string(text), 0o644)
	}
	if err != nil {
		return nil, err
	}
	return declaration.Parse(setup.DeclarationFile, string(text))
}

// createDatabase applies the declaration, unless an earlier run has finished. The operator may have changed the cluster
// since then, and the file would undo that.
func (s *databaseSetup) createDatabase(ctx context.Context, file *declaration.File) error {
	ctx = cli.WithoutNotices(ctx)
	p := provision.New(provisionConfig(ctx, s.env, s.conn))
	cluster := clusterpb.NewClusterClient(s.conn)
	_, err := findShardGroup(ctx, cluster, s.group())
	switch hasReported := s.recovery == nil || s.recovery.Connection != ""; {
	case err == nil && hasReported:
		s.sayf("the database exists: to change it, use cairn apply -f %s", setup.DeclarationFile)
		return p.AwaitComplete(ctx, s.group())
	case err != nil && status.Code(err) != codes.NotFound:
		return err
	case s.recovery != nil: // the file may be that of an earlier group
		s.recovery.Connection = ""
		if _, err := s.recovery.Write(); err != nil {
			return err
		}
	}
	db := provision.Database{Group: s.group(), File: file, HasRepository: s.machine.Backup != nil}
	if s.recovers {
		db.Restore = &provision.Restore{TakeOver: true}
	}
	changed, err := p.Provision(ctx, db)
	s.changed = s.changed || changed
	return withExitCode(err)
}

// endpoints returns where the servers of the group listen.
func (s *databaseSetup) endpoints(ctx context.Context) (all []string, _ error) {
	members, err := fetchMembers(ctx, clusterpb.NewClusterClient(s.conn))
	for _, n := range members {
		for _, a := range n.Node.Agents {
			if a.Group == s.group() {
				all = append(all, a.Endpoint)
			}
		}
	}
	return all, err
}

// summarize records in the recovery file that the setup has finished. It returns a text that ends with the connection
// string, and that string. Only a terminal gets the password.
func (s *databaseSetup) summarize(endpoints []string) (text, connection string, _ error) {
	connection = s.machine.ConnectionString(s.database.Name, "" /* password */, endpoints)
	text = fmt.Sprintf("%s in sync", cli.Plural(s.database.Replicas, "copy is", "copies are"))
	if s.machine.Backup != nil {
		text += ", and the repository has a backup"
	}
	text += ".\n"
	if s.recovery != nil {
		s.recovery.Connection = s.machine.ConnectionString(s.database.Name, s.recovery.Password, endpoints)
		s.recovery.Postgres, s.recovery.Restoring = s.machine.Postgres, false
		if _, err := s.recovery.Write(); err != nil {
			return "", "", err
		}
		text += "Copy " + setup.RecoveryFile + ", which has the password, to a safe place.\n"
		if cli.IsTerminal(s.env.Out) && !s.out.JSON {
			connection = s.recovery.Connection
		}
	}
	text += "Clients need a copy of " + s.machine.Agent().RootsFile + ", and connect to:\n\n  " + connection + "\n"
	return text, connection, nil
}
