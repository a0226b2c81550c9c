//go:build servers

package valkey_test

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"
	goredis "github.com/redis/go-redis/v9"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

const (
	clientsDir   = "/opt/valkey-clients" // see tools/install-valkey.sh
	appendScript = "redis.call('RPUSH', KEYS[1], ARGV[1]) return redis.call('RPUSH', KEYS[2], ARGV[1])"
	// watchedList is the list whose growth the readers of replicas observe.
	watchedList = "go-redis:first"
)

// A client carries out one request with an unmodified library, and returns the result:
//
//	script FIRST SECOND N       appends N to two lists with a script
//	transaction FIRST SECOND N  does the same with MULTI and EXEC
//	length LIST                 returns the length of a list (only readers)
//	role                        returns the role of the server (only readers)
//
// The arguments of a program in testdata/clients are a variant, the password, the script, and the agents' hosts. It
// reads a request from each line, and prints "ok RESULT" or an error.
type client func(request ...string) (string, error)

// application sends one request after the other with a client. It never repeats one, but its library may.
type application struct {
	name     string
	client   client
	isReader bool

	mu      sync.Mutex
	started int            // the number of the latest request
	acked   []int          // the writes that have succeeded, or the reads that have found the list longer
	lastAck time.Time      // the time of the latest of those
	pause   time.Duration  // the longest time without one, since the last report
	errors  map[string]int // since the last report
}

//test:ci
func TestClientsFollowPrimary(t *testing.T) {
	c := startCluster(t, 3)
	all := c.startApplications()
	old := c.settle(0)
	for _, fault := range []struct {
		name     string
		lossless bool
		inject   func()
	}{
		{"switchover", true, func() { c.transfer(c.others(old)[0]) }},
		{"killed server", false, func() { old.Signal(rig.Server, syscall.SIGKILL) }},
		{"suspended server", false, func() { old.Signal(rig.Server, syscall.SIGSTOP) }},
		{"crashed machine", false, func() { old.Kill() }},
	} {
		old = c.settle(0)
		safeAfter := make([]int, len(all)) // the writes with higher numbers must survive
		fault.inject()
		c.awaitPrimary(old)
		resumeAfter := latestRequests(all)
		if !fault.lossless {
			safeAfter = resumeAfter
		}
		for i, a := range all {
			c.Await(a.name+" after the "+fault.name, func() error { return a.hasResumed(resumeAfter[i]) })
		}
		old.Signal(rig.Server, syscall.SIGCONT)
		for i, a := range all {
			t.Logf("%s: %s: %s", fault.name, a.name, a.report())
			if !a.isReader {
				c.checkLists(a, safeAfter[i])
			}
		}
	}
}

// startApplications starts an application with each client that is installed, and waits until all of them work.
func (c *cluster) startApplications() (all []*application) {
	all = []*application{
		{name: "go-redis", client: c.goRedis(false)},
		{name: "go-redis-replicas", client: c.goRedis(true), isReader: true},
	}
	const python, redisPy = clientsDir + "/python/bin/python", clientsDir + "/python/lib/python3.12/site-packages/redis"
	for _, p := range []struct{ name, library, interpreter, file, variant string }{
		{"redis-py", redisPy, python, "redis_py.py", "default"},
		{"redis-py-resp3", redisPy, python, "redis_py.py", "resp3"},
		{"redis-py-replicas", redisPy, python, "redis_py.py", "replicas"},
		{"ioredis", clientsDir + "/node_modules/ioredis", "node", "ioredis.cjs", "default"},
		{"node-redis", clientsDir + "/node_modules/redis", "node", "node-redis.cjs", "default"},
		{"node-redis-replicas", clientsDir + "/node_modules/redis", "node", "node-redis.cjs", "replicas"},
	} {
		if _, err := os.Stat(p.library); err != nil {
			fmt.Printf("SKIPPED %s: it is not installed; run tools/install-valkey.sh\n", p.name)
			continue
		}
		client := c.startProgram(p.interpreter, "testdata/clients/"+p.file, p.variant)
		all = append(all, &application{name: p.name, client: client, isReader: p.variant == "replicas"})
	}
	var running sync.WaitGroup
	c.Cleanup(running.Wait)
	for _, a := range all {
		if a.isReader { // some libraries use the primary if they find no replica
			if role, err := a.client("role"); role != "slave" {
				c.Fatalf("%s: got a server with the role %q (%v), want a replica", a.name, role, err)
			}
		}
		a.errors = map[string]int{}
		running.Go(func() { a.run(c.Context()) })
	}
	for _, a := range all {
		c.Await(a.name, func() error { return a.hasResumed(0) })
	}
	for _, a := range all {
		c.Logf("start: %s: %s", a.name, a.report())
	}
	return all
}

