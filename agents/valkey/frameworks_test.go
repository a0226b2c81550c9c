//go:build servers

package valkey_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"
	"github.com/redis/go-redis/v9/logging"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/faulttest"
)

var workersPython = flag.String("python", clientsDir+"/workers/bin/python", "the Python that has Celery and RQ")

const (
	// maxJobInterval limits the pause of a producer. It is random, so that faults meet consumers in all states.
	maxJobInterval = 400 * time.Millisecond
	// A producer that is more than maxBacklog jobs ahead sends one job a second, so that a slow consumer catches up.
	maxBacklog = 10
	// receiptInterval is how often the test looks for finished jobs, and for a consumer that has exited.
	receiptInterval = 50 * time.Millisecond
)

// fatalReply matches the errors of a server that is not the primary, which frameworks do not take for a failover.
var fatalReply = regexp.MustCompile(`UNBLOCKED|MASTERDOWN|MasterDown|EXECABORT|ExecAbort|NOREPLICAS`)

// framework is a pair of programs in testdata/frameworks, with the default settings of their library. Their environment
// has SENTINELS, PRIMARY, PASSWORD, QUEUE and DONE. The producer sends the number on each line of its input as a job or
// a message, and prints "ok sent" or an error. The consumer appends each number that it receives to the file DONE.
type framework struct {
	name               string
	producer, consumer string // command lines
	// inHand is the number of jobs that the consumer may have taken when its connection breaks, and then drops. It is
	// negative for Pub/Sub, which drops all messages until the subscriber has connected again.
	inHand int
	// isIdle stops the producer during faults, so that the consumer waits in a blocking read.
	isIdle bool
	// quitsInJob reports that the consumer exits if its connection breaks while it handles a job.
	quitsInJob bool
}

func frameworks() []framework {
	python := *workersPython + " "
	rq, rqWorker := python+"rq_app.py", python+filepath.Dir(*workersPython)+"/rq worker --config rq_app"
	celeryWorker := python + "-m celery --app celery_app worker --concurrency 1"
	return []framework{
		{name: "celery", producer: python + "celery_app.py", consumer: celeryWorker, inHand: 5},
		{name: "rq-idle", producer: rq, consumer: rqWorker, isIdle: true},
		{name: "rq-busy", producer: rq, consumer: rqWorker, inHand: 1, quitsInJob: true},
		{name: "sidekiq", producer: "ruby sidekiq_app.rb", consumer: "sidekiq -c 1 -r ./sidekiq_app.rb", inHand: 1},
		{name: "bullmq", producer: "node node_app.cjs enqueue", consumer: "node node_app.cjs work", inHand: 1},
		// Each pair mixes two libraries, or both programs could stay with a former primary without missing a message.
		{
			name:     "redis-py-to-ioredis",
			producer: python + "pubsub_app.py publish",
			consumer: "node node_app.cjs subscribe",
			inHand:   -1,
		},
		{
			name:     "ioredis-to-redis-py",
			producer: "node node_app.cjs publish",
			consumer: python + "pubsub_app.py subscribe",
			inHand:   -1,
		},
	}
}

// The killed agent causes the second failover, after which the new primary waits for a replica (see guard.go).
//
//test:ci-faults
func TestFrameworksFollowPrimary(t *testing.T) {
	runFrameworks(t, cairnConfig(), "switchover/leader", "kill-server/leader", "kill-agent/leader")
}

// TestFaultsOfFrameworks produces the table in docs/reference/valkey.md.
func TestFaultsOfFrameworks(t *testing.T) {
	faults := slices.Repeat([]string{"switchover/leader"}, 10)
	faults = append(faults, "kill-server/leader", "kill-agent/leader", "isolate/leader")
	for name, cfg := range map[string]faulttest.Config{
		"cairn":    cairnConfig(),
		"sentinel": sentinelConfig(false /* tuned */),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runFrameworks(t, cfg, faults...)
		})
	}
}

// The test needs a CPU within the 200 ms for which the primary continues to serve, so it is too fragile for CI.
func TestWaitingWorkerIsDisconnectedBeforeSwitchover(t *testing.T) {
	c := startCluster(t, 3)
	old := c.settle(0)
	worker, workerErr := c.dial(old.IP+":6379", redis.DialPassword(password), redis.DialReadTimeout(patience))
	other, otherErr := c.dialServer(old.IP + ":6379")
	c.Must(errors.Join(workerErr, otherErr))
	defer worker.Close()
	defer other.Close()
	served := make(chan error, 1)
	go func() {
		_, _ = worker.Do("BLPOP", "jobs", 0) // it ends with the connection
		_, err := other.Do("INCR", "n")
		served <- err
	}()
	c.Await("a worker that is old enough", func() error {
		return rig.Contains(old.agent("cli", "--", "client", "list", "flags", "b", "maxage", "2"), "cmd=blpop")
	})
	c.transfer(c.others(old)[0])
	if err := <-served; err != nil {
		t.Errorf("when the worker was disconnected, the primary no longer served: %v", err)
	}
}

