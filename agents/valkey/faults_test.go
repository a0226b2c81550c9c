//go:build servers

package valkey_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/faulttest"
)

const (
	// silenceLimit is both the default of failover_after and the down-after-milliseconds of the tuned Sentinel.
	silenceLimit = 1500 * time.Millisecond
	// poolSize is large, because after that many errors a client dials only once a second.
	poolSize = 10_000
)

var endurance = flag.Duration("endurance", 0, "run TestEndurance for this long")

// TestFaults produces the table in docs/reference/valkey.md. The same faults and clients meet three systems at once.
//
//test:ci-faults cairn/(switchover|kill-server|stop-agent.isolate)/leader
func TestFaults(t *testing.T) {
	logging.Disable()
	systems := []string{"cairn", "sentinel", "tuned"}
	reports := make([]faulttest.Report, len(systems))
	t.Cleanup(func() { t.Log("\n" + compareReports(systems, reports)) })
	for i, name := range systems {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if name != "cairn" {
				reports[i] = faulttest.Run(t, sentinelConfig(name == "tuned"))
				return
			}
			reports[i] = faulttest.Run(t, cairnConfig())
			checkAims(t, reports[i])
		})
	}
}

// With an append-only file, a frozen volume blocks the server itself.
func TestFaultsOfFrozenAppendOnlyFile(t *testing.T) {
	logging.Disable()
	cfg := cairnConfig(`appendonly: "yes"`)
	cfg.Select = "^freeze-"
	faulttest.Run(t, cfg)
}

func TestEndurance(t *testing.T) {
	if *endurance == 0 {
		t.Skip("needs -endurance")
	}
	logging.Disable()
	cfg := cairnConfig()
	cfg.Pause = 100 * time.Millisecond
	faulttest.Endure(t, cfg,
		faulttest.Endurance{Length: *endurance, MetricsPort: 8009, Charts: "../../out/endurance/valkey.svg"})
}

// checkAims checks what Cairn promises for Valkey, whatever guarantees the agent reports. The times depend on the host,
// so it only logs those that miss their aim.
func checkAims(t *testing.T, report faulttest.Report) {
	const (
		afterCrash   = time.Second
		afterSilence = silenceLimit + time.Second
	)
	for _, r := range report {
		action, target, _ := strings.Cut(r.Fault, "/")
		isSingle := target != "all" && !strings.Contains(action, "stop-other")
		if r.StaleReads > 0 || isSingle && r.LostConfirmed > 0 {
			t.Errorf("%s: got %s, want no stale read, and no loss of a confirmed write", r.Fault, r)
		}
		aim := afterSilence
		if strings.HasPrefix(action, "kill-") || strings.HasPrefix(action, "restart-") {
			aim = afterCrash
		}
		if target == "leader" && isSingle && !strings.Contains(action, "disk") && r.Outage > aim {
			t.Logf("%s: writes resumed after %.1f s, and the aim is %s", r.Fault, r.Outage.Seconds(), aim)
		}
	}
}

// compareReports returns a table with a column for each system.
func compareReports(systems []string, reports []faulttest.Report) string {
	var faults []string
	for _, r := range slices.Concat(reports...) {
		if !slices.Contains(faults, r.Fault) {
			faults = append(faults, r.Fault)
		}
	}
	table := "| fault | " + strings.Join(systems, " | ") + " |\n|---|" + strings.Repeat("---|", len(systems)) + "\n"
	for _, fault := range faults {
		table += "| " + fault + " |"
		for _, report := range reports {
			if r, ok := report.Find(fault); ok {
				table += " " + r.String()
			}
			table += " |"
		}
		table += "\n"
	}
	return table
}

// valkeyConfig has what the systems have in common.
func valkeyConfig() faulttest.Config {
	return faulttest.Config{
		Port: 6379,
		Data: "0/data",
		Dial: func(m faulttest.Machine, _ shard.ID) (faulttest.Client, error) { return setClient{dialServer(m)}, nil },
		DialLeader: func(machines []faulttest.Machine, _ shard.ID) (faulttest.Client, error) {
			options := &redis.FailoverOptions{
				MasterName:            faulttest.Group,
				Password:              password,
				ContextTimeoutEnabled: true,
				// The client leaves a silent Sentinel only if two attempts fit into the time of one request.
				DialTimeout:   300 * time.Millisecond,
				ReadTimeout:   300 * time.Millisecond,
				DialerRetries: 1,
				MaxRetries:    -1,
				PoolSize:      poolSize,
			}
			for _, m := range machines {
				options.SentinelAddrs = append(options.SentinelAddrs, m.IP+":26379")
			}
			return setClient{redis.NewFailoverClient(options)}, nil
		},
		Occupy: func(ctx context.Context, m faulttest.Machine, d time.Duration) error {
			options := directOptions(m.IP, "6379", password)
			options.ReadTimeout = 2 * d
			c := redis.NewClient(options)
			defer c.Close()
			return c.Eval(ctx, longWrite, nil /* keys */, d.Seconds()).Err()
		},
		ReadCopy: func(ctx context.Context, m faulttest.Machine, _ shard.ID) (numbers []int64, _ error) {
			c := dialServer(m)
			defer c.Close()
			err := c.ZRange(ctx, "numbers", 0, -1).ScanSlice(&numbers)
			return numbers, err
		},
	}
}

