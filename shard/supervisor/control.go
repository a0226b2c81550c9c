package supervisor

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os"
	"strings"
	"syscall"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/shard/agent"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file has the commands that talk to a running agent. They use HTTP on a Unix socket, which only the agent's user,
// the members of its --socket-group and root can open. The command and the agent may have different versions.

var errNoAgent = errors.New("no agent is running")

// Control makes the running agent call the function with the given name in Program.Controls, and returns its error.
func (c *Config) Control(ctx context.Context, name string) error {
	return c.control(ctx, "/"+name, nil /* request */, nil /* result */)
}

// control sends a request to the agent, and decodes its result.
func (c *Config) control(ctx context.Context, path string, request, result any) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://agent"+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	resp, err := (&http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", c.controlSocket())
	}}).RoundTrip(req)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ECONNREFUSED) {
		return fmt.Errorf("%w in %s", errNoAgent, c.Directory)
	} else if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(resp.Body)
		return errors.New(strings.TrimSpace(string(text)))
	}
	return json.NewDecoder(resp.Body).Decode(&result)
}

// listenForControl opens the control socket. The members of the Unix group gid may run the commands that use it.
func (c *Config) listenForControl(gid int) (net.Listener, error) {
	if err := disk.RemoveFile(c.controlSocket()); err != nil {
		return nil, err
	}
	l, err := net.Listen("unix", c.controlSocket())
	if err != nil || gid == noGroup {
		return l, err
	}
	if err := errors.Join(os.Chown(c.controlSocket(), -1, gid), os.Chown(c.pidFile(), -1, gid)); err != nil {
		return nil, fmt.Errorf("--socket-group: the agent's user must be a member of the group: %w", err)
	}
	return l, errors.Join(os.Chmod(c.controlSocket(), 0o660), os.Chmod(c.pidFile(), 0o640))
}

func (p program[C, P, A]) controlHandler(a A, r reporter) http.Handler {
	mux := http.NewServeMux()
	handle := func(path string, f func(*http.Request) (any, error)) {
		mux.HandleFunc(path, func(w http.ResponseWriter, req *http.Request) {
			if result, err := f(req); err != nil {
				http.Error(w, err.Error(), http.StatusConflict)
			} else {
				writeJSON(w, http.StatusOK, result)
			}
		})
	}
	handle("/status", func(*http.Request) (any, error) { return r.all(), nil })
	handle("/version", func(*http.Request) (any, error) { return p.Version, nil })
	handle("/stop", func(*http.Request) (any, error) { return nil, syscall.Kill(os.Getpid(), syscall.SIGTERM) })
	if p.Reload != nil {
		handle("/settings", func(req *http.Request) (any, error) {
			var cfg C
			if err := json.NewDecoder(req.Body).Decode(&cfg); err != nil {
				return nil, err
			}
			if d, ok := any(a).(agent.RestartDeferrer); ok { // the operator reloads one machine at a time
				d.DeferRestarts(false)
			}
			return nil, p.Reload(req.Context(), a, cfg)
		})
	}
	for name, f := range p.Controls {
		handle("/"+name, func(req *http.Request) (any, error) { return nil, f(req.Context(), a) })
	}
	return mux
}

func (p program[C, P, A]) newStatus() *cobra.Command {
	c := &cobra.Command{Use: "status FILE", Short: "Show the servers of this node"}
	format := c.Flags().StringP("output", "o", "table", "`FORMAT`: table or json")
	// The registration fails only for an unknown flag.
	_ = c.RegisterFlagCompletionFunc("output",
		cobra.FixedCompletions([]string{"table", "json"}, cobra.ShellCompDirectiveNoFileComp))
	return WithConfig[C, P](c, func(ctx context.Context, own C) error {
		if *format != "table" && *format != "json" {
			return fmt.Errorf("--output: unknown format %q (valid: table, json)", *format)
		}
		cfg := P(&own).shared()
		var reports json.RawMessage
		if err := cfg.control(ctx, "/status", nil /* request */, &reports); err != nil {
			return err
		}
		if *format == "json" {
			return json.NewEncoder(c.OutOrStdout()).Encode(reports)
		}
		var running string
		if err := cfg.control(ctx, "/version", nil /* request */, &running); err != nil {
			return err
		}
		if running != p.Version {
			c.PrintErrf("warning: the agent runs %s, and this program is %s: see %s stop --help\n",
				running, p.Version, p.Profile.Program())
		}
		return p.printStatus(c.OutOrStdout(), cfg.Group, reports)
	})
}