// runFrameworks runs all frameworks through a sequence of faults, and logs a table. It judges them only under Cairn.
func runFrameworks(t *testing.T, cfg faulttest.Config, faults ...string) {
	for _, program := range []string{*workersPython, "sidekiq", "node"} {
		if _, err := exec.LookPath(program); err != nil {
			t.Skipf("SKIPPED: %v; run tools/install-valkey.sh, and install ruby-sidekiq", err)
		}
	}
	logging.Disable()
	isJudged := cfg.Manager == nil
	var all []*deployment
	cfg.Sequence = faults
	cfg.Pause = 100 * time.Millisecond
	cfg.Around = func(step *testing.T, fault string, machines []faulttest.Machine, play func()) {
		if all == nil {
			all = deployFrameworks(t, machines)
		}
		for _, d := range all {
			d.begin(fault)
		}
		play()
		var finishing sync.WaitGroup
		for _, d := range all {
			finishing.Go(d.finish)
		}
		finishing.Wait()
		for _, d := range all {
			o := d.outcomes[len(d.outcomes)-1]
			step.Logf("%s: %s", d.name, o)
			if err := d.judge(o); err != nil && isJudged {
				step.Errorf("%s: %v\n%s", d.name, err, o.log)
			} else if o.exits > 0 {
				step.Logf("%s has logged:\n%s", d.name, o.log)
			}
		}
	}
	faulttest.Run(t, cfg)
	t.Log("\n" + tabulate(all, slices.Compact(slices.Clone(faults))))
}

// outcome is what a framework has experienced in one fault, or in several.
type outcome struct {
	fault   string
	pause   time.Duration // the longest time between two finished jobs, or 0 for an idle consumer
	sent    int           // jobs for which the producer got no error
	missing int           // those of them that the consumer has skipped
	errors  []string      // that the producer has printed
	exits   int           // of the consumer
	hangs   int           // how often the programs have not resumed until the test restarted them
	log     string        // of both programs
}

func (o outcome) String() string {
	text := fmt.Sprintf("%.1f s", o.pause.Seconds())
	if o.pause == 0 {
		text = "idle"
	}
	for i, count := range []int{len(o.errors), o.missing, o.exits, o.hangs} {
		if count > 0 {
			text += fmt.Sprint(", ", count, []string{" failed", " missing", " exited", " hung"}[i])
		}
	}
	return text
}

func (f framework) judge(o outcome) error {
	reply := fatalReply.FindString(o.log + strings.Join(o.errors, "\n"))
	isLossless := strings.HasPrefix(o.fault, "switchover")
	switch {
	case reply != "":
		return fmt.Errorf("the application has got the error %s", reply)
	case o.hangs > 0:
		return fmt.Errorf("the application has not resumed; the errors of its producer are %q", o.errors)
	case o.exits > 0 && !f.quitsInJob:
		return errors.New("the consumer has exited")
	case isLossless && f.inHand >= 0 && o.missing > f.inHand:
		return fmt.Errorf("of %d jobs, %d are missing, want at most %d", o.sent, o.missing, f.inHand)
	}
	return nil
}

// tabulate returns a table with a row for each framework, and a column for all faults with the same name.
func tabulate(all []*deployment, faults []string) string {
	table := "| | " + strings.Join(faults, " | ") + " | sent |\n|---|---|" + strings.Repeat("---|", len(faults)) + "\n"
	for _, d := range all {
		sums, sent := map[string]outcome{}, 0
		for _, o := range d.outcomes {
			sum := sums[o.fault]
			sum.pause = max(sum.pause, o.pause)
			sum.errors = append(sum.errors, o.errors...)
			sum.missing += o.missing
			sum.exits += o.exits
			sum.hangs += o.hangs
			sums[o.fault] = sum
			sent += o.sent
		}
		table += "| " + d.name
		for _, fault := range faults {
			table += " | " + sums[fault].String()
		}
		table += fmt.Sprintf(" | %d |\n", sent)
	}
	return table
}

// deployment runs the programs of a framework. Like a service manager, it restarts a consumer that exits.
type deployment struct {
	framework
	t                 *testing.T
	env               []string
	doneFile, logFile string
	stop              func()
	isPaused          atomic.Bool
	outcomes          []outcome

	mu        sync.Mutex
	current   outcome
	latest    int   // the number that was last given to the producer
	acked     []int // during the current fault
	highest   int   // the highest number that the consumer has received
	highestAt time.Time
}

func deployFrameworks(t *testing.T, machines []faulttest.Machine) (all []*deployment) {
	dir := t.TempDir()
	for _, f := range frameworks() {
		d := &deployment{framework: f, t: t}
		d.doneFile, d.logFile = filepath.Join(dir, f.name+".done"), filepath.Join(dir, f.name+".log")
		d.env = append(os.Environ(),
			"SENTINELS="+strings.Join(machines[0].Peers, " "),
			"PRIMARY="+faulttest.Group,
			"PASSWORD="+password,
			"QUEUE="+f.name,
			"DONE="+d.doneFile,
			"NODE_PATH="+clientsDir+"/node_modules",
			"PYTHONDONTWRITEBYTECODE=1")
		d.start()
		t.Cleanup(func() { d.stop() })
		all = append(all, d)
	}
	for _, d := range all {
		if err := d.awaitDelivery(); err != nil {
			t.Errorf("%s has not started: %v\n%s", d.name, err, d.takeLog())
		}
	}
	return all
}

