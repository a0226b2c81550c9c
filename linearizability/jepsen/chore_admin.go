package jepsen

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/api/metapb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
)

// fileDocument names the configuration document that each node started with cairn start writes to Node.configFile.
const fileDocument = "app"

func (n *Node) configFile() string { return n.Dir + ".yaml" }

// completeSettings matches any version of fileDocument, provided that the file was written completely.
var completeSettings = regexp.MustCompile(`(?s)first: \w+\n.*last: \w+\n$`)

// rollOut stores a new version of a configuration document, and rolls it out. At random, it pauses, cancels or reverts
// the rollout.
func rollOut(ctx context.Context, c *Cluster, r *base.Rand) error {
	name, file, mustFail := c.newName("settings"), c.newPath("settings"), false
	document, text := fileDocument, "first: "+name+"\nlast: "+name+"\noverlays: {zone=z2: {last: other}}\n"
	if c.group != nil && oneIn(r, 2) {
		document, text = groupName, fmt.Sprintf("commit_delay: %dus\n", c.lastName.Load())
		mustFail = oneIn(r, 3)
		if mustFail {
			text += "unknown_setting: 1\n"
		}
	}
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		return err
	}
	if _, err := c.runCLI(ctx, r, "config set %s --file %s", document, file); err != nil {
		return err
	}
	line := "config rollout " + document + oneOf(r, "", "", " --stages 1", " --ttl 20s")
	if check := oneOf(r, "", "", healthyPath, unhealthyPath); check != "" && c.machines != nil {
		line, mustFail = line+" --check http://"+webAddress+check, mustFail || check == unhealthyPath
	}
	op, undisturbed, err := c.followRollout(ctx, r, line)
	switch done := op.GetState() == metapb.OperationState_OPERATION_STATE_DONE; {
	case err != nil:
		return err
	case done && mustFail:
		return wrongf("a rollout succeeded although the database or a health check rejects its settings: %s",
			opText(op))
	case !done && !mustFail && undisturbed:
		return fmt.Errorf("%s: %s", line, opText(op))
	case done && oneIn(r, 4):
		_, _, _ = c.followRollout(ctx, r, "config rollback "+document) // there may be no earlier version
	}
	return errors.Join(c.awaitSettings(ctx, r, document), c.draftSettings(ctx, r, file))
}

// draftSettings stores a document without rolling it out, reads it, and deletes it.
func (c *Cluster) draftSettings(ctx context.Context, r *base.Rand, file string) error {
	name := c.newName("draft")
	read := oneOf(r, "ls", "history "+name, "get "+name)
	for _, line := range []string{"set " + name + " --file " + file, read, "rm " + name} {
		if _, err := c.runCLI(ctx, r, "config %s", line); err != nil {
			return err
		}
	}
	return nil
}

// rolloutTimeout limits the wait for the end of a rollout.
const rolloutTimeout = 2 * time.Minute

// followRollout starts a rollout with the given command line, may pause or cancel it, and waits until it ends.
// undisturbed is false if followRollout tried to cancel the rollout.
func (c *Cluster) followRollout(ctx context.Context, r *base.Rand, line string) (
	op *metapb.Operation, undisturbed bool, err error) {
	var started struct{ ID uint64 }
	err = c.runCLIJSON(ctx, r, &started, "%s %s", line, quickRollout)
	for err != nil && strings.Contains(err.Error(), "is active: wait for it") && sleep(ctx, 5*time.Second) {
		err = c.runCLIJSON(ctx, r, &started, "%s %s", line, quickRollout) // an earlier rollout's --ttl is expiring
	}
	if err != nil {
		return nil, false, err
	}
	sleep(ctx, time.Duration(r.Int63n(int64(10*time.Second))))
	change := oneOf(r, "show", "show", "pause", "cancel")
	_, _ = c.runCLI(ctx, r, "op %s %d", change, started.ID) // the rollout may have ended already
	if change == "pause" && sleep(ctx, 3*time.Second) {
		_, _ = c.runCLI(ctx, r, "op resume %d", started.ID)
	}
	limit, cancel := c.withTimeout(ctx, rolloutTimeout)
	defer cancel()
	if op, err = c.watchOperation(limit, started.ID, operationEnded); err != nil {
		err = errors.Join(err, c.cancelOperation(ctx, started.ID))
	}
	return op, change != "cancel", err
}

// awaitSettings checks that no node has a partly written configuration file, and then waits until all nodes have the
// stable version of a document.
func (c *Cluster) awaitSettings(ctx context.Context, r *base.Rand, document string) error {
	for _, n := range c.Nodes {
		if text, err := os.ReadFile(n.configFile()); err == nil && !completeSettings.Match(text) {
			return wrongf("%s contains %q", n.configFile(), text)
		}
	}
	ctx, cancel := c.withTimeout(ctx, time.Minute)
	defer cancel()
	return c.retryCommand(ctx, r, "config status %s", document)
}