func (c *cluster) goRedis(onReplicas bool) client {
	options := &goredis.FailoverOptions{
		MasterName: "valkey", Password: password, SentinelPassword: password, ReplicaOnly: onReplicas,
	}
	for _, m := range c.machines {
		options.SentinelAddrs = append(options.SentinelAddrs, m.IP+":26379")
	}
	ctx, server, script := c.Context(), goredis.NewFailoverClient(options), goredis.NewScript(appendScript)
	c.Cleanup(func() { _ = server.Close() })
	return func(request ...string) (string, error) {
		switch request[0] {
		case "script":
			return "", script.Run(ctx, server, request[1:3], request[3]).Err()
		case "transaction":
			transaction := server.TxPipeline()
			transaction.RPush(ctx, request[1], request[3])
			transaction.RPush(ctx, request[2], request[3])
			_, err := transaction.Exec(ctx)
			return "", err
		case "length":
			length, err := server.LLen(ctx, request[1]).Result()
			return fmt.Sprint(length), err
		}
		info := server.InfoMap(ctx, "replication")
		return info.Item("Replication", "role"), info.Err()
	}
}

func (c *cluster) startProgram(interpreter, file, variant string) client {
	cmd := exec.CommandContext(c.Context(), interpreter, file, variant, password, appendScript)
	for _, m := range c.machines {
		cmd.Args = append(cmd.Args, m.IP)
	}
	cmd.Env = append(os.Environ(), "NODE_PATH="+clientsDir+"/node_modules")
	cmd.Stderr = os.Stderr
	send, err := pipeRequests(cmd)
	c.Must(errors.Join(err, cmd.Start()))
	c.Cleanup(func() { _ = cmd.Wait() }) // the end of the test has killed it
	return send
}

// pipeRequests returns the client of a program that the caller then starts.
func pipeRequests(cmd *exec.Cmd) (client, error) {
	input, inputErr := cmd.StdinPipe()
	output, outputErr := cmd.StdoutPipe()
	lines := bufio.NewScanner(output)
	return func(request ...string) (string, error) {
		if _, err := fmt.Fprintln(input, strings.Join(request, " ")); err != nil || !lines.Scan() {
			return "", errors.New("the program has exited")
		}
		if result, ok := strings.CutPrefix(lines.Text(), "ok "); ok {
			return result, nil
		}
		return "", errors.New(lines.Text())
	}, errors.Join(inputErr, outputErr)
}

// checkLists fails unless the primary has equal lists, with each acknowledged write whose number is above safeAfter.
func (c *cluster) checkLists(a *application, safeAfter int) {
	c.Helper()
	a.mu.Lock()
	acked := slices.Clone(a.acked)
	a.mu.Unlock()
	const both = "return {redis.call('LRANGE', KEYS[1], 0, -1), redis.call('LRANGE', KEYS[2], 0, -1)}"
	lists, err := redis.Values(c.do("EVAL", both, 2, a.name+":first", a.name+":second"), nil)
	c.Must(err)
	var first, second []int
	_, err = redis.Scan(lists, &first, &second)
	c.Must(err)
	if !slices.Equal(first, second) {
		c.Errorf("%s: a write is half applied: the lists differ, and have %d and %d numbers",
			a.name, len(first), len(second))
	}
	slices.Sort(first)
	lost := slices.DeleteFunc(acked, func(n int) bool {
		_, found := slices.BinarySearch(first, n)
		return found || n <= safeAfter
	})
	if len(lost) > 0 {
		c.Errorf("%s: the acknowledged writes %v are lost", a.name, lost)
	}
	if repeated := len(second) - len(slices.Compact(first)); repeated > 0 {
		c.Logf("%s: so far, the library has applied %d writes twice", a.name, repeated)
	}
}

func latestRequests(all []*application) (numbers []int) {
	for _, a := range all {
		a.mu.Lock()
		numbers = append(numbers, a.started)
		a.mu.Unlock()
	}
	return numbers
}

// run alternates between scripts and transactions, or reads the length of watchedList, until ctx ends.
func (a *application) run(ctx context.Context) {
	var previous string
	for n := 1; tasks.Wait(ctx, 10*time.Millisecond) == nil; n++ {
		a.mu.Lock()
		a.started = n
		a.mu.Unlock()
		kind := []string{"script", "transaction"}[n%2]
		request := []string{kind, a.name + ":first", a.name + ":second", fmt.Sprint(n)}
		if a.isReader {
			request = []string{"length", watchedList}
		}
		result, err := a.client(request...)
		a.mu.Lock()
		if err != nil {
			a.errors[err.Error()]++
		} else if !a.isReader || result != previous {
			now := time.Now()
			a.pause = max(a.pause, now.Sub(cmp.Or(a.lastAck, now)))
			a.acked, a.lastAck, previous = append(a.acked, n), now, result
		}
		a.mu.Unlock()
	}
}

// hasResumed returns nil if several requests of each kind have succeeded after the one with a number.
func (a *application) hasResumed(after int) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	var successes [2]int
	for _, n := range a.acked {
		if n > after {
			successes[n%2]++
		}
	}
	if min(successes[0], successes[1]) < 10 {
		return fmt.Errorf("of %d requests, %v have succeeded; the errors are %v", a.started-after, successes, a.errors)
	}
	return nil
}

// report describes what the application has seen since the last report.
func (a *application) report() string {
	a.mu.Lock()
	defer a.mu.Unlock()
	text := fmt.Sprintf("pause of %.2f s", a.pause.Seconds())
	for _, message := range slices.Sorted(maps.Keys(a.errors)) {
		text += fmt.Sprintf("\n\t%d times %.150s", a.errors[message], message)
	}
	a.pause = 0
	clear(a.errors)
	return text
}
