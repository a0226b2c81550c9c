package supervisor

import (
	"context"
	"os"
	"strconv"
	"strings"
	"text/template"

	"github.com/spf13/cobra"
)

const unitTemplate = `[Unit]
Description=Cairn's agent for {{.Title}}
Wants=network-online.target
After=network-online.target
# The node needs the agent's directory when it starts, and hands its primaries over when it stops.
Before=cairn.service
# Never give up: the server's address or disk may appear late.
StartLimitIntervalSec=0

[Service]
# The administrator of the database may be able to run programs as this user, so the node runs as another one.
User={{.User}}
# This group gives the node access to the agent's sockets.
SupplementaryGroups={{.SocketGroup}}
ExecStartPre=+/usr/bin/install -d -o {{.User}} {{word .Directory}}
ExecStart={{word .Program}} run --socket-group {{.SocketGroup}} {{word .File}}
Type=exec
LimitNOFILE=65536

# The node's restart command stops the agent during an upgrade, and expects it to return.
Restart=always
RestartSec=1s

# Servers may outlive an agent that has crashed, and the agent outlives a server that runs out of memory.
KillMode=process
OOMPolicy=continue
# An agent that stops waits for its servers, which may have to save their data. They outlast it after this time.
TimeoutStopSec=11min

# Only virtual IP addresses need a capability. The agent does not pass it on to servers or hooks.
CapabilityBoundingSet={{.Capability}}
AmbientCapabilities={{.Capability}}
ProtectSystem=full
NoNewPrivileges=yes
PrivateDevices=yes
LockPersonality=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectProc=invisible
RestrictNamespaces=yes
RestrictRealtime=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM

[Install]
WantedBy=multi-user.target
`

func (p program[C, P, A]) newUnit() *cobra.Command {
	c := &cobra.Command{
		Use:   "unit FILE",
		Short: "Print a systemd unit that runs the agent",
		Long: `Print a systemd unit that runs this program with FILE, as the user that FILE
names. That user and the node's user must be able to read FILE, and the node's
user must be a member of the socket group.`,
		Example: p.expand("  {program} unit {file} > /etc/systemd/system/{program}.service"),
	}
	group := c.Flags().String("socket-group", "cairn-agent",
		"the Unix `GROUP` through which the node reaches the agent")
	return WithConfig[C, P](c, func(_ context.Context, own C) error {
		self, err := os.Executable()
		if err != nil {
			return err
		}
		cfg, capability := P(&own).shared(), ""
		if len(cfg.VirtualIPs) > 0 {
			capability = "CAP_NET_ADMIN"
		}
		unit := template.Must(template.New("unit").Funcs(template.FuncMap{"word": unitWord}).Parse(unitTemplate))
		return unit.Execute(c.OutOrStdout(), map[string]string{
			"Title":       p.Profile.Title,
			"User":        cfg.User,
			"SocketGroup": *group,
			"Directory":   cfg.Directory,
			"Program":     self,
			"File":        cfg.file,
			"Capability":  capability,
		})
	})
}

// unitWord returns a path as one word of a command line in a unit.
func unitWord(path string) string {
	if strings.ContainsAny(path, " \t\n\"'\\") {
		path = strconv.Quote(path)
	}
	return strings.NewReplacer("%", "%%", "$", "$$").Replace(path)
}
