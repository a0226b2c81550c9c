package e2e

import (
	"fmt"
	"testing"
	"time"
)

// inMinutes returns the first whole minute that is at least so many minutes away.
func inMinutes(minutes int) time.Time {
	return time.Now().Truncate(time.Minute).Add(time.Duration(minutes+1) * time.Minute)
}

func atFlag(t time.Time) string { return " --at " + t.Format(time.RFC3339) }

func TestMaintenanceWindowHoldsBackVoluntaryWork(t *testing.T) {
	c := startBackedUp(t, 3, "")
	zone, err := time.LoadLocation("Asia/Kathmandu")
	mustDo(t, err)
	opens := inMinutes(5).In(zone)
	window := opens.Format("Mon 15:04-") + opens.Add(time.Hour).Format("15:04 ") + zone.String()
	c.cairn("policy", "set", "maintenance_window="+window)
	closed := "closed until " + opens.Format("Mon 2006-01-02 15:04")

	// An operator's transfer does not wait, but the preference for another leader does.
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db2")
	c.wantOutput("exit 0", "policy set --keyspace orders leaders=+zone=z1")
	c.awaitOutput("reason +waiting because the maintenance window is "+closed, "shard why orders/0")
	t.Log(c.cairn("shard", "why", "orders/0"))

	// Neither a failover nor a rollout with --now waits.
	c.procs[1].kill()
	c.awaitOutput(`led +db[13]`, "shard show orders/0")
	c.procs[1].start()
	c.awaitOutput("exit 0", "status --check")
	c.roll("1 of 1 nodes changed", "restart --nodes db3 --now"+quick)
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db2")

	c.wantOutput("started operation 2.*\n  waits because the maintenance window is "+closed,
		"restart --nodes db3"+quick)
	c.wantOutput("(?s)operation 2: the maintenance window is "+closed+".*exit 5", "op show 2 --wait --timeout 5s")
	c.awaitOutput("(?s)maintenance window: "+window+", "+closed+".*for it: the planner's goal leaders\n"+
		`  waiting for it: operation 2 \(restart db3\).*exit 0`, "status --check")
	t.Log(c.cairn("status"))
	if got := c.sumOf("cairn_placement_withheld"); got != 0 {
		t.Errorf("%v changes count as blocked, which would raise an alert", got)
	}

	<-time.After(time.Until(opens.Add(-5 * time.Second)))
	c.wantOutput(`led +db2`, "shard show orders/0")
	c.wantOutput(`running +0 of 1 .*`+closed, "op ls")

	<-time.After(time.Until(opens))
	c.awaitOutput("1 of 1 nodes changed", "op show 2")
	c.awaitOutput(`led +db1`, "shard show orders/0")
	c.wantOutput("maintenance window: "+window+", open\n", "status")
}

func TestScheduledOperationsSurviveRestartsAndNewLeaders(t *testing.T) {
	c := startDrilled(t, "")
	closed := time.Now().UTC().Add(6 * time.Hour)
	c.cairn("policy", "set", "maintenance_window="+closed.Format("15:04-")+closed.Add(time.Hour).Format("15:04"))
	first := inMinutes(2)
	at := func(minutes int) string { return atFlag(first.Add(time.Duration(minutes) * time.Minute)) }
	file := c.file("version: 1\npolicy: {moves: 7}\n")
	for i, command := range []string{
		"shard transfer orders/0 --to db2" + at(0),
		"apply -f " + file + at(0),
		"shard transfer orders/0 --to db3" + at(0),
		"drill --yes" + at(1),
		"restart --all" + quick + at(2),
	} {
		c.wantOutput(fmt.Sprintf("(?s)scheduled operation %d: .*starts at .*exit 0", i+1), command)
	}
	c.wantOutput("cancelled", "op cancel 3")
	c.wantOutput("(?s)would schedule: restart all nodes.*exit 0", "restart --all --dry-run"+at(0))
	c.wantOutput("exit 2", "apply -f "+c.file("version: 1\npolicy: {moves: many}\n")+at(0))

	for _, p := range c.procs {
		p.kill()
	}
	for _, p := range c.procs {
		p.start()
	}
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	leader := c.sysLeader(c.procs[0])
	leader.kill()
	c.sysLeader(c.alive()[0])
	leader.start()
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")

	<-time.After(time.Until(first.Add(-5 * time.Second)))
	c.wantOutput(`(?s)(scheduled .*starts at .*){4}`, "op ls")
	c.wantOutput(`scheduled: operation 1 \(transfer orders/0 to db2\) starts at`, "status")
	c.wantOutput(`led +db1`, "shard show orders/0")
	t.Log(c.cairn("op", "ls"))

	<-time.After(time.Until(first))
	c.wantOutput("(?s)transferred the leadership of orders/0 from db1 to db2.*exit 0", "op show 1 --wait")
	c.wantOutput("(?s)changed policy.moves.*exit 0", "op show 2 --wait")
	c.wantOutput(`moves +7`, "policy show")
	c.roll("switchover passed: handed over from db2.*restore passed", "op show 4")
	c.roll("3 of 3 nodes changed", "op show 5")
	c.wantOutput("cancelled", "op show 3")
	t.Log(c.cairn("op", "ls", "--all"))
}

func TestScheduledOperationDoesNotStartLate(t *testing.T) {
	c := startDrilled(t, "")
	at := inMinutes(1)
	c.wantOutput("scheduled operation 1", "restart --all"+quick+atFlag(at))
	for _, p := range c.procs {
		p.kill()
	}
	<-time.After(time.Until(at.Add(11 * time.Minute)))
	for _, p := range c.procs {
		p.start()
	}
	c.awaitOutput("(?s)failed.*could not start within 10 minutes.*nothing was done", "op show 1")
}
