package supervisor

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/daemon"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// Agent manages the servers of one node. It must also implement either shard.Storage or shard.Raft, and may implement
// the optional interfaces of package shard.
type Agent interface {
	// Reports describes the servers of this node. It must not wait for a server or its disk.
	Reports() []health.Report
	// Close stops the servers. Main calls it once, after the shards that this node leads have been handed over.
	Close(context.Context) error
}

// Program describes the command of an agent with the configuration C. Only Profile and Open are required.
type Program[C any, A Agent] struct {
	// Profile must be the value that the configuration passes to Config.SetDefaults.
	Profile profile.Profile
	// Version is the version of the program. The default is that of Cairn.
	Version string
	// Example has the lines of an example file that follow the keys directory and listen. The help shows it.
	Example string
	// Help adds a paragraph to the help of a command, such as "run" or "reload".
	Help map[string]string

	// Open returns the agent. The process runs as Config.User, and has locked Config.Directory. ctx ends when the
	// process is asked to exit, which is before the hand-over, so background work must not use it.
	Open func(ctx context.Context, cfg C, log *slog.Logger) (A, error)
	// Check returns the error that Open would return for the programs and files in cfg, and changes nothing. A node
	// calls it before it starts the agent, so that "cairn start" can fail with that error. An agent may be running.
	Check func(ctx context.Context, cfg C) error
	// CheckMachine answers a request of "cairn setup", "cairn join" or "cairn demo". Unlike for Check, the process has
	// not switched to Config.User, and Config.Directory may not exist. The kit checks only that the user exists.
	CheckMachine func(ctx context.Context, cfg C, req profile.CheckRequest) profile.CheckReport

	// Reload applies the keys in Reloads to a running agent. cfg is what the command reload has read, and has passed
	// through encoding/json. Without Reload, the program has no such command.
	Reload  func(ctx context.Context, agent A, cfg C) error
	Reloads string // such as "parameters and pg_hba"

	// Columns lists the keys of the health.Report.Fields that the command status shows. The default is "position".
	Columns []string

	// Commands are additional commands. WithConfig helps to write them.
	Commands []*cobra.Command
	// Controls are requests that these commands can send to the running agent with Config.Control, by name.
	Controls map[string]func(context.Context, A) error
}

// program adds the type of the pointer to the configuration, which callers of Main need not spell out.
type program[C any, P Configuration[C], A Agent] struct{ Program[C, A] }

// Main runs the command line of an agent. It provides the commands run, status, reload, stop, unit and profile, and
// what "cairn start" and "cairn setup" need. After an error, it ends the process: with the code 2 if the command line
// is wrong, and otherwise with 1.
func Main[C any, P Configuration[C], A Agent](p Program[C, A]) {
	p.Version = cmp.Or(p.Version, base.Release)
	p.Profile.EnsureDefaults()
	code := 2
	root := program[C, P, A]{p}.newRoot()
	root.PersistentPreRun = func(*cobra.Command, []string) { code = 1 }
	if err := root.ExecuteContext(startProcess()); err != nil {
		daemon.PrintError(os.Stderr, root.Name(), err)
		os.Exit(code)
	}
}

// WithConfig completes a command whose only argument is the configuration file, and returns that command.
func WithConfig[C any, P Configuration[C]](c *cobra.Command, run func(context.Context, C) error) *cobra.Command {
	c.Args = cobra.ExactArgs(1)
	c.RunE = func(c *cobra.Command, args []string) error {
		cfg, err := ReadConfig[C, P](args[0])
		if err != nil {
			return err
		}
		return run(c.Context(), cfg)
	}
	return c
}

// startProcess returns a context that ends at the first SIGINT or SIGTERM. A second signal kills the process.
func startProcess() context.Context {
	daemon.RouteGRPCLog()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop)
	return ctx
}

func (p program[C, P, A]) newRoot() *cobra.Command {
	example := fmt.Sprintf("directory: /var/lib/{program}\nlisten: 10.0.0.1:%d\n%s", p.Profile.Port, p.Example)
	root := &cobra.Command{
		Use:   p.Profile.Program(),
		Short: p.expand("Run {title} under Cairn"),
		Long: p.expand(`{program} is the agent that runs and repairs the {title} servers of one
node, as Cairn decides. This command starts a node with the agent:

  cairn start {flag}

FILE is YAML:

  ` + strings.ReplaceAll(strings.TrimSpace(example), "\n", "\n  ")),
		Version:       p.Version,
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	cobra.AddTemplateFunc("plainBooleans", strings.NewReplacer("[=true|false]", "             ").Replace)
	root.SetUsageTemplate(strings.ReplaceAll(root.UsageTemplate(), ".FlagUsages", ".FlagUsages | plainBooleans"))
	root.AddCommand(p.newRun(), p.newStatus(), p.newStop(), p.newUnit(), p.newProfile(), p.newCheck(), p.newDescribe())
	if p.Reload != nil {
		root.AddCommand(p.newReload())
	}
	root.AddCommand(p.Commands...)
	for _, c := range root.Commands() {
		if text := p.Help[c.Name()]; text != "" {
			c.Long = strings.TrimSpace(c.Long + "\n\n" + text)
		}
		if c.Example == "" && strings.HasSuffix(c.Use, " FILE") {
			c.Example = p.expand("  {program} " + c.Name() + " {file}")
		}
		if c.Name() == "reload" || c.Name() == "status" { // warnings recommend them without the file
			setDefaultFile(c, p.Profile.File())
		}
	}
	return root
}

// setDefaultFile makes the argument of a command from WithConfig optional.
func setDefaultFile(c *cobra.Command, path string) {
	c.Use = c.Name() + " [FILE]"
	c.Long = cmp.Or(c.Long, c.Short+".") + "\n\nFILE is " + path + " by default."
	c.Args = cobra.MaximumNArgs(1)
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if len(args) == 0 {
			args = []string{path}
		}
		return run(c, args)
	}
}

// expand fills in the placeholders of a help text.
func (p program[C, P, A]) expand(text string) string {
	return strings.NewReplacer(
		"{program}", p.Profile.Program(),
		"{title}", p.Profile.Title,
		"{flag}", "--agent program="+p.Profile.Program()+",file=FILE",
		"{file}", p.Profile.File(),
	).Replace(text)
}

// newDescribe returns the hidden command that "cairn start" runs to check the configuration file, and to learn the
// agent's group, socket and endpoint, and whether the node has to start the agent.
func (p program[C, P, A]) newDescribe() *cobra.Command {
	c := &cobra.Command{Use: "describe FILE", Hidden: true}
	return WithConfig[C, P](c, func(ctx context.Context, own C) error {
		cfg := P(&own).shared()
		separate := cfg.runsSeparately()
		if !separate { // otherwise this user cannot read the agent's files
			if err := cfg.becomeUser(); err != nil {
				return err
			}
		}
		if !separate && p.Check != nil {
			if err := p.Check(ctx, own); err != nil {
				return err
			}
		}
		return json.NewEncoder(os.Stdout).Encode(map[string]any{
			"Separate": separate,
			"Name":     cfg.Group,
			"Socket":   cfg.socket(),
			"Endpoint": cfg.Listen,
		})
	})
}
