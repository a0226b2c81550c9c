package supervisor

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file has what the kit derives from a profile, and the two commands of package profile.

// RunAsUser runs a program as Config.User, or as the present user unless that is root. It is for
// Program.CheckMachine. The program gets only PATH and the variables in env. RunAsUser returns its trimmed output, or
// an error that includes its standard error.
func (c *Config) RunAsUser(ctx context.Context, env []string, program string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, program, args...)
	if os.Geteuid() == 0 {
		cmd = exec.CommandContext(ctx, "runuser", append([]string{"-u", c.User, "--", program}, args...)...)
	}
	var stderr strings.Builder
	cmd.Env = append([]string{"PATH=" + os.Getenv("PATH")}, env...)
	cmd.Dir, cmd.Stderr, cmd.WaitDelay = "/", &stderr, tasks.Tick
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s",
			filepath.Base(program), err, strings.Join(strings.Fields(stderr.String()), " "))
	}
	return strings.TrimSpace(string(out)), nil
}

// connection is the default of Options.Connection.
func (c *Config) connection(leader shard.Copy) string {
	host, port, _ := Address(c.Listen, leader.ID) // the server listens there
	if ips := c.VirtualIPs[leader.ID]; len(ips) > 0 {
		host = ips[0].String()
	}
	v := profile.Values{App: "USER", RootsFile: c.Group + "-ca.crt", Primary: net.JoinHostPort(host, fmt.Sprint(port))}
	text, _ := v.Expand(c.profile.Connection) // the command profile reports an invalid template
	return text
}

func (p program[C, P, A]) newProfile() *cobra.Command {
	return &cobra.Command{
		Use:   "profile",
		Short: "Describe the database to Cairn's tools",
		Long: `Print the ports, the first declaration and the connection strings of the
database, in YAML. "cairn setup", "cairn join", "cairn demo" and the Helm chart
work from this description.`,
		Example: p.expand("  {program} profile"),
		Args:    cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := p.Profile.Validate(); err != nil {
				return fmt.Errorf("the profile is invalid: %w", err)
			}
			encoder := yaml.NewEncoder(c.OutOrStdout())
			encoder.SetIndent(2)
			return encoder.Encode(p.Profile)
		},
	}
}

// newCheck returns the hidden command that answers a profile.CheckRequest.
func (p program[C, P, A]) newCheck() *cobra.Command {
	return &cobra.Command{
		Use:    "check",
		Hidden: true,
		Args:   cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			var req profile.CheckRequest
			if err := json.NewDecoder(c.InOrStdin()).Decode(&req); err != nil {
				return fmt.Errorf("read the request: %w", err)
			}
			return json.NewEncoder(c.OutOrStdout()).Encode(p.check(c.Context(), req))
		},
	}
}

func (p program[C, P, A]) check(ctx context.Context, req profile.CheckRequest) (r profile.CheckReport) {
	own, err := parseConfig[C, P]([]byte(req.File), p.Profile.File())
	if err != nil {
		r.Refuse(p.Profile.File(), err)
		return r
	}
	name := P(&own).shared().User
	if _, err := user.Lookup(name); err != nil && os.Geteuid() == 0 {
		r.Refuse("user", fmt.Errorf("cannot find %s: install %s, or run useradd --system %[1]s", name, p.Profile.Title))
		return r
	}
	switch {
	case p.CheckMachine != nil:
		return p.CheckMachine(ctx, own, req)
	case req.Step != profile.StepMachine:
		r.Refuse(string(req.Step), fmt.Errorf("%s has no such check", p.Profile.Program()))
	}
	return r
}
