package main

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	wayOutPage = "../../docs/how-to/way-out.md"
	// maxLeavingPause is several times the pause that the page reports, because other tests share the machine.
	maxLeavingPause = 15 * time.Second
)

// The headings above the commands of that page. Those that end with a space continue with the title of the database.
const (
	stepRecover  = "1. Make the survivor the only member"
	stepRemove   = "2. Remove the other machines"
	stepGoBack   = "3. Go back to three machines"
	stepCheck    = "4. Check the result"
	stepPause    = "1. Keep the primary where it is"
	stepPrepare  = "Prepare "
	stepSwitch   = "Switch "
	stepPurge    = "4. Remove Cairn"
	stepStopNode = "Leave a cluster that does not work"
)

// TestWayOutHasNoUntestedCommands fails if the page gets a block of commands that the tests below do not know.
func TestWayOutHasNoUntestedCommands(t *testing.T) {
	var tested []string
	for _, step := range []string{
		stepRecover, stepRemove, stepGoBack, stepCheck, stepPause, stepPurge, stepStopNode,
		stepPrepare + postgres.title, stepPrepare + valkey.title,
		stepSwitch + postgres.title, stepSwitch + valkey.title,
	} {
		tested = append(tested, guideBlock(t, wayOutPage, step))
	}
	for _, block := range regexp.MustCompile("(?s)```\\w*\n(.*?)```").FindAllSubmatch(readFile(t, wayOutPage), -1) {
		if !slices.Contains(tested, string(block[1])) {
			t.Errorf("no test runs these commands:\n%s", block[1])
		}
	}
}

// setUpThree returns three machines that run the database, with the primary first, and the application's client.
func (l *lan) setUpThree(db database) (all []*machine, client string) {
	all = []*machine{l.bootWith(db), l.bootWith(db), l.bootWith(db)}
	join := joinLine.FindString(all[0].run(db.setupCommand() + " --no-wait"))
	for _, m := range all[1:] {
		m.run(join + " --yes")
	}
	all[0].run(db.setupCommand() + "; cairn status --wait --timeout 2m")
	client = db.connect(all[0])
	i := slices.Index(all, primaryOf(all))
	all[0], all[i] = all[i], all[0]
	return all, client
}

// follow runs the commands below a heading of the page, after it has replaced the example values, given in pairs.
func (m *machine) follow(heading string, replacements ...string) string {
	m.t.Helper()
	replacements = append(replacements, "/postgresql/15/", "/postgresql/"+m.run("ls /usr/lib/postgresql | tail -1")+"/")
	commands := strings.NewReplacer(replacements...).Replace(guideBlock(m.t, wayOutPage, heading))
	return m.runLogged("cd /root\n" + commands)
}

// awaitOutage waits until the node has noticed that it lacks a quorum, as it has long before an operator arrives.
func (m *machine) awaitOutage(db database, client string) {
	m.t.Helper()
	if _, err := output(m.shell(client + fmt.Sprintf(db.add, "0"))); err == nil {
		m.t.Fatal("the database accepts a write without a quorum")
	}
	m.retry("journalctl --unit cairn | grep 'heartbeat failed'")
}

// TestWayOutServesFromOneMachine loses the primary and one more machine, which both return later.
func TestWayOutServesFromOneMachine(t *testing.T) {
	forEachDatabase(t, "alone", func(l *lan, db database) {
		all, client := l.setUpThree(db)
		lost, survivor := all[:2], all[2]
		add := func(m *machine, n string) { m.retry(client + fmt.Sprintf(db.add, n)) }
		add(survivor, "1")
		survivor.retry(db.listLocally + " | grep -x 1")
		names := []string{"db2", lost[0].run("hostname"), "db3", lost[1].run("hostname")}
		for _, m := range lost {
			m.powerOff()
		}
		survivor.awaitOutage(db, client)

		began := time.Now()
		survivor.follow(stepRecover, names...)
		add(survivor, "2")
		l.t.Logf("the first write has succeeded %.1f s after the first command", time.Since(began).Seconds())
		survivor.follow(stepRemove, names...)
		survivor.retry("cairn status | grep '^" + db.group + ": PROMISE NOT KEPT'")

		for _, m := range lost {
			m.boot()
			m.run("systemctl start --no-block cairn-" + db.name + " cairn") // boot starts only basic services
			m.follow(stepGoBack)
			m.runLogged(survivor.retry("cairn setup --print-join"))
		}
		if got, want := survivor.follow(stepCheck), "3 working copies; survives"; !strings.Contains(got, want) {
			l.t.Errorf("got the status\n%s\nwant %q in it", got, want)
		}
		survivor.powerOff()
		add(lost[0], "3")
		lost[0].wantOutput(client+db.list+" | sort -u | xargs", "1 2 3")
	})
}

