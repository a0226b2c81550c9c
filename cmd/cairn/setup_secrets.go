package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/shard/profile"
)

// This file has the secrets of cairn setup NAME. The cluster never reveals a secret again, so those that a person needs
// are written to the recovery file before they are stored.

// bucketKeys has the variable for each secret of a bucket.
var bucketKeys = [][2]string{
	{profile.SecretS3Key, "AWS_ACCESS_KEY_ID"},
	{profile.SecretS3Secret, "AWS_SECRET_ACCESS_KEY"},
}

// readKeys reads the keys of the bucket, unless it has them already.
func (s *databaseSetup) readKeys() error {
	if s.keys != nil || !s.machine.Repository().NeedsKeys() {
		return nil
	}
	keys := map[string]string{}
	for _, key := range bucketKeys {
		value := s.env.Getenv(key[1])
		if _, ok := terminalOf(s.stdin); value == "" && ok {
			value, _ = readSecret(s.stdin, s.env.Err, key[1]) // no answer is reported below
		}
		if value == "" {
			return fmt.Errorf("backup: set $%s, or add keys=auto to use the role of this machine", key[1])
		}
		keys[key[0]] = value
	}
	s.keys = keys
	return nil
}

// storeSecrets stores the secrets that the cluster lacks.
func (s *databaseSetup) storeSecrets(ctx context.Context) error {
	vault, agent := clusterpb.NewVaultClient(s.conn), s.machine.Agent
	listed, err := vault.ListSecrets(ctx, &clusterpb.ListSecretsRequest{Group: agent.Group})
	if err != nil {
		return err
	}
	isMissing := func(name string) bool {
		return !slices.ContainsFunc(listed.Secrets, func(s *clusterpb.SecretInfo) bool { return s.Name == name })
	}
	if err := s.loadRecovery(isMissing); err != nil {
		return err
	}
	if isMissing(profile.SecretS3Key) || isMissing(profile.SecretS3Secret) {
		if err := s.readKeys(); err != nil {
			return err
		}
	}
	var secrets [][2]string // each is a name and a value, which may be empty
	for _, key := range bucketKeys {
		secrets = append(secrets, [2]string{key[0], s.keys[key[0]]})
	}
	for _, name := range agent.Secrets {
		secrets = append(secrets, [2]string{name, rand.Text()})
	}
	if r := s.recovery; r != nil { // the password is last, so that it shows that all are stored
		secrets = append(secrets, [2]string{profile.SecretPassphrase, r.Passphrase}, [2]string{r.App(), r.Password})
	}
	for _, secret := range secrets {
		if secret[1] == "" || !isMissing(secret[0]) {
			continue
		}
		s.changed = true
		req := &clusterpb.SetSecretRequest{Group: agent.Group, Name: secret[0], Value: secret[1], IfAbsent: true}
		if _, err := vault.SetSecret(ctx, req); err != nil {
			return err
		}
	}
	return nil
}

// loadRecovery reads the recovery file. If there is none and the cluster lacks its secrets, it generates them and
// writes it. It never generates a passphrase if the cluster has one, because the file would then be useless.
func (s *databaseSetup) loadRecovery(isMissing func(secret string) bool) error {
	m, app, restores := s.machine, s.values.App, s.restore != nil
	needed := app != "" && isMissing(app) || app == "" && m.Repository() != nil && isMissing(profile.SecretPassphrase)
	present, err := setup.ReadRecovery(setup.RecoveryFile)
	switch {
	case errors.Is(err, fs.ErrNotExist) && !needed:
		s.recovery = nil // the file of --recover describes another cluster
		return nil
	case errors.Is(err, fs.ErrNotExist) && !restores:
		s.recovery = newRecovery(m.Agent.Creates, app)
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return err
	case present.App() != app || restores && present.Passphrase != s.recovery.Passphrase:
		return fmt.Errorf("%s belongs to %s, of an earlier run: repeat the earlier flags, "+
			"or move that file to a safe place", setup.RecoveryFile, present.App())
	case present.Restoring && !restores:
		return fmt.Errorf("an earlier run has started to restore %s: repeat it with --recover", present.App())
	default:
		s.recovery = present
	}
	r := s.recovery
	if !isMissing(profile.SecretPassphrase) && r.Passphrase == "" {
		return fmt.Errorf("the cluster has been set up for another database: add %s with cairn apply", app)
	}
	switch {
	case m.Backup != nil:
		r.Backup, r.Passphrase = m.Backup.String(), cmp.Or(r.Passphrase, rand.Text()+rand.Text())
	case m.RestoreFrom != nil:
		r.Backup, r.RestoreFrom = "", m.RestoreFrom.String()
	}
	r.Keys = m.Keys
	changed, err := r.Write(m.Agent.Name)
	s.changed = s.changed || changed
	return err
}

func newRecovery(creates profile.Creation, app string) *setup.Recovery {
	switch creates {
	case profile.CreatesDatabase:
		return &setup.Recovery{Database: app, Password: rand.Text()}
	case profile.CreatesUser:
		return &setup.Recovery{User: app, Password: rand.Text()}
	}
	return &setup.Recovery{}
}
