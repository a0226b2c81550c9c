package postgres

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/shard"
)

// SetCredentials implements shard.Securable.
func (a *Agent) SetCredentials(_ context.Context, c shard.Credentials) error {
	a.securing.Lock()
	defer a.securing.Unlock()
	changed, err := a.machine.Account.StoreCertificate(a.cfg, c)
	if changed {
		a.log.Info("received a certificate or a CA")
		for _, m := range a.allCopies() {
			// The certificate of a paused shard would expire too.
			if st := m.local.State(); st.HasData() && !st.Released && a.settings.TLS() != conf.TLSOff {
				err = errors.Join(err, m.local.Dialer().RefreshReceiver())
				m.local.Server().Signal(syscall.SIGHUP)
			}
		}
	}
	return errors.Join(err, a.installBackupTools(c.Secrets))
}

// installBackupTools writes the files of the backup tools. If a secret is missing, a tool keeps its previous file.
func (a *Agent) installBackupTools(secrets map[string]string) error {
	if a.cfg.RestoreFrom != nil {
		if err := a.cfg.RestoreFrom.Install(a.cfg.RestoreFromDir(), secrets); err != nil {
			return fmt.Errorf("restore_from: %w", err)
		}
	}
	if a.cfg.Backup != nil {
		if err := a.cfg.Backup.Install(a.cfg.BackupDir(), secrets); err != nil {
			return fmt.Errorf("backup: %w", err)
		}
	}
	return nil
}

// installBackupToolsAtStart is installBackupTools before the node has sent the secrets.
func (a *Agent) installBackupToolsAtStart() error {
	if err := a.installBackupTools(nil); !errors.Is(err, backup.ErrNoSecret) {
		return err
	}
	return nil
}

// checkLogins returns an error if a version of the document would lock out the agents and the standbys.
func (a *Agent) checkLogins(ctx context.Context, version uint64, document *Settings) error {
	copies := a.allCopies()
	hasData := slices.ContainsFunc(copies, func(m *managedCopy) bool { return m.local.State().HasData() })
	if version == 0 && !hasData { // the agent merely waits for its first document
		return nil
	}
	returnsToPassword := a.settings.TLS() == conf.TLSOn && document.TLS != conf.TLSOn
	if err := a.machine.CheckLogin(document); err != nil || !returnsToPassword {
		return err
	}
	// Open streams would hide a wrong password from the gates of the rollout.
	for _, m := range copies {
		if !m.local.IsHealthy() {
			continue
		}
		if err := m.local.Dialer().CheckPassword(ctx); err != nil {
			return err
		}
	}
	return nil
}
