package chore

import (
	"context"
	"errors"
	"os"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// This file is the table of the commands that change something. operator.go explains the columns.

// runCommands runs the next script that needs no database.
func runCommands(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	scripts := []script{keyspaceScript(), rangeScript(), rolloutScript(), applyScript()}
	if c.Config.Secure {
		scripts = append(scripts, accessScript())
	}
	if c.Config.Secure && c.Group != nil {
		scripts = append(scripts, secretScript())
	}
	return scripts[c.NextTurn(r, "commands", len(scripts))].run(ctx, c, r, cluster.OneOf(r, c.Nodes...))
}

// ChangeNode cordons, drains and decommissions a node, undoes each change, and checks the claims of these commands. A
// node is shared by all chores and nemeses. So the caller must be the only one that changes nodes, must allow the node
// to leave, and must restore the node after a failure.
func ChangeNode(n *cluster.Node) Chore {
	record := `"id":$node,"name":[^{}]*?`
	flags := view{line: "node ls", pattern: record + `"flags":\[[^\]]*?"(cordoned|draining)"`}
	draining := view{line: "node ls", pattern: record + `"flags":\[[^\]]*?"(draining)"`}
	leaving := view{"node ls", record + `"state":"(leaving|left)"`, unmeddled} // the node may leave at any time
	s := script{rows: []row{
		{line: "node cordon $node", hasDryRun: true, view: flags, want: "cordoned"},
		{line: "node uncordon $node", hasDryRun: true, view: flags, want: ""},
		{line: "node drain $node", hasDryRun: true, view: draining, want: "draining"},
		{line: "node uncordon $node", hasDryRun: true, view: flags, want: ""},
		{line: "node decommission $node", hasDryRun: true, view: leaving, want: "leaving|left"},
		{line: "node recommission $node", hasDryRun: true, view: leaving, want: ""},
	}}
	return Chore{Name: "node-commands", Do: func(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
		return s.run(ctx, c, r, n)
	}}
}

func createKeyspace(kind string) row {
	active := view{line: "keyspace ls", pattern: `"name":"$name","kind":"(\w+)","state":"active"`}
	return row{line: "keyspace create $name --" + kind, view: active, want: kind}
}

func dropKeyspace() row {
	exists := view{line: "keyspace ls", pattern: `"name":"($name)"`}
	return row{line: "keyspace drop $name --yes-delete-all-of $name", view: exists, want: ""}
}

func keyspaceScript() script {
	kind := view{"keyspace ls", `"name":"$name","kind":"(\w+)"`, loose} // the kind comes from the range index
	policy := view{line: "policy show $name", pattern: `"failover_after":{"value":"(\w+)","set":true`}
	setKeys := view{line: "policy show $name", pattern: `"(failover_after|replicas)":{"value":"\w+","set":true`}
	return script{undo: dropKeyspace(), rows: []row{
		createKeyspace("single"),
		{line: "policy set $name failover_after=2s", hasDryRun: true, view: policy, want: "2s"},
		{line: "policy set $name failover_after=3s constraints=+zone=none", refused: true, view: policy},
		{line: "policy set $name failover_after=default", hasDryRun: true, view: policy, want: ""},
		{line: "policy set $name failover_after=2s", rival: "policy set $name replicas=3",
			view: setKeys, want: "failover_after,replicas"},
		{line: "keyspace convert $name --sharded --yes", view: kind, want: "converting"},
		{line: "keyspace convert $name --single", view: kind, want: "single"},
		{line: "keyspace convert $name --sharded --yes", view: kind, want: "converting"},
		{line: "keyspace convert $name --finish --yes", view: kind, want: "sharded"},
		{line: "keyspace convert $name --single", refused: true, view: kind, want: "single"},
		dropKeyspace(),
	}}
}

func rangeScript() script {
	boundary := view{"range ls --keyspace $name", `"start":"($name)"`, loose}
	replicas := view{"range show $range", `"node":(\d+)`, loose}
	leader := view{"status --ranges", `"id":$range,"keyspace":[^{}]*{"node":(\d+)`, loose}
	return script{undo: dropKeyspace(), rows: []row{
		createKeyspace("sharded"),
		{line: "range split --keyspace $name --key $name", hasDryRun: true, keep: "range=id",
			view: boundary, want: "$name"},
		{line: "range move --range $range --to $nodes --wait --timeout 1m", hasDryRun: true,
			view: replicas, want: "$nodes"},
		{line: "range transfer --range $range --to $node", hasDryRun: true, view: leader, want: "$node"},
		{line: "range merge --keyspace $name --key a", hasDryRun: true, view: boundary, want: ""},
		dropKeyspace(),
	}}
}

func rolloutScript() script {
	latest := view{line: "config ls", pattern: `"name":"$name","stable":\d+,"latest":(\d+)`}
	state := view{"op show $id", `"state":"(\w+)"`, unmeddled}
	outcome := view{"op show $id", `"state":"(\w+)"`, loose} // a cancelled rollout first rolls back
	started := view{"op ls --all", `"id":($id),"kind"`, loose}
	write := func(o *operator, _ context.Context) error {
		return os.WriteFile(o.vars["file"], []byte(o.cluster.NewName("setting: ")), 0o644)
	}
	versions := view{line: "config history $name", pattern: `"version":(\d+)`}
	remove := row{line: "config rm $name --force", view: latest, want: ""}
	return script{undo: remove, rows: []row{
		{line: "config set $name --file $file", hasDryRun: true, prepare: write, view: latest, want: "1"},
		{line: "config set $name --file $file", hasDryRun: true, prepare: write, view: versions, want: "1,2"},
		{line: "config rollback $name", refused: true, view: latest}, // no version has been stable
		{line: "config rollout $name --bake 1m --settle 1s", keep: "id=id", view: started, want: "$id"},
		{line: "op pause $id", hasDryRun: true, view: state, want: "paused"},
		{line: "op resume $id", hasDryRun: true, view: state, want: "running|done|failed"},
		{line: "op cancel $id", hasDryRun: true, view: outcome, want: "cancelled"},
		{line: "op pause $id", refused: true, view: state, want: "paused"},
		remove,
	}}
}

// writeFile returns a preparation that writes a text to $file.
func writeFile(text string) func(*operator, context.Context) error {
	return func(o *operator, _ context.Context) error { return os.WriteFile(o.vars["file"], []byte(text), 0o644) }
}

// applyScript declares a key of the cluster's policy that has no effect while all nodes have the same version. Other
// chores may replace the whole policy.
func applyScript() script {
	policy := view{"policy show", `"finalize_after":{"value":"(\w+)","set":true`, loose}
	declare := func(keys, want string) row {
		return row{line: "apply -f $file --timeout 1m", hasDryRun: true,
			prepare: writeFile("{version: 1, policy: {" + keys + "}}"), view: policy, want: want}
	}
	return script{rows: []row{
		declare("finalize_after: 7s", "7s"),
		declare("", "7s"), // an omission removes nothing
		declare("finalize_after: null", ""),
	}}
}

func secretScript() script {
	const secret = cluster.GroupName + "/$name"
	exists := view{line: "secret ls", pattern: `"name":"($name)"`}
	remove := row{line: "secret rm " + secret, view: exists, want: ""}
	return script{undo: remove, rows: []row{
		{line: "secret set " + secret + " < $file", prepare: writeFile("value"), view: exists, want: "$name"},
		remove,
		{line: remove.line, refused: true, view: exists},
	}}
}

// accessScript checks the records. The chore users checks that nodes enforce them.
func accessScript() script {
	roles := view{line: "user ls", pattern: `"user":"$name","keyspace":"","roles":\["(\w+)"`}
	token := view{line: "token ls", pattern: `"id":"($id)"`}
	certificates := view{line: "cert ls", pattern: `"user":"($name)"`}
	return script{rows: []row{
		{line: "token create --survive-removals --ttl 8760h", keep: "id=id", view: token, want: "$id"},
		{line: "token revoke $id", view: token, want: ""},
		{line: "user grant $name --role viewer", view: roles, want: "viewer"},
		{line: "user grant $name --role operator", view: roles, want: "operator"},
		{line: "cert create $name --out $file", keep: "serial=serial", view: certificates, want: "$name"},
		{line: "cert revoke $serial", view: certificates, want: ""},
		{line: "user revoke $name --role operator", view: roles, want: ""},
		{line: "cert create $name --out $file", view: certificates, want: "$name"},
		{line: "user rm $name", view: certificates, want: ""},
	}}
}

// drillScript runs a drill beside another writer. The zero view then checks the keys of that writer.
func drillScript() script {
	failures := view{"debug records drill", `"DRILL_OUTCOME_(FAILED)"`, loose}
	drill := row{line: "drill $shard --only switchover --yes", hasDryRun: true, prepare: (*operator).takeSpareShard,
		beside: (*operator).writeLedger, view: failures, want: ""}
	// cairn status reports a failed drill as a problem until the next one passes.
	return script{undo: drill, rows: []row{drill}, finish: func(o *operator, ctx context.Context) error {
		return cluster.OnlyError(o.read(ctx, view{}))
	}}
}

// replaceShardData moves, upgrades, backs up, restores and drills the spare shard. The zero view reads its data.
func replaceShardData(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	copies := view{"shard show $shard", `"copies":\[([\d,]+)`, loose}
	leader := view{"shard show $shard", `"paused":\w+,"leader":(\d+)`, loose}
	backups := view{"shard backup ls $shard", `"name":"([\w.-]+)"`, loose}
	const wait = " --wait --timeout 1m"
	const restore = "shard restore $shard --latest --option file=$repository/"
	backUp := row{line: "shard backup create $shard" + wait, hasDryRun: true, keep: "backup=name"}
	backUp.view, backUp.want = backups, ".+"
	// cairn status reports a failed backup as a problem until the next backup.
	s := script{undo: backUp, rows: []row{
		{line: "shard move $shard --to $nodes" + wait, hasDryRun: true, prepare: (*operator).takeSpareShard,
			view: copies, want: "$nodes"},
		{line: "shard transfer $shard --to $node", hasDryRun: true, view: leader, want: "$node"},
		{line: "shard upgrade $shard --bin-dir /opt/next" + wait, hasDryRun: true, prepare: put("a"),
			beside: (*operator).writeAndCancel, want: "a"},
		backUp,
		{line: restore + "missing" + wait, refused: true, prepare: put("b")},
		{line: restore + "$backup" + wait, hasDryRun: true, beside: (*operator).cancelSometimes, want: "a"},
	}}
	if c.Group == nil { // the cluster is still forming
		return nil
	}
	node := cluster.OneOf(r, c.Nodes...)
	err := s.run(ctx, c, r, node)
	if _, wrong := errors.AsType[*wrongResult](err); wrong || ctx.Err() != nil {
		return err
	}
	return errors.Join(err, drillScript().run(ctx, c, r, node)) // also after a fault has ended the first script
}

// recoverShard loses most copies of the spare shard, and recovers it from the last one. It also pauses the shard, which
// is unsafe beside faults: a pause that arrives late would block all later drains and failovers.
func recoverShard(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	paused := view{"shard show $shard", `"paused":(\w+)`, loose}
	s := script{finish: (*operator).loseAndRecover, rows: []row{
		{line: "shard pause $shard", prepare: (*operator).takeSpareShard, view: paused, want: "true"},
		{line: "shard upgrade $shard --bin-dir /opt/next", refused: true, view: paused},
		{line: "shard recover $shard --accept-data-loss", refused: true, view: paused}, // the shard has a leader
		{line: "shard resume $shard", prepare: put("a"), view: paused, want: "false"},
	}}
	return s.run(ctx, c, r, cluster.OneOf(r, c.Nodes...))
}
