package start

import (
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/raftgroup/support"
)

// startFlags are the flags of cairn start, unparsed.
type startFlags struct {
	flags   *pflag.FlagSet  // writes to the fields below
	sources *settingSources // set by load

	settingsFile             string
	store, name              string
	listen, advertise        string
	join                     []string
	locality                 string
	attributes, agents       []string
	owners                   []string
	expect                   int
	replaceLost              bool
	lostNode                 string
	unsafeTesting            bool
	listenKeyspace           map[string]string
	quota                    int64
	compactMode, compactKeep string
	supportDuration          time.Duration
	watchProgress            time.Duration
	logLevel, logFormat      string
	pprof, otlpEndpoint      string
	warningsFile             string
	security                 authn.Options
	configFiles              []string
	binaries, restartCommand string
	supervised               bool
}

// register defines the flags. They are the only list of settings: the variables, the keys of the settings file and
// docs/reference/settings.md are derived from them.
func (f *startFlags) register(fs *pflag.FlagSet) {
	f.flags = fs
	fs.SortFlags = false
	fs.StringVar(&f.settingsFile, settingsFlag, "",
		"read settings from the YAML file `FILE`, whose keys are the names of the other flags")
	cli.AddFlags(fs, "Node", f.nodeFlags)
	cli.AddFlags(fs, "Cluster", f.clusterFlags)
	cli.AddFlags(fs, "Security", f.securityFlags)
	cli.AddFlags(fs, "Database", f.databaseFlags)
	cli.AddFlags(fs, "Restart", f.restartFlags)
	cli.AddFlags(fs, "Keyspace", f.keyspaceFlags)
	cli.AddFlags(fs, "Diagnostic", f.diagnosticFlags)
	for _, name := range []string{tokenFlag, "pprof"} {
		fs.Lookup(name).Hidden = true
	}
}

func (f *startFlags) nodeFlags(fs *pflag.FlagSet) {
	fs.StringVar(&f.store, "store", "",
		"store the node's data in `DIR`, which is created if it does not exist (required)")
	fs.StringVar(&f.name, "name", "",
		"give the node a `NAME` that is unique in the cluster (default: the host name, followed by the port unless "+
			"that is "+membership.DefaultPort+")")
	fs.StringVar(&f.listen, "listen", cli.DefaultAddress,
		"listen on `HOST:PORT`; if only --advertise is set, the node listens on that port of all interfaces")
	fs.StringVar(&f.advertise, "advertise", "",
		"tell other nodes and clients to connect to this node at `HOST:PORT` (default: the address of --listen)")
	fs.StringVar(&f.locality, "locality", "",
		"describe the node's location as `KEY=VALUE,...` with the largest failure domain first, "+
			"such as region=eu,zone=a")
	fs.StringSliceVar(&f.attributes, "attribute", nil,
		"give the node the attributes `WORD,...` for placement constraints to match, such as ssd")
}

func (f *startFlags) clusterFlags(fs *pflag.FlagSet) {
	fs.StringSliceVar(&f.join, "join", nil,
		"join the cluster of the nodes at `HOST:PORT,...` or dns:NAME:PORT or srv:NAME; the list may include this node")
	fs.IntVar(&f.expect, "bootstrap-expect", 0,
		"create a cluster as soon as `N` nodes, including this one, have found each other")
	fs.BoolVar(&f.replaceLost, "replace-lost", false,
		"join as a new node, and retire the previous node at this address, whose store is lost")
	fs.StringVar(&f.lostNode, "lost-node", "", "with --replace-lost, retire only the node with this `NAME`")
	fs.DurationVar(&f.supportDuration, "support-duration", support.SupportDuration,
		"ask the other nodes for support that lasts this long; support is their promise not to replace this node's "+
			"leaders, so this is about the time of a failover after a crash; the maximum is "+
			support.SupportMaxDuration.String())
}

