package configsync

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/shard"
)

// inspect returns a report of the settings that are in effect, after the node has acted on the targets.
func (d *Delivery) inspect(t *metapb.Targets) *metapb.NodeReport {
	report := &metapb.NodeReport{Revision: t.Revision, Checks: make([]*metapb.CheckResult, len(t.Checks))}
	var checks sync.WaitGroup
	d.secrets = nil
	for i, check := range t.Checks {
		checks.Go(func() { report.Checks[i] = d.check(check) })
	}
	statuses := map[string]*metapb.DocumentStatus{}
	for _, target := range t.Documents {
		d.withLock(func() { statuses[target.Name] = d.core.Status(target) })
		if err := d.secretsStateOf(target.Name).err; err != nil {
			statuses[target.Name].Pending = cmp.Or(statuses[target.Name].Pending, clip(err.Error()))
		}
		report.Documents = append(report.Documents, statuses[target.Name])
	}
	if len(t.Rollouts) > 0 {
		report.Problem = d.cfg.Host.Problem()
		report.Recovering = d.cfg.Host.IsRecovering()
	}
	if d.cfg.Process != nil {
		report.Binaries = clipAll(d.cfg.Process.Binaries(), 4*maxItems)
	}
	for i, r := range d.cfg.Receivers {
		if status := statuses[r.Document]; status != nil || len(t.Rollouts) > 0 {
			d.verify(i, t, cmp.Or(status, &metapb.DocumentStatus{}), report)
		}
	}
	checks.Wait()
	assert.Debug(!slices.Contains(report.Checks, nil), "a report lacks the result of a check")
	report.Problem = clip(d.secrets.Hide(report.Problem))
	for _, c := range report.Checks {
		c.Failure = clip(d.secrets.Hide(c.Failure))
	}
	return report
}

// verify asks receiver i which settings are in effect, and records the answer in status and report.
func (d *Delivery) verify(i int, t *metapb.Targets, status *metapb.DocumentStatus, report *metapb.NodeReport) {
	r := d.cfg.Receivers[i]
	v := d.current(r.Document)
	c, secrets, err := d.resolve(v, r)
	d.secrets = append(d.secrets, secrets...)
	var got shard.Verification
	if err == nil {
		ctx, cancel := context.WithTimeout(d.ctx, inspectTimeout)
		got, err = r.Verify(ctx, c)
		cancel()
	}
	if errors.Is(err, errors.ErrUnsupported) {
		return
	}
	if err != nil {
		status.Subscribed, status.Features = true, nil
		status.Pending = cmp.Or(status.Pending, clip("cannot read the settings back: "+secrets.Hide(err.Error())))
		return
	}
	if _, file := r.Configurable.(*File); file {
		status.HasFile = true
	} else if status.Subscribed {
		status.Features = slices.DeleteFunc(status.Features, func(f string) bool {
			return !slices.Contains(got.Features, f)
		})
	} else {
		status.Subscribed, status.Features = true, clipAll(got.Features, 4*maxItems)
	}
	settings := v.parsed.Resolve(d.cfg.Host.OwnRecord(), r.Group)
	for _, key := range slices.Sorted(maps.Keys(got.Differences)) {
		value := secrets.Hide(got.Differences[key])
		if settings.HasSecret(key) {
			value = "(secret)"
			if d.lastAccepted[i].DeferRestarts {
				value = "(secret; if its new value needs a restart, run cairn restart --all)"
			}
		}
		if v.Number > 0 { // otherwise Cairn does not manage the settings
			status.Differences = append(status.Differences, key+"="+value)
		}
	}
	status.Differences = clipAll(status.Differences, maxItems)
	for _, key := range slices.Sorted(maps.Keys(got.Computed)) {
		status.Computed = append(status.Computed, key+"="+secrets.Hide(got.Computed[key]))
	}
	status.Computed = clipAll(status.Computed, maxItems)
	for _, target := range t.Documents {
		// Report a refusal only while a rollout tries the version out, because only then can the version be its cause.
		if target.Name == r.Document && target.Version == v.Number && target.OpId != 0 {
			status.Refusal = cmp.Or(status.Refusal, clip(secrets.Hide(got.Refusal)))
		}
	}
	if len(got.HandOver) > 0 {
		d.handOver(r, t, v.Number, got.HandOver)
	}
	report.Problem = cmp.Or(report.Problem, got.Problem)
}

// check runs a health check that the operator has named for a rollout. The result counts as answered if a program
// exits, or if a URL returns any HTTP status.
func (d *Delivery) check(check string) *metapb.CheckResult {
	ctx, cancel := context.WithTimeout(d.ctx, inspectTimeout)
	defer cancel()
	run := runProgram
	if rollout.IsURL(check) {
		run = getURL
	}
	failure, err := run(ctx, filepath.Join(d.cfg.StoreDir, "checks"), check)
	if ctx.Err() != nil {
		err = fmt.Errorf("timed out after %s", inspectTimeout)
	}
	if err != nil {
		failure = err.Error()
	}
	return &metapb.CheckResult{Check: check, Answered: err == nil, Failure: failure}
}

// runProgram runs only programs that are installed on the node: starting a rollout must not give anybody a shell.
func runProgram(ctx context.Context, dir, name string) (failure string, err error) {
	out, err := runCommand(exec.CommandContext(ctx, filepath.Join(dir, filepath.Base(name))))
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
		return strings.TrimSuffix(fmt.Sprintf("%v: %s", exit, out), ": "), nil
	}
	return "", err
}

// getURL reports only the status, so that a check cannot be used to read pages that only the node can reach.
func getURL(ctx context.Context, _, url string) (failure string, err error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	// A shared transport would finish the dial of a canceled check, and keep that connection after the node's stop.
	client := &http.Client{Transport: &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}}
	defer client.CloseIdleConnections()
	resp, err := client.Do(req)
	if err != nil {
		return "", errors.Unwrap(err) // without the URL
	}
	defer resp.Body.Close()
	if resp.StatusCode/100 != 2 {
		return resp.Status, nil
	}
	return "", nil
}

// runCommand runs a command, and returns the start of what it printed.
func runCommand(cmd *exec.Cmd) (string, error) {
	r, w := io.Pipe()
	cmd.Stdout, cmd.Stderr, cmd.WaitDelay = w, w, time.Second
	printed := make(chan []byte)
	go func() {
		start, _ := io.ReadAll(io.LimitReader(r, 64<<10)) // a pipe in memory does not fail
		_, _ = io.Copy(io.Discard, r)
		printed <- start
	}()
	err := cmd.Run()
	_ = w.Close()
	if errors.Is(err, exec.ErrWaitDelay) { // the command succeeded, and left a daemon with its output open
		err = nil
	}
	return strings.TrimSpace(string(<-printed)), err
}

// clip returns at most maxText bytes of valid UTF-8 on one line. It drops control characters, because commands print
// the text on a terminal.
func clip(s string) string {
	separates := func(r rune) bool { return unicode.IsSpace(r) || unicode.IsControl(r) }
	return strings.Join(strings.FieldsFunc(strings.ToValidUTF8(s[:min(len(s), maxText)], "?"), separates), " ")
}

func clipAll(all []string, limit int) (out []string) {
	for _, s := range all[:min(len(all), limit)] {
		out = append(out, clip(s))
	}
	return out
}