func cairnConfig(parameters ...string) faulttest.Config {
	agent, module := filepath.Join(tools, "cairn-valkey"), filepath.Join(tools, "cairn-valkey.so")
	cfg := valkeyConfig()
	cfg.Create = []string{"--storage", "valkey"}
	cfg.Agent = func(m faulttest.Machine) ([]string, error) {
		const format = `group: %s
directory: %q
listen: %s:6379
sentinel: %[3]s:26379
bin_dir: %q
module: %q
user: daemon
password_file: password
parameters: {%s}
`
		file := filepath.Join(m.Etc, "valkey.yaml")
		text := fmt.Appendf(nil, format, faulttest.Group, m.Dir, m.IP, binDir, module, strings.Join(parameters, ", "))
		return []string{agent, "run", file},
			errors.Join(os.WriteFile(file, text, 0o644), os.WriteFile(m.Etc+"/password", []byte(password), 0o644))
	}
	return cfg
}

// sentinelConfig runs a Sentinel beside each server. The tuned one fails over sooner. Its primary refuses writes
// without a replica, and restarts from an append-only file.
func sentinelConfig(tuned bool) faulttest.Config {
	server := fmt.Sprintf("requirepass %s\nprimaryauth %[1]s\n", password)
	sentinel := fmt.Sprintf("sentinel auth-pass %s %s\n", faulttest.Group, password)
	cfg := valkeyConfig()
	cfg.Manager, cfg.MaxOutage = sentinels{coordinated: tuned}, 45*time.Second
	if tuned {
		server += "min-replicas-to-write 1\nmin-replicas-max-lag 1\nappendonly yes\nrepl-diskless-sync-delay 0\n"
		sentinel += fmt.Sprintf("sentinel down-after-milliseconds %s %d\nsentinel failover-timeout %[1]s 5000\n",
			faulttest.Group, silenceLimit.Milliseconds())
		cfg.MaxOutage = 0 // the default
	}
	// Both programs keep their state in their configuration files, so a restart leaves the files alone.
	command := func(m faulttest.Machine, program, text string) ([]string, error) {
		file := filepath.Join(m.Etc, program+".conf")
		args := []string{filepath.Join(binDir, program), file}
		if _, err := os.Stat(file); err == nil {
			return args, nil
		}
		return args, os.WriteFile(file, []byte(text), 0o644)
	}
	cfg.Server = func(m faulttest.Machine) ([]string, error) {
		dir := filepath.Join(m.Dir, cfg.Data)
		text := server + "dir " + dir + "\n"
		if m.IP != m.Peers[0] {
			text += "replicaof " + m.Peers[0] + " 6379\n"
		}
		args, err := command(m, "valkey-server", text)
		return args, errors.Join(err, os.MkdirAll(dir, 0o755))
	}
	cfg.Agent = func(m faulttest.Machine) ([]string, error) {
		monitor := fmt.Sprintf("sentinel monitor %s %s 6379 2\n", faulttest.Group, m.Peers[0])
		return command(m, "valkey-sentinel", monitor+sentinel)
	}
	return cfg
}

// sentinels is the faulttest.Manager for Sentinel.
type sentinels struct{ coordinated bool }

func (sentinels) Leader(ctx context.Context, machines []faulttest.Machine) (leader faulttest.Machine, _ error) {
	var primaries []string
	for _, m := range machines {
		ip, err := askSentinel(ctx, m, len(machines)-1)
		if err != nil {
			return leader, fmt.Errorf("the Sentinel of %s: %w", m.Name, err)
		}
		primaries = append(primaries, ip)
	}
	if len(slices.Compact(primaries)) != 1 {
		return leader, errors.New("the Sentinels name different primaries")
	}
	for _, m := range machines {
		want := []string{"master_host:" + primaries[0] + "\r", "master_link_status:up"}
		if m.IP == primaries[0] {
			leader, want = m, []string{"role:master", fmt.Sprint("connected_slaves:", len(machines)-1)}
		}
		c := dialServer(m)
		info, err := c.Info(ctx, "replication").Result()
		_ = c.Close()
		if err != nil || slices.ContainsFunc(want, func(s string) bool { return !strings.Contains(info, s) }) {
			return leader, errors.Join(err, fmt.Errorf("the server of %s does not report %q", m.Name, want))
		}
	}
	return leader, nil
}

