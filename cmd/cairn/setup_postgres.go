package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/provision/declaration"
)

// reservedDatabase matches the names that a declaration would refuse for a database or its owner.
var reservedDatabase = regexp.MustCompile(`^(postgres|cairn|cairn_drill|public|none|template[01]|pg_.*)$`)

const setupPostgresHelp = `Set up PostgreSQL on this machine and others, with TLS, backups, a database and its owner.

The command checks this machine, creates a cluster, and prints the command for the other machines. When they have
joined, it applies /etc/cairn/cluster.yaml, takes the first backup, and prints the connection string. Until then there
is no database. It is safe to repeat the command. Later changes go into that file, and then through cairn apply.

The keys of a bucket come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from a prompt. The command generates the
owner's password and the passphrase of the backups, and writes both to /etc/cairn/recovery.txt.`

func newSetupPostgres(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "postgres",
		Short: "Create a cluster with PostgreSQL",
		Long:  setupPostgresHelp,
		Example: `  cairn setup postgres --database shop --backup s3://bucket/shop --virtual-ip 10.0.0.100
  cairn setup postgres --backup 's3://bucket/shop?endpoint=minio.example.com:9000&style=path'
  cairn setup postgres --replicas 2 --witnesses 1 --backup /mnt/backups
  cairn setup postgres --recover recovery.txt`,
		Args: cobra.NoArgs,
	}
	flags, s := addMachineFlags(c), &postgresSetup{}
	flags.addDatabaseFlags(c)
	flags.addPostgresFlags(c, "run PostgreSQL of this major `VERSION` (default: the newest that is installed)")
	c.Flags().StringVar(&s.database.Name, "database", "app", "create a database and its owner with this `NAME`")
	c.Flags().IntVar(&s.database.Replicas, "replicas", 3, "keep `N` copies of the database")
	c.Flags().IntVar(&s.database.Witnesses, "witnesses", 0, "add `N` machines that vote, but have no data")
	clients := c.Flags().String("clients", "", "admit clients from this `NETWORK` (default: that of this machine)")
	from := c.Flags().String("recover", "",
		"restore the database of a lost cluster from its backups, with its recovery.txt in `FILE`; "+
			"make sure that its machines cannot return")
	noWait := addNoWaitFlag(c)
	c.RunE = func(c *cobra.Command, _ []string) (err error) {
		if *from != "" {
			if err := s.readRecovery(*from, flags); err != nil {
				return &cli.UsageError{Problems: []error{err}}
			}
		}
		flags.postgres = cmp.Or(flags.postgres, setup.NewestPostgres())
		if flags.postgres == 0 {
			return cli.UsageErrorf("postgres: no version from 15 on is installed: apt install postgresql")
		}
		s.installer, err = flags.installer(c, e, "" /* join */)
		if err != nil {
			return err
		}
		s.database.Clients, err = s.parseClients(*clients)
		if err := cli.JoinUsageErrors(err, s.checkDatabase()); err != nil {
			return err
		}
		return explainLocal(c, s.run(c.Context(), *noWait))
	}
	return c
}

// postgresSetup is one run of cairn setup postgres.
type postgresSetup struct {
	databaseSetup
	keys map[string]string // of the bucket
}

func (s *postgresSetup) readRecovery(path string, flags *machineFlags) (err error) {
	s.recovery, err = setup.ReadRecovery(path)
	if err != nil {
		return err
	}
	if s.recovery.Passphrase == "" {
		return fmt.Errorf("%s belongs to a cluster without backups", path)
	}
	s.recovers, s.database.Name = true, s.recovery.Database
	s.recovery.Connection, s.recovery.Restoring = "", true
	flags.backup = cmp.Or(flags.backup, s.recovery.Backup)
	flags.postgres = cmp.Or(flags.postgres, s.recovery.Postgres) // the database may have been upgraded since
	return nil
}

func (s *postgresSetup) checkDatabase() error {
	switch d := s.database; {
	case !databaseName.MatchString(d.Name) || reservedDatabase.MatchString(d.Name):
		return errors.New("--database: want a name of lower-case letters, digits and underscores that is not reserved")
	case d.Replicas < 1 || d.Witnesses < 0 || d.Witnesses >= d.Replicas || (d.Replicas+d.Witnesses)%2 == 0:
		return errors.New("--replicas and --witnesses: want an odd sum, and more copies than witnesses")
	}
	return nil
}