// manageUsers creates a user with access to one keyspace, and checks what the user may do before and after that access
// is revoked.
func manageUsers(ctx context.Context, c *Cluster, r *base.Rand) error {
	return withMirror(ctx, c, r, oneIn(r, 2) /* single */, func(m *mirror) error {
		user, dir, keyspace := c.newName("user"), c.newPath("certs"), m.kv.Name()
		var issued struct{ Serial string }
		err := c.runCLIJSON(ctx, r, &issued, "user add %s --role readwrite --keyspace %s --out %s",
			user, keyspace, dir)
		if err != nil {
			return err
		}
		cfg := goclient.Config{
			Endpoints:      c.endpoints(),
			Keyspace:       keyspace,
			RequestTimeout: c.scaleTimeout(changeTimeout),
		}
		cfg.Credentials, err = goclient.LoadCredentials(dir)
		if err != nil {
			return err
		}
		client, err := goclient.New(cfg)
		if err != nil {
			return err
		}
		defer client.Close()
		if onlyError(client.Keyspace("default").Put(ctx, user, nil)) == nil {
			return wrongf("%s has written to a keyspace without a role", user)
		}
		if onlyError(client.CreateKeyspace(ctx, user, true /* single */)) == nil {
			return wrongf("%s has created a keyspace without a role", user)
		}
		_, err = c.runCLI(ctx, r, "user limit %s --keyspace %s --requests 50 --bytes 100000", user, keyspace)
		if err = errors.Join(err, useRole(ctx, client), usePassword(ctx, c, keyspace)); err != nil {
			return err
		}
		end := oneOf(r, "user rm "+user, "user revoke "+user+" --role readwrite --keyspace "+keyspace,
			"cert revoke "+issued.Serial)
		if _, err := c.runCLI(ctx, r, "%s", end); err != nil {
			return err
		}
		sleep(ctx, c.scaleTimeout(2*time.Second))
		// Without a valid certificate, the client retries until the timeout.
		soon, cancel := c.withTimeout(ctx, requestTimeout)
		defer cancel()
		// A success is not a wrongResult, because a node that is cut off from the sys keyspace learns of the revocation
		// late.
		if onlyError(client.Put(soon, "key", nil)) == nil {
			return fmt.Errorf("%s can still write after cairn %s", user, end)
		}
		return nil
	})
}

// useRole makes the calls that the role readwrite permits.
func useRole(ctx context.Context, client *goclient.Client) error {
	s, err := client.NewSession(ctx, time.Minute)
	if err != nil {
		return err
	}
	token, err := s.Mutex("lock").Lock(ctx)
	for _, failure := range client.Watch(ctx, goclient.WatchOptions{From: token}) {
		err = errors.Join(err, failure)
		break
	}
	return errors.Join(err, onlyError(client.TimeToLive(ctx, s.Lease().ID, true /* keys */)), s.Close(ctx))
}

// usePassword creates a user with a password and access to a span of keys, through etcd's Auth API. It checks that the
// user can write inside the span but not outside.
func usePassword(ctx context.Context, c *Cluster, keyspace string) error {
	ctx, cancel := c.withTimeout(ctx, watchTimeout)
	defer cancel()
	admin, err := c.newEtcdClient(ctx, keyspace, clientv3.Config{})
	if err != nil {
		return err
	}
	defer admin.Close()
	const name, password = "billing", "secret"
	err = errors.Join(
		onlyError(admin.RoleAdd(ctx, name)),
		onlyError(admin.RoleGrantPermission(ctx, name, "a", "b", clientv3.PermissionType(clientv3.PermReadWrite))),
		onlyError(admin.UserAdd(ctx, name, password)), onlyError(admin.UserGrantRole(ctx, name, name)),
		onlyError(admin.UserList(ctx)), onlyError(admin.UserGet(ctx, name)),
		onlyError(admin.RoleList(ctx)), onlyError(admin.RoleGet(ctx, name)),
	)
	roots, errTLS := goclient.LoadTLS(c.certs)
	if err = errors.Join(err, errTLS); err != nil {
		return err
	}
	login := clientv3.Config{Username: name, Password: password, TLS: &tls.Config{RootCAs: roots.RootCAs}}
	user, err := c.newEtcdClient(ctx, keyspace, login)
	if err != nil {
		return err
	}
	defer user.Close()
	if onlyError(user.Txn(ctx).Then(clientv3.OpPut("a1", ""), clientv3.OpPut("b1", "")).Commit()) == nil {
		return wrongf("a user has written a key without a permission")
	}
	return errors.Join(
		onlyError(user.Put(ctx, "a1", "")),
		onlyError(user.Delete(ctx, "a", clientv3.WithPrefix(), clientv3.WithPrevKV())),
		onlyError(admin.RoleRevokePermission(ctx, name, "a", "b")), onlyError(admin.UserRevokeRole(ctx, name, name)),
		onlyError(admin.RoleDelete(ctx, name)), onlyError(admin.UserDelete(ctx, name)),
	)
}

// rotateCA creates and revokes a join token, rotates the CA, and gives the harness a certificate from the new CA.
func rotateCA(ctx context.Context, c *Cluster, r *base.Rand) error {
	var token struct{ ID string }
	if err := c.runCLIJSON(ctx, r, &token, "token create --ttl 10m"); err != nil {
		return err
	}
	if _, err := c.runCLI(ctx, r, "token revoke %s", token.ID); err != nil || c.rotations.Add(1) > maxRotations {
		return err
	}
	if _, err := c.runCLI(ctx, r, "ca rotate"); err != nil {
		return err
	}
	sleep(ctx, time.Duration(r.Int63n(int64(30*time.Second))))
	return c.logIn(ctx)
}

// maxRotations limits the rotations of a run, because each previous CA stays trusted for a month.
const maxRotations = 3

// replaceCA invalidates all certificates at once. After the harness has logged in again, the cluster must be healthy.
func replaceCA(ctx context.Context, c *Cluster, _ *base.Rand) error {
	if _, err := c.runCLIOnSocket(ctx, "ca", "rotate", "--now"); err != nil {
		return err
	}
	if err := c.logIn(ctx); err != nil {
		return err
	}
	return c.awaitHealth(ctx)
}