func (d *deployment) start() {
	ctx, cancel := context.WithCancel(context.Background())
	cmd := d.command(d.producer)
	send, err := pipeRequests(cmd)
	if err != nil {
		d.t.Error(err)
	}
	producer := d.spawn(cmd)
	var running sync.WaitGroup
	running.Go(func() { d.produce(ctx, send) })
	running.Go(func() { d.consume(ctx) })
	d.stop = func() {
		cancel()
		producer.Stop(syscall.SIGKILL)
		running.Wait()
	}
}

func (d *deployment) command(line string) *exec.Cmd {
	words := strings.Fields(line)
	cmd := exec.Command(words[0], words[1:]...)
	cmd.Dir = "testdata/frameworks"
	cmd.Env = d.env
	return cmd
}

func (d *deployment) spawn(cmd *exec.Cmd) *rig.Process {
	p, err := rig.Start(cmd, d.logFile)
	if err != nil {
		d.t.Error(err)
	}
	return p
}

func (d *deployment) produce(ctx context.Context, send client) {
	for rig.Sleep(ctx, rand.N(maxJobInterval)) {
		d.mu.Lock()
		if d.isPaused.Load() {
			d.mu.Unlock()
			continue
		}
		d.latest++
		number, isAhead := d.latest, d.latest > d.highest+maxBacklog
		d.mu.Unlock()
		_, err := send(strconv.Itoa(number))
		d.mu.Lock()
		if err != nil {
			d.current.errors = append(d.current.errors, err.Error())
		} else {
			d.acked = append(d.acked, number)
		}
		d.mu.Unlock()
		if isAhead {
			rig.Sleep(ctx, time.Second)
		}
	}
}

func (d *deployment) consume(ctx context.Context) {
	consumer := d.spawn(d.command(d.consumer))
	for rig.Sleep(ctx, receiptInterval) {
		hasExited := !consumer.Running()
		if hasExited {
			consumer = d.spawn(d.command(d.consumer))
		}
		highest := slices.Max(append(d.received(), 0))
		d.mu.Lock()
		if hasExited {
			d.current.exits++
		}
		if highest > d.highest {
			if !d.isIdle {
				d.current.pause = max(d.current.pause, time.Since(d.highestAt))
			}
			d.highest, d.highestAt = highest, time.Now()
		}
		d.mu.Unlock()
	}
	consumer.Stop(syscall.SIGKILL)
}

func (d *deployment) received() (numbers []int) {
	text, _ := os.ReadFile(d.doneFile) // it is missing until the first job
	for line := range strings.FieldsSeq(string(text)) {
		number, _ := strconv.Atoi(line)
		numbers = append(numbers, number)
	}
	return numbers
}

// takeLog returns what the programs have logged since the previous call.
func (d *deployment) takeLog() string {
	text, err := os.ReadFile(d.logFile)
	if err := errors.Join(err, os.Truncate(d.logFile, 0)); err != nil {
		d.t.Error(err)
	}
	return string(text)
}

// awaitDelivery waits until the consumer has received a number that the producer sends from now on.
func (d *deployment) awaitDelivery() error { return d.awaitJob(d.latestJob() + 1) }

func (d *deployment) latestJob() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.latest
}

// awaitJob waits until the consumer has received a number, or a higher one.
func (d *deployment) awaitJob(want int) error {
	return rig.Poll(d.t.Context(), patience, receiptInterval, func() error {
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.highest < want {
			return fmt.Errorf("got the job %d, want %d; the errors are %q", d.highest, want, d.current.errors)
		}
		return nil
	})
}

// begin starts the record of a fault. An idle consumer first finishes its jobs.
func (d *deployment) begin(fault string) {
	if d.isIdle {
		d.isPaused.Store(true)
		_ = d.awaitJob(d.latestJob()) // finish reports a consumer that hangs
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.current = outcome{fault: fault}
	d.acked = nil
}

// finish waits until the framework works again, and records the outcome of the fault. Jobs finish in their order, so
// one is missing if a later one has finished.
func (d *deployment) finish() {
	d.isPaused.Store(false)
	hangs := 0
	if d.awaitDelivery() != nil {
		hangs++
		d.stop()
		d.start()
		if err := d.awaitDelivery(); err != nil {
			d.t.Errorf("%s does not work after a restart: %v", d.name, err)
		}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	o, received := d.current, d.received()
	o.hangs = hangs
	o.sent = len(d.acked)
	o.log = d.takeLog()
	for _, number := range d.acked {
		if number < d.highest && !slices.Contains(received, number) {
			o.missing++
		}
	}
	d.outcomes = append(d.outcomes, o)
}
