package main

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
	"path/filepath"
	"strings"
	"syscall"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/agents/postgres"
)

// This file has the commands that talk to a running agent. They use HTTP on a Unix socket, which only the agent's user,
// the members of its --socket-group and root can open.

var errNoAgent = errors.New("no agent is running")

func controlSocket(cfg postgres.Config) string { return filepath.Join(cfg.Directory, "control.sock") }

func controlHandler(a *postgres.Agent) http.Handler {
	mux := http.NewServeMux()
	handle := func(path string, f func(*http.Request) (any, error)) {
		mux.HandleFunc(path, func(w http.ResponseWriter, req *http.Request) {
			if result, err := f(req); err != nil {
				http.Error(w, err.Error(), http.StatusConflict)
			} else {
				_ = json.NewEncoder(w).Encode(result) // the client may have gone
			}
		})
	}
	handle("/status", func(*http.Request) (any, error) { return a.Reports(), nil })
	handle("/version", func(*http.Request) (any, error) { return version, nil })
	handle("/release", func(req *http.Request) (any, error) { return nil, a.Release(req.Context()) })
	handle("/stop", func(*http.Request) (any, error) { return nil, syscall.Kill(os.Getpid(), syscall.SIGTERM) })
	handle("/settings", func(req *http.Request) (any, error) {
		var s postgres.Settings
		if err := json.NewDecoder(req.Body).Decode(&s); err != nil {
			return nil, err
		}
		return nil, a.Reload(req.Context(), s)
	})
	return mux
}

// control sends a request to the agent, and decodes its result.
func control(ctx context.Context, cfg postgres.Config, path string, request, result any) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://agent"+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	resp, err := (&http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", controlSocket(cfg))
	}}).RoundTrip(req)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ECONNREFUSED) {
		return fmt.Errorf("%w in %s", errNoAgent, cfg.Directory)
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

func newStatus() *cobra.Command {
	c := &cobra.Command{Use: "status FILE", Short: "Show the servers of this node"}
	format := c.Flags().StringP("output", "o", "table", "`FORMAT`: table or json")
	// The registration fails only for an unknown flag.
	_ = c.RegisterFlagCompletionFunc("output",
		cobra.FixedCompletions([]string{"table", "json"}, cobra.ShellCompDirectiveNoFileComp))
	return withConfig(c, func(ctx context.Context, cfg postgres.Config) error {
		if *format != "table" && *format != "json" {
			return fmt.Errorf("--output: unknown format %q (valid: table, json)", *format)
		}
		var all []postgres.Report
		if err := control(ctx, cfg, "/status", nil, &all); err != nil {
			return err
		}
		if *format == "json" {
			return json.NewEncoder(os.Stdout).Encode(all)
		}
		running := "an earlier version"
		_ = control(ctx, cfg, "/version", nil, &running)
		if running != version { // old agents do not serve /version
			fmt.Fprintf(os.Stderr,
				"warning: the agent runs %s, and this program is %s: see cairn-postgres stop --help\n",
				running, version)
		}
		if len(all) == 0 {
			fmt.Printf("this node has no copies: "+
				"if the group does not exist, run cairn shard-group create %s --storage postgres\n", cfg.Group)
			return nil
		}
		w, warnings := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0), ""
		fmt.Fprintln(w, "SHARD\tPORT\tSTATE\tEPOCH\tTIMELINE\tLSN\tLAG")
		for _, r := range all {
			if r.Paused {
				r.State += ", paused"
			}
			fmt.Fprintf(w, "%s/%d\t%d\t%s\t%d\t%d\t%s\t%d\n",
				cfg.Group, r.Shard, r.Port, r.State, r.Epoch, r.Timeline, r.LSN, r.LagBytes)
			for _, text := range r.Warnings {
				warnings += fmt.Sprintf("warning: %s/%d: %s\n", cfg.Group, r.Shard, text)
			}
		}
		fmt.Fprint(w, warnings)
		return w.Flush()
	})
}

func newReload() *cobra.Command {
	return withConfig(&cobra.Command{
		Use:   "reload FILE",
		Short: "Apply the parameters and pg_hba of the file to this node's servers",
		Long: `Apply the keys parameters and pg_hba in FILE to this node's servers. Settings
from "cairn config rollout" still take precedence. If PostgreSQL rejects the new
settings, nothing changes. The other keys take effect when the agent restarts.

If a parameter needs a restart, the standbys restart one at a time. A primary
restarts at its next hand-over, which you can start with "cairn shard transfer".`,
	}, func(ctx context.Context, cfg postgres.Config) error {
		if err := control(ctx, cfg, "/settings", cfg.Settings, nil); err != nil {
			return err
		}
		fmt.Printf("reloaded parameters and pg_hba for %s; other keys need a restart of the agent\n", cfg.Group)
		return nil
	})
}

func newRelease() *cobra.Command {
	return withConfig(&cobra.Command{
		Use:   "release FILE",
		Short: "Hand this node's servers back, without a restart",
		Long: `Hand this node's servers back to you, without a restart. Replication continues,
but Cairn no longer fences the servers or fails over.

Pause the shards first, release them on every node, and then drop the group.
Dropping a group does not delete the data of released servers.`,
		Example: `  cairn shard pause pg/0
  cairn-postgres release /etc/cairn/postgres.yaml    # on every node
  cairn shard-group drop pg --yes-delete-all-of pg --force`,
	}, func(ctx context.Context, cfg postgres.Config) error {
		if err := control(ctx, cfg, "/release", nil, nil); err != nil {
			return err
		}
		fmt.Println("released the servers of", cfg.Group)
		return nil
	})
}

func newStop() *cobra.Command {
	return withConfig(&cobra.Command{
		Use:   "stop FILE",
		Short: "Stop the agent and its servers",
		Long: `Stop the agent and its servers, and return when they have exited. Stop the Cairn
node first, so that it hands over its primaries and does not start a new agent.
The unit cairn-postgres always starts a new one: use systemctl to stop it.

The agent keeps running when its node restarts, so upgrading the node does not
upgrade the agent. Pass this command as the node's --restart-command to make
"cairn upgrade start" and "cairn restart" replace the agent too.`,
		Example: `  cairn-postgres stop /etc/cairn/postgres.yaml
  cairn start --store /var/lib/cairn --postgres /etc/cairn/postgres.yaml \
    --restart-command 'cairn-postgres stop /etc/cairn/postgres.yaml'`,
	}, func(ctx context.Context, cfg postgres.Config) error {
		// Other errors are ignored, because the agent may exit before it has answered.
		if err := control(ctx, cfg, "/stop", nil, nil); errors.Is(err, errNoAgent) {
			return err
		}
		f, err := os.Open(pidFile(cfg))
		if err != nil {
			return err
		}
		defer f.Close()
		return syscall.Flock(int(f.Fd()), syscall.LOCK_SH) // blocks until the agent exits and so releases its lock
	})
}
