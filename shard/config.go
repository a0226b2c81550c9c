package shard

import (
	"context"
	"encoding/json"
	"errors"
)

// Config is a version of a configuration document, as it applies to one database on one node.
type Config struct {
	Version uint64 // 0: no version was rolled out, or the first one was rolled back
	// Settings is a JSON object, with overlays applied and secrets resolved. A setting that is missing returns to its
	// default.
	Settings json.RawMessage
	// Features lists the features that are permanently enabled. Every node supports them, so the database may use
	// formats and messages that its older versions do not know.
	Features []string
	// DeferRestarts is set if all nodes get these settings at once, because a secret has changed. The database must not
	// restart a server for them, unless it staggers those restarts itself. Verify reports what waits for a restart.
	DeferRestarts bool
}

// Verification is what a database reads back from its running state.
type Verification struct {
	// Differences has the present value of each setting that is not as configured: changed by hand, or waiting for a
	// restart.
	Differences map[string]string
	// Computed has the value of each setting that the database has chosen, for example from the size of its machine. A
	// value may end with a remark in parentheses. cairn config status shows them, and no rollout waits for them.
	Computed map[string]string
	// HandOver lists the shards that this node leads, and whose server must restart to apply the settings. While a
	// rollout changes this node, Cairn moves the leadership of each such shard away as soon as all other voters have
	// caught up, unless the shard is paused. Outside a rollout, the operator must transfer the leadership. If the
	// shard has no other copy that could lead, Cairn ends the epoch instead, and Fence should restart the server.
	HandOver []ID
	// Refusal says why settings that Configure has accepted will never be in force, for example because a server does
	// not start with them. It fails the rollout without waiting for its deadline.
	Refusal string
	// Features lists the features that this version of the database supports.
	Features []string
	// Problem says why the database is not healthy. If it is set, a rollout that has changed this node fails.
	Problem string
}

// ErrBusy is returned by Configure, possibly wrapped, if the database cannot take settings now. Cairn tries again, and
// does not count it as a refusal.
var ErrBusy = errors.New("the database cannot be configured now")

// Configurable is an optional interface of a Storage that takes its settings from Cairn. Cairn makes one call at a
// time.
type Configurable interface {
	// Configure applies all settings or none. If it applies none, it returns the reason, which fails the rollout. It
	// must also fail for a feature that it does not know. Cairn calls Configure after each start. The database has to
	// store the settings only if its agent can start a server or become the leader before that call
	// (docs/how-to/agents.md). Configure may take up to 30 seconds.
	Configure(ctx context.Context, c Config) error
	// Verify compares the running database with c, and changes nothing. Cairn calls it every 10 seconds, and every
	// second during a rollout. A version is in force only when there are no differences.
	Verify(ctx context.Context, c Config) (Verification, error)
}