// askSentinel returns the address of the primary, if the Sentinel knows its healthy peers, and could fail over.
func askSentinel(ctx context.Context, m faulttest.Machine, peers int) (string, error) {
	c := redis.NewSentinelClient(directOptions(m.IP, "26379", "" /* password */))
	defer c.Close()
	info := redis.NewStringCmd(ctx, "info", "sentinel")
	primary, primaryErr := c.Master(ctx, faulttest.Group).Result()
	replicas, replicasErr := c.Replicas(ctx, faulttest.Group).Result()
	others, othersErr := c.Sentinels(ctx, faulttest.Group).Result()
	if err := errors.Join(primaryErr, replicasErr, othersErr, c.Process(ctx, info)); err != nil {
		return "", err
	}
	healthy := 0
	for _, peer := range append(replicas, others...) {
		flags := strings.TrimSuffix(peer["flags"], ",master_down") // this flag may outlast its cause
		if flags == "sentinel" || flags == "slave" && peer["master-link-status"] == "ok" {
			healthy++
		}
	}
	if primary["flags"] != "master" || healthy != 2*peers || !strings.Contains(info.Val(), "sentinel_tilt:0") {
		return "", fmt.Errorf("the primary is %q and %d peers are healthy, or TILT is on", primary["flags"], healthy)
	}
	return primary["ip"], nil
}

func (s sentinels) Switch(ctx context.Context, leader faulttest.Machine) error {
	c := redis.NewSentinelClient(directOptions(leader.IP, "26379", "" /* password */))
	defer c.Close()
	args := []any{"sentinel", "failover", faulttest.Group}
	if s.coordinated {
		args = append(args, "coordinated")
	}
	return c.Process(ctx, redis.NewStatusCmd(ctx, args...))
}

// directOptions make a client try each request once, and dial for each request while its server is down.
func directOptions(ip, port, password string) *redis.Options {
	return &redis.Options{
		Addr:                  net.JoinHostPort(ip, port),
		Password:              password,
		ContextTimeoutEnabled: true,
		MaxRetries:            -1,
		DialerRetries:         1,
		PoolSize:              poolSize,
	}
}

func dialServer(m faulttest.Machine) *redis.Client {
	return redis.NewClient(directOptions(m.IP, "6379", password))
}

// setClient stores each number twice with a script, so that a reader notices a script that was half applied.
type setClient struct{ *redis.Client }

// addNumber changes the key last even if it is a retry, so that WAIT has something to wait for.
const addNumber = `#!lua
redis.call('ZADD', KEYS[1], ARGV[1], ARGV[1])
redis.call('SET', KEYS[3], ARGV[1])
return redis.call('SADD', KEYS[2], ARGV[1])`

// Write counts a write as acknowledged whatever WAIT returns.
func (c setClient) Write(ctx context.Context, number int64) (bool, error) {
	const waitMillis = 50
	pipe := c.Pipeline()
	write := pipe.Eval(ctx, addNumber, []string{"numbers", "twins", "last"}, number)
	wait := pipe.Do(ctx, "wait", 1, waitMillis)
	_, err := pipe.Exec(ctx)
	if write.Val() == nil {
		return false, errors.Join(err, write.Err(), errors.New("the script has no result"))
	}
	replicas, _ := wait.Int() // 0 after an error
	return replicas >= 1, nil
}

func (c setClient) Session(ctx context.Context) (string, error) {
	patient := c.WithTimeout(time.Minute) // it shares the connection
	// The script hides a replica's error READONLY, after which the client would close the connection.
	if err := patient.Eval(ctx, "redis.pcall('INCR', KEYS[1]) return 1", []string{"sessions"}).Err(); err != nil {
		return "", err
	}
	info, err := patient.ClientInfo(ctx).Result()
	if err != nil {
		return "", err
	}
	return fmt.Sprint(info.ID, " from ", info.Addr), nil
}

// Read asks for the role in the same transaction, because a replica may serve stale reads.
func (c setClient) Read(ctx context.Context, from, to int64) (numbers []int64, _ error) {
	tx := c.TxPipeline()
	info, count, twins := tx.Info(ctx, "replication"), tx.ZCard(ctx, "numbers"), tx.SCard(ctx, "twins")
	found := tx.ZRangeArgs(ctx, redis.ZRangeArgs{
		Key:     "numbers",
		Start:   from,
		Stop:    "(" + strconv.FormatInt(to, 10),
		ByScore: true,
	})
	if _, err := tx.Exec(ctx); err != nil {
		return nil, err
	} else if count.Val() != twins.Val() {
		return nil, fmt.Errorf("%w: %d numbers have %d twins", faulttest.ErrInconsistent, count.Val(), twins.Val())
	} else if !strings.Contains(info.Val(), "role:master") {
		return nil, errors.New("the server is a replica")
	}
	err := found.ScanSlice(&numbers)
	return numbers, err
}
