package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
)

// AgentSecret names the password of Valkey's agents. No user's secret has a hyphen in its name.
const AgentSecret = "cairn-agents"

const howToGetValkey = "Debian has it from version 14 on; on other systems, run " +
	"micromamba create -p /opt/valkey -c conda-forge 'valkey-server>=9', or name its directory with --valkey"

var valkeyVersion = regexp.MustCompile(`^Valkey server v=((\d+)\S*)`)

// FindValkey returns the directory of the valkey-server in PATH, or else the one that howToGetValkey creates. It
// prefers a version that is new enough.
func FindValkey(ctx context.Context) string {
	const fromConda = "/opt/valkey/bin"
	program, err := exec.LookPath("valkey-server")
	if err != nil {
		return fromConda
	}
	banner, _ := run(ctx, program, "--version") // the check of the machine reports the error
	if checkValkeyVersion(banner) != nil && exists(fromConda) {
		return fromConda
	}
	return filepath.Dir(program)
}

func (m *Machine) checkValkey(ctx context.Context, r *Report) {
	program := filepath.Join(m.Valkey, "valkey-server")
	banner, err := run(ctx, "runuser", "-u", "valkey", "--", program, "--version") // as the unit will
	if err := cmp.Or(err, checkValkeyVersion(banner)); err != nil {
		r.refuse("valkey", fmt.Errorf("version %d or later is needed: %w. %s", minValkey, err, howToGetValkey))
	}
	agent, host := m.Agent(), m.Address.String()
	r.refuse("ports", checkPorts(ctx, agent.program(), host, agent.healthPort, sentinelPort))
	if m.VirtualIP.IsValid() {
		host = "" // the server then listens on all addresses
	}
	r.refuse("ports", checkPorts(ctx, agent.program(), host, agent.port))
}

// checkValkeyVersion checks the output of valkey-server --version.
func checkValkeyVersion(banner string) error {
	match := valkeyVersion.FindStringSubmatch(banner)
	if match == nil {
		return errors.New("valkey-server reports no version of Valkey")
	}
	if major, _ := strconv.Atoi(match[2]); major < minValkey {
		return fmt.Errorf("this machine has %s", match[1])
	}
	return nil
}

// valkeyDeclaration returns the end of the declaration, from the middle of the settings.
func valkeyDeclaration(d Database) string {
	return fmt.Sprintf(`      agent_password: ${secret:%s}
      parameters:
        appendonly: "yes"
        # maxmemory: 4gb
      users:
        %[2]q: {password: "${secret:%[2]s}"}
`, AgentSecret, d.Name)
}

// Sentinels returns where the agents answer the commands of Sentinel. endpoints are those of the copies.
func Sentinels(endpoints []string) (all []string) {
	for _, endpoint := range endpoints {
		host, _, _ := net.SplitHostPort(endpoint) // the agent has checked it
		all = append(all, net.JoinHostPort(host, sentinelPort))
	}
	return all
}

// valkeyURL returns a URL that most clients accept if the machine has a virtual IP address. Otherwise it has the
// syntax of Lettuce, because Sentinel has no common one.
func (m *Machine) valkeyURL(user, password string, endpoints []string) string {
	login := url.User(user)
	if password != "" {
		login = url.UserPassword(user, password)
	}
	if m.VirtualIP.IsValid() {
		return fmt.Sprintf("rediss://%s@%s", login, net.JoinHostPort(m.VirtualIP.String(), valkeyPort))
	}
	return fmt.Sprintf("rediss-sentinel://%s@%s#%s", login, strings.Join(Sentinels(endpoints), ","), m.Agent().Group)
}
