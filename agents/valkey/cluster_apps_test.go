//go:build servers

package valkey_test

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	goredis "github.com/redis/go-redis/v9"
	valkeygo "github.com/valkey-io/valkey-go"

	"github.com/cairndb/cairn/internal/rig"
)

// This file has the applications of cluster_clients_test.go. Each uses an unmodified cluster client.
//
// The environment of a program in testdata/cluster has HOSTS, USERNAME, PASSWORD and CA_FILE. Without arguments, the
// program reads a request from each line, and prints "ok RESULT" or an error:
//
//	push KEY N         appends N to a list
//	last KEY N         returns the last element of a list
//	transaction KEY N  appends N to the lists KEY and KEY:twin with MULTI and EXEC
//	enqueue QUEUE N    adds a job for BullMQ
//	publish CHANNEL N  sends N with SPUBLISH
//
// With the arguments "pop KEY", "work QUEUE" or "subscribe CHANNEL", the program is a consumer. It prints "ok N" for
// each number that it receives, and each error that the library passes on.

// requestInterval keeps all applications together within a fraction of one core.
const requestInterval = 25 * time.Millisecond

// shardTags has a hash tag for each shard of a group with three shards. Their slots are 3300, 7365 and 15495.
var shardTags = []string{"{b}", "{c}", "{a}"}

// varyingText matches the parts of an error that differ between its occurrences.
var varyingText = regexp.MustCompile(`(\d+ )?\d+\.\d+\.\d+\.\d+(:\d+)?`)

// clusterAccess is all that an application knows about a group.
type clusterAccess struct {
	hosts              []string // of the agents
	username, password string
	caFile             string
	tlsConfig          *tls.Config // trusts only the CA in caFile
}

// clusterApp sends increasing numbers, one after the other. It never repeats a request, but its library may.
type clusterApp struct {
	name    string
	request string // that sends a number
	client  client
	// consume passes the numbers to record until ctx ends. If it is nil, the numbers stay in a list on each shard.
	consume func(ctx context.Context, key string, record func(number string, err error))

	mu       sync.Mutex
	latest   int   // the number of the latest request
	acked    []int // in increasing order
	received []int // by the consumer, or without one by the server
	// progress has, for each key, the time of the latest write or delivery.
	progress   map[string]time.Time
	experience experience
}

// experience is what an application has seen during one fault.
type experience struct {
	pause  time.Duration  // the longest time without progress on a key
	errors map[string]int // by message
}

// appLauncher creates the clients of the applications. They last until the end of the test.
type appLauncher struct {
	*testing.T
	clusterAccess
	logDir string
}

// startClusterApps starts all applications. A library that is not installed fails the test.
func startClusterApps(t *testing.T, access clusterAccess, logDir string) (all []*clusterApp) {
	l := appLauncher{T: t, clusterAccess: access, logDir: logDir}
	redisPy := []string{clientsDir + "/python/bin/python", "redis_py.py"}
	ioredis, nodeRedis := []string{"node", "ioredis.cjs"}, []string{"node", "node-redis.cjs"}
	phpredis := []string{"php", "-d", "display_errors=stderr", "phpredis.php"}
	// Transactions get their own client, because other commands would refresh its map of the slots.
	for _, kind := range []struct{ suffix, request string }{{"", "push"}, {", MULTI", "transaction"}} {
		all = append(all,
			&clusterApp{name: "redis-py" + kind.suffix, request: kind.request, client: l.program(redisPy)},
			&clusterApp{name: "ioredis" + kind.suffix, request: kind.request, client: l.program(ioredis)},
			&clusterApp{name: "node-redis" + kind.suffix, request: kind.request, client: l.program(nodeRedis)},
			&clusterApp{name: "go-redis" + kind.suffix, request: kind.request, client: l.goRedis()},
			&clusterApp{name: "valkey-go" + kind.suffix, request: kind.request, client: l.valkeyGo()},
			&clusterApp{name: "phpredis" + kind.suffix, request: kind.request, client: l.program(phpredis)},
		)
	}
	all = append(all,
		&clusterApp{
			name:    "BullMQ",
			request: "enqueue",
			client:  l.program(ioredis),
			consume: l.consumer(ioredis, "work"),
		},
		&clusterApp{name: "redis-py, BLPOP", request: "push", client: l.goRedis(), consume: l.consumer(redisPy, "pop")},
		&clusterApp{name: "ioredis, BLPOP", request: "push", client: l.goRedis(), consume: l.consumer(ioredis, "pop")},
		// Each pair mixes two libraries, or both could stay with a former primary without missing a message.
		&clusterApp{
			name:    "node-redis, SSUBSCRIBE",
			request: "publish",
			client:  l.goRedis(),
			consume: l.consumer(nodeRedis, "subscribe"),
		},
		&clusterApp{
			name:    "valkey-go, SSUBSCRIBE",
			request: "publish",
			client:  l.program(nodeRedis),
			consume: l.valkeyGoSubscriber(),
		},
	)
	for _, a := range all {
		a.progress, a.experience.errors = map[string]time.Time{}, map[string]int{}
		go a.run(t.Context())
		if a.consume != nil {
			go a.consume(t.Context(), a.key(0), a.recordDelivery)
		}
	}
	return all
}

