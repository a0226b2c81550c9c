package valkey

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/shard/hosts"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// machine has what all servers of one agent share. It is safe for concurrent use.
type machine struct {
	cfg          Config
	filePassword string // from cfg.PasswordFile
	upstream     login  // to a foreign primary
	hosts        *hosts.Resolver
	memory       int64 // the bytes that all servers may use together
	budget       memoryBudget
	saves        saveQueue
	slotMap      *slotMap

	changing    sync.Mutex // held while settings or certificate are replaced; guards cfg.Parameters
	settings    atomic.Pointer[settings]
	certificate atomic.Pointer[certificate] // nil until the node has sent one
	// awaitsFirstDocument is set while the first document waits for the certificate. A primary would lack its settings.
	awaitsFirstDocument atomic.Bool
	// wantsCluster is the setting cluster of the latest document, even if that is not in force yet.
	wantsCluster atomic.Bool
}

// certificate is the identity of the servers, and the CAs that vouch for the other servers of the group.
type certificate struct {
	pair  tls.Certificate
	roots *x509.CertPool
}

// inspectMachine reads the files that cfg names, and the stored document and certificate. It lets Valkey check the
// settings and the module.
func inspectMachine(ctx context.Context, cfg Config) (_ *machine, err error) {
	m := &machine{cfg: cfg, upstream: login{user: cfg.UpstreamUser}, hosts: hosts.Open(cfg.HostsDir())}
	m.memory = process.ServerMemory()
	if stated, _ := cfg.statedMemory(); stated > 0 { // the configuration is valid
		m.memory = min(m.memory, stated)
	}
	m.slotMap = newSlotMap(filepath.Join(cfg.Directory, "slots.map"))
	if _, err := exec.LookPath(cfg.program("valkey-server")); err != nil {
		return nil, fmt.Errorf("%w: install Valkey %d or later, or set bin_dir", err, minMajorVersion)
	}
	if !disk.Exists(cfg.Module) {
		return nil, fmt.Errorf("module: %s does not exist: run cairn-valkey install-module", cfg.Module)
	}
	m.filePassword, err = readPassword(cfg.PasswordFile)
	if err != nil {
		return nil, fmt.Errorf("password_file: %w", err)
	}
	m.upstream.password, err = readPassword(cfg.UpstreamPasswordFile)
	if err != nil {
		return nil, fmt.Errorf("upstream_password_file: %w", err)
	}
	if cfg.UpstreamCAFile != "" {
		roots, err := readRoots(cfg.UpstreamCAFile)
		if err != nil {
			return nil, fmt.Errorf("upstream_ca_file: %w", err)
		}
		m.upstream.tls = &tls.Config{RootCAs: roots}
	}
	_ = m.loadCertificate() // the node sends it again
	stored, err := os.ReadFile(m.documentFile())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	doc, problems := parseDocument(stored)
	if err := errorOf(problems); err != nil {
		return nil, fmt.Errorf("%s: %w", m.documentFile(), err)
	}
	s, err := m.resolve(ctx, cfg.Parameters, doc)
	m.setSettings(s)
	return m, err
}

func (m *machine) setSettings(s *settings) {
	m.settings.Store(s)
	m.slotMap.configure(s)
}

// resolve merges settings, and lets a trial server check them and spell them out.
func (m *machine) resolve(ctx context.Context, file map[string]string, doc Document) (*settings, error) {
	s := merge(file, m.filePassword, doc)
	return s, m.withTrialServer(ctx, s, func(c *connection) error { return s.complete(ctx, c) })
}

// complete asks a trial server for the rest of s, and adds the defaults that depend on other parameters.
func (s *settings) complete(ctx context.Context, trial *connection) (err error) {
	s.normal, err = readSettings(ctx, trial, s)
	if err != nil {
		return err
	}
	if _, isSet := s.parameters[backlogSize]; !isSet {
		size := s.normal.defaultBacklog()
		if s.Cluster {
			size = min(size, maxClusterBacklogBytes)
		}
		s.parameters[backlogSize] = strconv.FormatUint(size, 10)
		s.normal.parameters[backlogSize] = s.parameters[backlogSize]
	}
	memory, err := trial.info(ctx, "memory")
	s.emptyBytes = memory.number("used_memory")
	return err
}

// withTrialServer starts a server without data and without a port, and calls f with a connection to it. So the agent
// needs no list of Valkey's parameters, their units and their defaults.
func (m *machine) withTrialServer(ctx context.Context, s *settings, f func(*connection) error) error {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()
	return m.runTrial(ctx, s, trial{failure: "refuses the settings"}, f)
}

// trial describes a server that has no port, and runs only for a test.
type trial struct {
	failure    string        // what it means if the server exits
	directives []directive   // override all others
	onStart    func(pid int) // may be nil
}

