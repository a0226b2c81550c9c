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

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/declaration"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
)

// databaseName admits the names that need no quotes in SQL, in a URL, or in a reference to a secret.
var databaseName = regexp.MustCompile(`^[a-z][a-z0-9_]{0,62}$`)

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

func (s *postgresSetup) finish(ctx context.Context, file *declaration.File) error {
	if err := s.createDatabase(ctx, file, s.restore); err != nil {
		return err
	}
	if err := s.takeFirstBackup(ctx); err != nil {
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
// since then, and the file would undo that. restore is called first if the database comes from the backups.
func (s *databaseSetup) createDatabase(
	ctx context.Context, file *declaration.File, restore func(context.Context, *declaration.File) error,
) error {
	cluster := clusterpb.NewClusterClient(s.conn)
	_, err := findShardGroup(ctx, cluster, s.group())
	switch hasReported := s.recovery == nil || s.recovery.Connection != ""; {
	case err == nil && hasReported:
		s.sayf("the database exists: to change it, use cairn apply -f %s", setup.DeclarationFile)
		names := cli.FetchDirectory(ctx, cluster)
		return newShardWait(s.env, cluster, printer{nodes: names}).awaitComplete(ctx, s.group())
	case err != nil && status.Code(err) != codes.NotFound:
		return err
	case s.recovery != nil: // the file may be that of an earlier group
		s.recovery.Connection = ""
		if _, err := s.recovery.Write(); err != nil {
			return err
		}
	}
	if s.recovers {
		if err := restore(ctx, file); err != nil {
			return err
		}
	}
	return s.apply(ctx, file)
}

// apply applies a declaration, and waits until all copies have caught up.
func (s *databaseSetup) apply(ctx context.Context, file *declaration.File) error {
	a := newApplier(s.env, s.conn, cli.FetchDirectory(ctx, clusterpb.NewClusterClient(s.conn)), file)
	changes, err := a.apply(ctx, printer{Output: cli.Output{Writer: s.env.Err}}.changeTable)
	if err != nil {
		return err
	}
	s.changed = s.changed || len(changes) > 0
	return newShardWait(s.env, a.cluster, a.silentPrinter()).awaitComplete(ctx, s.group())
}

// hasBackup reports whether the repository has a backup of the database that the shard has now.
func (s *postgresSetup) hasBackup(ctx context.Context) (bool, error) {
	resp, err := clusterpb.NewClusterClient(s.conn).ListBackups(ctx, &clusterpb.ListBackupsRequest{Group: s.group()})
	return slices.ContainsFunc(resp.GetBackups(), func(b *metapb.ShardBackup) bool { return !b.Outdated }), err
}

// restore creates the group without its objects, so that no client can use the empty database, and then replaces that
// database by the one in the repository.
func (s *postgresSetup) restore(ctx context.Context, file *declaration.File) error {
	empty := *file
	empty.Groups = slices.Clone(file.Groups)
	for i := range empty.Groups {
		empty.Groups[i].Objects = nil
	}
	if err := s.apply(ctx, &empty); err != nil {
		return err
	}
	if restored, err := s.hasBackup(ctx); restored || err != nil {
		return err
	}
	return s.runCommand(ctx, "shard", "restore", s.group()+"/0", "--latest", "--option", "take-over-repository=true")
}

func (s *postgresSetup) takeFirstBackup(ctx context.Context) error {
	if s.machine.Backup == nil {
		return nil
	}
	if done, err := s.hasBackup(ctx); done || err != nil {
		return err
	}
	return s.runCommand(ctx, "shard", "backup", "create", s.group()+"/0")
}

// runCommand runs another command of this program on the local node, and waits for its operation.
func (s *postgresSetup) runCommand(ctx context.Context, args ...string) error {
	s.changed = true
	e := s.env
	e.Out = e.Err
	if run(ctx, e, append(args, "--wait", "--host", cli.UsualStore)) != cli.ExitOK {
		return fmt.Errorf("cairn %s %s has failed: remove the cause, and repeat the setup", args[0], args[1])
	}
	return nil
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