func (l appLauncher) command(words []string, args ...string) *exec.Cmd {
	cmd := exec.Command(words[0], slices.Concat(words[1:], args)...)
	cmd.Dir = "testdata/cluster"
	cmd.Env = append(os.Environ(),
		"HOSTS="+strings.Join(l.hosts, " "),
		"USERNAME="+l.username,
		"PASSWORD="+l.password,
		"CA_FILE="+l.caFile,
		"NODE_PATH="+clientsDir+"/node_modules")
	return cmd
}

func (l appLauncher) spawn(cmd *exec.Cmd, name string) error {
	process, err := rig.Start(cmd, filepath.Join(l.logDir, name+".log"))
	if err != nil {
		return fmt.Errorf("%w; run tools/install-valkey.sh, and install php-cli and php-redis", err)
	}
	context.AfterFunc(l.Context(), func() { process.Stop(syscall.SIGKILL) })
	return nil
}

func (l appLauncher) program(words []string) client {
	cmd := l.command(words)
	send, err := pipeRequests(cmd)
	if err := errors.Join(err, l.spawn(cmd, words[len(words)-1])); err != nil {
		l.Fatal(err)
	}
	return send
}

// consumer does not restart a program that exits.
func (l appLauncher) consumer(words []string, role string) func(context.Context, string, func(string, error)) {
	return func(_ context.Context, key string, record func(string, error)) {
		cmd := l.command(words, role, key)
		output, err := cmd.StdoutPipe()
		if err := errors.Join(err, l.spawn(cmd, words[len(words)-1]+"-"+role)); err != nil {
			record("", err)
			return
		}
		for lines := bufio.NewScanner(output); lines.Scan(); {
			if number, ok := strings.CutPrefix(lines.Text(), "ok "); ok {
				record(number, nil)
			} else {
				record("", errors.New(lines.Text()))
			}
		}
		record("", errors.New("the program has exited"))
	}
}

func (a clusterAccess) seeds() (seeds []string) {
	for _, host := range a.hosts {
		seeds = append(seeds, host+":26379")
	}
	return seeds
}

func (l appLauncher) goRedis() client {
	seeds, username, password, tlsConfig := l.seeds(), l.username, l.password, l.tlsConfig
	cluster := goredis.NewClusterClient(&goredis.ClusterOptions{
		Addrs: seeds, Username: username, Password: password, TLSConfig: tlsConfig,
		DialTimeout: time.Second, DialerRetries: 1, ReadTimeout: 2 * time.Second,
		ClusterStateReloadInterval: time.Second,
	})
	l.Cleanup(func() { _ = cluster.Close() })
	return func(request ...string) (string, error) {
		ctx, key, number := l.Context(), request[1], request[2]
		switch request[0] {
		case "push":
			return "", cluster.RPush(ctx, key, number).Err()
		case "last":
			return cluster.LIndex(ctx, key, -1).Result()
		case "publish":
			return "", cluster.SPublish(ctx, key, number).Err()
		}
		transaction := cluster.TxPipeline()
		transaction.RPush(ctx, key, number)
		transaction.RPush(ctx, key+":twin", number)
		_, err := transaction.Exec(ctx)
		return "", err
	}
}

func (l appLauncher) dialValkeyGo() valkeygo.Client {
	seeds, username, password, tlsConfig := l.seeds(), l.username, l.password, l.tlsConfig
	cluster, err := valkeygo.NewClient(valkeygo.ClientOption{
		InitAddress: seeds, Username: username, Password: password, TLSConfig: tlsConfig,
	})
	if err != nil {
		l.Fatal("valkey-go:", err)
	}
	l.Cleanup(cluster.Close)
	return cluster
}