func (f *startFlags) securityFlags(fs *pflag.FlagSet) {
	fs.StringVar(&f.security.Token, tokenFlag, "",
		"join or create a secure cluster with `TOKEN` from cairn token create; a member no longer needs it")
	fs.BoolVar(&f.security.Insecure, "insecure", false,
		"accept connections without TLS and authentication; anyone who can reach the node can do everything")
	fs.BoolVar(&f.security.Secure, "secure", false, "use TLS and authentication even if the node is on loopback")
	fs.StringSliceVar(&f.security.Hosts, "san", nil,
		"add the names or IP addresses `HOST,...` to the node's certificate")
	fs.StringVar(&f.security.CertFile, "cert", "",
		"show clients the certificate chain in `FILE` instead of the node's own; the file is reloaded when it changes")
	fs.StringVar(&f.security.KeyFile, "key", "", "read the private key for --cert from `FILE`")
	fs.StringVar(&f.security.ClientCAFile, "client-ca", "",
		"also accept client certificates signed by the CAs in `FILE`; a certificate's common name is the user name")
}

func (f *startFlags) databaseFlags(fs *pflag.FlagSet) {
	fs.StringArrayVar(&f.agents, "agent", nil,
		"manage a database through its agent, given as `program=cairn-NAME,file=FILE`; the help of that program "+
			"describes FILE; for an agent that was not built with the kit, give group=NAME,socket=PATH,"+
			"endpoint=HOST:PORT, where Cairn connects to the Unix socket and clients to the endpoint, and append "+
			",document=NAME if its configuration document is not named after the shard group; the flag can be repeated")
	fs.StringArrayVar(&f.owners, "owner", nil,
		"let a local service without data own shards, given as `group=NAME,shards=N`; the node creates the group; "+
			"append ,endpoint=HOST:PORT if the service has clients, and ,partition=hash to let its shards split; "+
			"the flag can be repeated")
	fs.StringArrayVar(&f.configFiles, "document-file", nil,
		"write a document of cairn config to a file for another program, given as `document=NAME,path=FILE`; append "+
			",reload=COMMAND to run a command after each change; the flag can be repeated")
}

func (f *startFlags) restartFlags(fs *pflag.FlagSet) {
	fs.StringVar(&f.binaries, "binaries", "",
		"run the node as a child process from `DIR`/VERSION/cairn, so that cairn upgrade start can choose its version")
	fs.StringVar(&f.restartCommand, "restart-command", "",
		"in a rolling restart, run `COMMAND` in a shell while the node is stopped, for example to restart the database")
	fs.BoolVar(&f.supervised, "supervised", false,
		"in a rolling restart, exit with code 75, and leave it to systemd or Kubernetes to start the node again")
}

func (f *startFlags) keyspaceFlags(fs *pflag.FlagSet) {
	fs.StringToStringVar(&f.listenKeyspace, "listen-keyspace", nil,
		"serve keyspaces to etcd clients on additional addresses, given as `NAME=HOST:PORT,...`; use the same port on "+
			"every machine")
	fs.Int64Var(&f.quota, "quota-backend-bytes", 0,
		"raise the alarm NOSPACE, which blocks writes that add data, when the store exceeds `BYTES` (default: "+
			"no limit)")
	fs.StringVar(&f.compactMode, "auto-compaction-mode", "periodic",
		"limit the history of keys by age if `MODE` is periodic, or by the number of revisions if it is revision")
	fs.StringVar(&f.compactKeep, "auto-compaction-retention", "0",
		"keep `N` hours of history, or a duration such as 30m; in the mode revision, keep N revisions (default: keep "+
			"all history)")
	fs.DurationVar(&f.watchProgress, "watch-progress-notify-interval", watchhub.WatchProgressInterval,
		"send progress notifications this often to idle watches that requested them; the minimum is "+
			node.MinWatchProgressInterval.String())
}

func (f *startFlags) diagnosticFlags(fs *pflag.FlagSet) {
	fs.StringVar(&f.logLevel, "log-level", "info", "log messages of `LEVEL` and above: debug, info, warn or error")
	fs.StringVar(&f.logFormat, "log-format", "text", "write the log in `FORMAT`: text or json")
	fs.StringVar(&f.otlpEndpoint, "otlp-endpoint", "",
		"send traces to the OpenTelemetry collector at `URL` (default: $OTEL_EXPORTER_OTLP_ENDPOINT)")
	fs.StringVar(&f.warningsFile, "warnings-file", "",
		"show the problems of a sidecar in cairn status; it must rewrite `FILE` at least once a minute, with a JSON "+
			"array of objects that have the keys cause and next")
	fs.StringVar(&f.pprof, "pprof", "", "serve Go profiles on `HOST:PORT`, without authentication")
	fs.BoolVar(&f.unsafeTesting, "unsafe-testing", false,
		"allow anyone who can reach this node to inject disk and clock faults; use it only in tests")
}