func (s *postgresSetup) run(ctx context.Context, noWait bool) error {
	if err := s.check(ctx, s.checkRepository); err != nil || s.checkOnly {
		return err
	}
	s.warnOfLosses()
	return s.setUp(ctx, s, noWait)
}

func (s *postgresSetup) finish(ctx context.Context, file *declaration.File) error {
	if err := s.createDatabase(ctx, file); err != nil {
		return err
	}
	return s.report(ctx)
}

func (s *postgresSetup) warnOfLosses() {
	switch d := s.database; {
	case d.Replicas == 1:
		s.sayf("warning: with one copy, the loss of its disk loses every commit that is not in a backup")
	case d.Witnesses > 0:
		s.sayf("warning: while a copy is down, new commits may be on one disk only")
	}
	if d := s.database; d.Witnesses > 0 {
		s.sayf("%s must join without any flag, because a witness runs no database",
			cli.Plural(d.Witnesses, "machine", "machines"))
	}
	if s.machine.Backup == nil {
		s.sayf("warning: without --backup, nothing can undo a deletion, or the loss of all machines")
	}
}

// readKeys reads the keys of the bucket, unless it has them already.
func (s *postgresSetup) readKeys() error {
	if s.keys != nil || !s.machine.Backup.NeedsKeys() {
		return nil
	}
	keys := map[string]string{}
	for _, key := range [][2]string{
		{pgurl.SecretS3Key, "AWS_ACCESS_KEY_ID"}, {pgurl.SecretS3Secret, "AWS_SECRET_ACCESS_KEY"},
	} {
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

// checkRepository checks the repository before the first run has written anything. Later it has this cluster's backups.
func (s *postgresSetup) checkRepository(ctx context.Context) error {
	if s.machine.Backup == nil || s.isMember(ctx) {
		return nil
	}
	if err := s.readKeys(); err != nil {
		return err
	}
	secrets := map[string]string{pgurl.SecretS3Key: s.keys[pgurl.SecretS3Key]}
	secrets[pgurl.SecretS3Secret] = s.keys[pgurl.SecretS3Secret]
	if s.recovers {
		secrets[pgurl.SecretPassphrase] = s.recovery.Passphrase
	}
	switch hasDatabase, err := setup.ProbeRepository(ctx, s.machine.Backup, secrets); {
	case err != nil:
		return fmt.Errorf("backup: cannot use %s: %w", s.machine.Backup, err)
	case hasDatabase && !s.recovers:
		return fmt.Errorf("backup: %s has the backups of another database: choose another path, "+
			"or restore that database with --recover", s.machine.Backup)
	case !hasDatabase && s.recovers:
		return fmt.Errorf("backup: %s has no backups", s.machine.Backup)
	}
	return nil
}

func (s *postgresSetup) storeSecrets(ctx context.Context) error {
	isMissing, err := s.prepareSecrets(ctx)
	if err != nil {
		return err
	}
	var secrets [][2]string // the owner's password is last, so that it shows that all are stored
	if isMissing(pgurl.SecretS3Key) || isMissing(pgurl.SecretS3Secret) {
		if err := s.readKeys(); err != nil {
			return err
		}
		secrets = [][2]string{
			{pgurl.SecretS3Key, s.keys[pgurl.SecretS3Key]}, {pgurl.SecretS3Secret, s.keys[pgurl.SecretS3Secret]},
		}
	}
	if r := s.recovery; r != nil {
		secrets = append(secrets, [2]string{pgurl.SecretPassphrase, r.Passphrase}, [2]string{r.Database, r.Password})
	}
	return s.setSecrets(ctx, secrets, isMissing)
}

func (s *postgresSetup) report(ctx context.Context) error {
	endpoints, err := s.endpoints(ctx)
	if err != nil {
		return err
	}
	text, connection, err := s.summarize(endpoints)
	if err != nil {
		return err
	}
	jdbc := s.machine.JDBCURL(s.database.Name, endpoints)
	text += "  " + jdbc + "\n\nNext, test a switchover and a restore: cairn drill\n"
	return s.out.Value(map[string]any{"changed": s.changed, "connection": connection, "jdbc": jdbc}, "%s", text)
}