// TestWayOutPromotesSecondMachine loses the first of two machines, and replaces it.
func TestWayOutPromotesSecondMachine(t *testing.T) {
	forEachDatabase(t, "second", func(l *lan, db database) {
		first, second := l.bootWith(db), l.bootWith(db)
		second.run(joinLine.FindString(first.run(db.setupCommand()+" --no-wait")) + " --yes")
		first.wantOutput(db.setupCommand()+" --replicas 1", "The second copy only follows")
		client := db.connect(first)
		first.retry(client + fmt.Sprintf(db.add, "1"))
		second.retry(db.listLocally + " | grep -x 1")
		first.powerOff()
		second.awaitOutage(db, client)

		second.follow(stepRecover, "db2,db3", "db1 --yes-they-are-down db1")
		second.retry(client + fmt.Sprintf(db.add, "2"))
		second.follow(stepRemove, "db2 db3", "db1")
		third := l.bootWith(db)
		third.runLogged(second.retry("cairn setup --print-join") + " --yes")
		third.retry(db.listLocally + " | sort -u | xargs | grep -x '1 2'")
	})
}

// TestWayOutLeavesWithShortPause leaves Cairn while a client writes.
func TestWayOutLeavesWithShortPause(t *testing.T) {
	forEachDatabase(t, "leave", func(l *lan, db database) {
		all, client := l.setUpThree(db)
		w := startWriter(all[1], db, client)
		all[0].follow(stepPause, "pg/0", db.group+"/0")
		leave(all, db, w)
		pause := w.stop()
		l.t.Logf("the longest pause was %.1f s", pause.Seconds())
		if pause > maxLeavingPause {
			l.t.Errorf("got a pause of %s, want at most %s", pause, maxLeavingPause)
		}
		checkPlainServer(all[0], db, w)
	})
}

// TestWayOutLeavesWithoutNodes leaves a cluster whose nodes have all crashed, and do not start again.
func TestWayOutLeavesWithoutNodes(t *testing.T) {
	forEachDatabase(t, "broken", func(l *lan, db database) {
		all, client := l.setUpThree(db)
		w := startWriter(all[1], db, client)
		for _, m := range slices.Backward(all) { // the primary is last, so that no other copy takes over
			m.run("chmod 0 /var/lib/cairn/*; systemctl kill --signal=KILL cairn")
		}
		all[0].retry("! ip address | grep -F 10.0.0.100")
		for _, m := range all {
			m.follow(stepStopNode)
			m.runLogged(fmt.Sprintf("cairn-%s status /etc/cairn/%[1]s.yaml", db.name))
		}
		leave(all, db, w)
		w.stop()
		checkPlainServer(all[0], db, w)
	})
}

// leave follows the steps 2 to 4 of leaving Cairn. The first machine has the primary.
func leave(all []*machine, db database, w *writer) {
	all[0].follow(stepPrepare + db.title)
	all[0].follow(stepSwitch + db.title)
	w.awaitWrite()
	for _, m := range slices.Backward(all) {
		m.follow(stepPurge)
	}
	w.awaitWrite()
}

// checkPlainServer checks that the server restarts without Cairn, and has every acknowledged write.
func checkPlainServer(m *machine, db database, w *writer) {
	m.run("! command -v cairn; test ! -e /usr/lib/cairn; systemctl restart database")
	present := strings.Fields(m.retry(w.client + db.list))
	for _, n := range w.acknowledged {
		if !slices.Contains(present, n) {
			m.t.Errorf("the acknowledged write %s is lost", n)
		}
	}
	m.t.Logf("%d writes were acknowledged", len(w.acknowledged))
	if db.name == postgres.name {
		m.wantOutput(`cd /; runuser -u postgres -- psql -Atc "select count(*) || ' slots' from pg_replication_slots"`,
			"0 slots")
	}
}

// writer adds one number after the other, each in a new connection.
type writer struct {
	machine      *machine
	client       string
	acknowledged []string // set by stop
}

// startWriter returns when the first write has succeeded.
func startWriter(m *machine, db database, client string) *writer {
	m.run(`touch /root/written
		(n=0; until [ -e /root/stop ]; do
			n=$((n + 1))
			if ` + client + fmt.Sprintf(db.add, "$n") + `; then echo $n $(date +%s%N) >>/root/written; fi
			sleep 0.05
		done; touch /root/stopped) >/dev/null 2>&1 </dev/null &`)
	w := &writer{machine: m, client: client}
	w.awaitWrite()
	return w
}

// awaitWrite waits for a write that starts after the call.
func (w *writer) awaitWrite() {
	w.machine.t.Helper()
	before := w.machine.run("wc -l </root/written")
	w.machine.retry("test $(wc -l </root/written) -ge $((" + before + " + 2))")
}

// stop returns the longest time between two acknowledgements.
func (w *writer) stop() (longest time.Duration) {
	w.machine.retry("touch /root/stop; test -e /root/stopped")
	var previous time.Duration
	for line := range strings.Lines(w.machine.run("cat /root/written")) {
		var n string
		var at time.Duration
		_, err := fmt.Sscan(line, &n, &at)
		must(w.machine.t, err)
		if previous != 0 {
			longest = max(longest, at-previous)
		}
		previous = at
		w.acknowledged = append(w.acknowledged, n)
	}
	return longest
}