// printStatus prints the JSON of an agent's reports as a table.
func (p program[C, P, A]) printStatus(out io.Writer, group string, reports []byte) error {
	var all []health.Report
	var fields []map[string]json.RawMessage
	if err := errors.Join(json.Unmarshal(reports, &all), json.Unmarshal(reports, &fields)); err != nil {
		return err
	}
	if len(all) == 0 {
		_, err := fmt.Fprintf(out, "this node has no copies: "+
			"if the group does not exist, run cairn shard-group create %s --storage %s\n", group, p.Profile.Name)
		return err
	}
	columns := p.Columns
	if columns == nil {
		columns = []string{health.PositionField(0).Key}
	}
	w, warnings := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0), ""
	fmt.Fprintf(w, "SHARD\tPORT\tSTATE\tEPOCH\t%s\tLAG\n", strings.ToUpper(strings.Join(columns, "\t")))
	for i, r := range all {
		if r.Paused {
			r.State += ", paused"
		}
		fmt.Fprintf(w, "%s/%d\t%d\t%s\t%d\t", group, r.Shard, r.Port, r.State, r.Epoch)
		for _, key := range columns {
			fmt.Fprintf(w, "%s\t", bytes.Trim(fields[i][key], `"`))
		}
		fmt.Fprintln(w, r.LagBytes)
		for _, text := range r.Warnings {
			warnings += fmt.Sprintf("warning: %s/%d: %s\n", group, r.Shard, text)
		}
	}
	fmt.Fprint(w, warnings)
	return w.Flush()
}

func (p program[C, P, A]) newReload() *cobra.Command {
	c := &cobra.Command{
		Use:   "reload FILE",
		Short: "Apply the " + p.Reloads + " of the file to this node's servers",
		Long: "Apply " + p.Reloads + " in FILE to this node's servers.\n" +
			"Other keys take effect when the agent restarts.",
	}
	return WithConfig[C, P](c, func(ctx context.Context, own C) error {
		cfg := P(&own).shared()
		if err := cfg.control(ctx, "/settings", own, nil /* result */); err != nil {
			return err
		}
		fmt.Fprintf(c.OutOrStdout(), "reloaded %s for %s; other keys need a restart of the agent\n",
			p.Reloads, cfg.Group)
		return nil
	})
}

func (p program[C, P, A]) newStop() *cobra.Command {
	return WithConfig[C, P](&cobra.Command{
		Use:   "stop FILE",
		Short: "Stop the agent and its servers",
		Long: p.expand(`Stop the agent and its servers, and return when they have exited. Stop the Cairn
node first, so that it hands over its primaries and does not start a new agent.
The unit {program} always starts a new one: use systemctl to stop it.

The agent keeps running when its node restarts, so upgrading the node does not
upgrade the agent. Pass this command as the node's --restart-command to make
"cairn upgrade start" and "cairn restart" replace the agent too.`),
		Example: strings.ReplaceAll(p.expand(`  {program} stop FILE
  cairn start --store /var/lib/cairn {flag} \
    --restart-command '{program} stop FILE'`), "FILE", p.expand("{file}")),
	}, func(ctx context.Context, own C) error {
		cfg := P(&own).shared()
		pid, _ := os.ReadFile(cfg.pidFile()) // without an agent, Control fails
		// Other errors are ignored, because the agent may exit before it has answered.
		if err := cfg.Control(ctx, "stop"); errors.Is(err, errNoAgent) {
			return err
		}
		return cfg.awaitExit(ctx, pid)
	})
}

// awaitExit waits until the agent that has written pid to its file has exited. The lock alone does not show that,
// because the node may start the next agent, which takes the lock at once.
func (c *Config) awaitExit(ctx context.Context, pid []byte) error {
	return tasks.Poll(ctx, func() (bool, error) {
		f, err := os.Open(c.pidFile())
		if err != nil {
			return false, err
		}
		defer f.Close()
		if present, err := io.ReadAll(f); err != nil || !bytes.Equal(present, pid) {
			return true, err
		}
		err = syscall.Flock(int(f.Fd()), syscall.LOCK_SH|syscall.LOCK_NB)
		if errors.Is(err, syscall.EWOULDBLOCK) {
			return false, nil
		}
		return true, err
	})
}