func (l appLauncher) valkeyGo() client {
	cluster := l.dialValkeyGo()
	return func(request ...string) (string, error) {
		ctx, key, number := l.Context(), request[1], request[2]
		push := func(key string) valkeygo.Completed { return cluster.B().Rpush().Key(key).Element(number).Build() }
		switch request[0] {
		case "push":
			return "", cluster.Do(ctx, push(key)).Error()
		case "last":
			return cluster.Do(ctx, cluster.B().Lindex().Key(key).Index(-1).Build()).ToString()
		}
		multi, exec := cluster.B().Multi().Build(), cluster.B().Exec().Build()
		results, err := cluster.DoMulti(ctx, multi, push(key), push(key+":twin"), exec)[3].ToArray()
		for _, result := range results {
			err = cmp.Or(err, result.Error())
		}
		return "", err
	}
}

func (l appLauncher) valkeyGoSubscriber() func(context.Context, string, func(string, error)) {
	cluster := l.dialValkeyGo()
	return func(ctx context.Context, channel string, record func(string, error)) {
		onMessage := func(m valkeygo.PubSubMessage) { record(m.Message, nil) }
		for rig.Sleep(ctx, requestInterval) { // Receive also returns if the server ends the subscription
			if err := cluster.Receive(ctx, cluster.B().Ssubscribe().Channel(channel).Build(), onMessage); err != nil {
				record("", err)
			}
		}
	}
}

// shards returns the number of shards that the application uses. A consumer uses only shard 0, at which the faults aim.
func (a *clusterApp) shards() int {
	if a.consume != nil {
		return 1
	}
	return len(shardTags)
}

// key returns the key, the queue or the channel to which a number is sent.
func (a *clusterApp) key(number int) string {
	return shardTags[number%a.shards()] + strings.ReplaceAll(a.name, ", ", "-")
}

func (a *clusterApp) run(ctx context.Context) {
	interval := requestInterval * time.Duration(len(shardTags)/a.shards())
	for n := 1; rig.Sleep(ctx, interval); n++ {
		a.mu.Lock()
		a.latest = n
		a.mu.Unlock()
		a.send(n)
	}
}

// send sends a number. An application with plain commands then reads it back.
func (a *clusterApp) send(n int) {
	key, number := a.key(n), strconv.Itoa(n)
	_, err := a.client(a.request, key, number)
	if err == nil {
		a.mu.Lock()
		a.acked = append(a.acked, n)
		a.mu.Unlock()
	}
	if err == nil && a.request == "push" && a.consume == nil {
		var last string
		last, err = a.client("last", key, number)
		if err == nil && last != number {
			err = errors.New("a read has missed the preceding write")
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case err != nil && a.consume != nil:
		a.countErrorLocked(fmt.Errorf("producer: %w", err))
	case err != nil:
		a.countErrorLocked(err)
	case a.consume == nil:
		a.advanceLocked(n)
	}
}

func (a *clusterApp) recordDelivery(number string, err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	n, parseErr := strconv.Atoi(number)
	if err := cmp.Or(err, parseErr); err != nil {
		a.countErrorLocked(err)
		return
	}
	a.advanceLocked(n)
}

func (a *clusterApp) countErrorLocked(err error) {
	a.experience.errors[varyingText.ReplaceAllString(err.Error(), "…")]++
}

func (a *clusterApp) advanceLocked(n int) {
	key, now := a.key(n), time.Now()
	a.experience.pause = max(a.experience.pause, now.Sub(cmp.Or(a.progress[key], now)))
	a.progress[key] = now
	a.received = append(a.received, n)
}

func (a *clusterApp) latestRequest() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.latest
}

// hasResumed returns nil if several numbers above the given one have arrived on each shard that the application uses.
func (a *clusterApp) hasResumed(after int) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	successes := make([]int, a.shards())
	for _, n := range a.received {
		if n > after {
			successes[n%a.shards()]++
		}
	}
	if slices.Min(successes) < 5 {
		return fmt.Errorf("%s: of %d requests, %v have succeeded on the shards; the errors are %v",
			a.name, a.latest-after, successes, a.experience.errors)
	}
	return nil
}

// history returns the numbers that were acknowledged, and those that have arrived.
func (a *clusterApp) history() (acked, received []int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Clone(a.acked), slices.Clone(a.received)
}

// takeExperience returns what the application has seen since the previous call.
func (a *clusterApp) takeExperience() experience {
	a.mu.Lock()
	defer a.mu.Unlock()
	e := a.experience
	a.experience = experience{errors: map[string]int{}}
	return e
}

func (e experience) String() string {
	text, failed := fmt.Sprintf("%.1f s", e.pause.Seconds()), 0
	for _, count := range e.errors {
		failed += count
	}
	if failed > 0 {
		text += fmt.Sprintf(", %d failed", failed)
	}
	return text
}