// runTrial starts a trial server, waits until that has loaded its data, and calls f with a connection to it.
func (m *machine) runTrial(ctx context.Context, s *settings, t trial, f func(*connection) error) error {
	dir, err := datadir.MakeScratch(m.cfg.Directory, "") // the path of a socket must be short
	if err != nil {
		return err
	}
	defer datadir.RemoveScratch(dir)
	password, file, socket := rand.Text(), filepath.Join(dir, configFile), filepath.Join(dir, socketFile)
	directives := append(m.modules(), directive{"dir", dir}, directive{"port", "0"}, directive{"unixsocket", socket})
	directives = append(directives, t.directives...)
	if err := os.WriteFile(file, []byte(s.render(password, directives)), 0o600); err != nil {
		return err
	}
	launcher := process.Launcher{LogFile: filepath.Join(dir, "log")}
	server, err := launcher.Start(ctx, exec.Command(m.cfg.program("valkey-server"), file))
	if err != nil {
		return err
	}
	defer func() { _ = server.Stop(ctx, 0 /* limit */) }()
	if t.onStart != nil {
		t.onStart(server.PID())
	}
	c := connectLocally(socket, password)
	defer c.close()
	var about info
	err = tasks.Poll(ctx, func() (bool, error) {
		if !server.Running() {
			return false, fmt.Errorf("valkey-server %s: %s", t.failure, explainRefusal(launcher.LogFile))
		}
		about, err = c.info(ctx, "server", "persistence", "modules")
		return err == nil && about["loading"] == "0", nil
	})
	if err != nil {
		return err
	}
	if err := m.checkVersions(about, s); err != nil {
		return err
	}
	return f(c)
}

// checkVersions returns an error if a server or its module is too old for some settings.
func (m *machine) checkVersions(about info, s *settings) error {
	var major, minor int
	version := about["valkey_version"]
	_, _ = fmt.Sscanf(version, "%d.%d", &major, &minor) // an unknown version counts as too old
	switch {
	case major < minMajorVersion:
		return fmt.Errorf("found Valkey %s, but need version %d or later", version, minMajorVersion)
	case s.Cluster && major == minMajorVersion && minor < minClusterMinorVersion:
		return fmt.Errorf("found Valkey %s, but the setting cluster needs version %d.%d or later",
			version, minMajorVersion, minClusterMinorVersion)
	case parsePairs(about[modulePrefix+"cairn"]).number("ver") < minModuleVersion:
		return fmt.Errorf("module: %s is older than this agent: run cairn-valkey install-module", m.cfg.Module)
	}
	return nil
}

// explainRefusal returns the end of a trial server's log, where Valkey quotes a bad line and says what is wrong.
func explainRefusal(logFile string) string {
	text, err := os.ReadFile(logFile)
	if err != nil {
		return err.Error()
	}
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	return strings.TrimPrefix(strings.Join(lines[max(0, len(lines)-2):], ": "), ">>> ")
}

// modules returns the directives that load the modules. The arguments are for the fencing module.
func (m *machine) modules(arguments ...string) []directive {
	all := []directive{append(directive{"loadmodule", m.cfg.Module}, arguments...)}
	for _, module := range m.cfg.Modules {
		all = append(all, append(directive{"loadmodule"}, module...))
	}
	return all
}

// listening returns the parameters that make a server listen on a port, in the order in which a running server must
// change them.
func (m *machine) listening(mode TLSMode, port int) (all []directive, _ error) {
	if m.certificate.Load() != nil {
		all = []directive{{"tls-cert-file", m.keyFile()}, {"tls-key-file", m.keyFile()}, {"tls-auth-clients", "no"}}
		all = append(all, directive{"tls-ca-cert-file", m.rootsFile()})
	} else if mode != TLSOff {
		return nil, errNoCertificate
	}
	if mode.isServed() {
		return append(all, directive{"port", "0"}, directive{"tls-port", strconv.Itoa(port)}), nil
	}
	return append(all, directive{"tls-port", "0"}, directive{"port", strconv.Itoa(port)}), nil
}

var errNoCertificate = errors.New("tls needs a certificate, which only the node of a secure cluster provides")

// peerLogins returns the ways in which the agent tries to log in to the server of another member, in order.
func (m *machine) peerLogins() (all []login, _ error) {
	s, c := m.settings.Load(), m.certificate.Load()
	if s.password == "" {
		return nil, errNoPassword
	}
	if s.TLS != TLSOn { // first, because a server without TLS would wait for the end of a line
		all = append(all, login{user: peerUser, password: s.password})
	}
	if s.TLS != TLSOff && c == nil {
		return nil, errNoCertificate
	} else if s.TLS != TLSOff {
		all = append(all, login{user: peerUser, password: s.password, tls: &tls.Config{RootCAs: c.roots}})
	}
	return all, nil
}

var errNoPassword = errors.New("the agents have no password: " +
	"set password_file in their files, or agent_password in the group's document")

func (m *machine) loadCertificate() error {
	pair, err := tls.LoadX509KeyPair(m.keyFile(), m.keyFile())
	if err != nil {
		return err
	}
	roots, err := readRoots(m.rootsFile())
	if err != nil {
		return err
	}
	m.certificate.Store(&certificate{pair: pair, roots: roots})
	return nil
}

// documentFile has the document, because the agent may have to start a server before Cairn has sent it again.
func (m *machine) documentFile() string { return filepath.Join(m.cfg.Directory, "document.json") }

// keyFile has both the key and the certificate, so that a crash cannot separate them.
func (m *machine) keyFile() string { return filepath.Join(m.cfg.Directory, "server.pem") }

func (m *machine) rootsFile() string { return filepath.Join(m.cfg.Directory, "ca.pem") }

// readPassword returns the first line of a file, or "" if path is empty.
func readPassword(path string) (string, error) {
	if path == "" {
		return "", nil
	}
	text, err := os.ReadFile(path)
	line, _, _ := strings.Cut(string(text), "\n")
	if password := strings.TrimSuffix(line, "\r"); password != "" || err != nil {
		return password, err
	}
	return "", fmt.Errorf("%s is empty", path)
}

func readRoots(path string) (*x509.CertPool, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("%s has no certificate", path)
	}
	return roots, nil
}
