package valkey

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// This file turns settings into the text of valkey.conf.

// The users of the agents. Each leader also has a replicationUser.
const (
	agentUser = "cairn"      // for the local agent, with a password that never leaves the machine
	peerUser  = "cairn-peer" // for other agents, which may only read the server's position
)

// deniedCommands end the rules of each user of applications. They could undo the fencing, acknowledge writes like a
// replica, or reveal the agents' password. After SCRIPT DEBUG, Valkey 9.1.0 stops or crashes in the next script of
// any client.
const deniedCommands = "-replicaof -slaveof -failover -sync -psync -replconf -client|pause -client|unpause -shutdown " +
	"-config -debug -script|debug -module -acl|setuser -acl|deluser -acl|load -acl|save -acl|list -acl|getuser " +
	"-cairn.do -cairn.lead -cairn.history -cairn.sethistory"

// slotCommands are the commands that the module puts in the place of others in a cluster. Every user needs them.
const slotCommands = "+cairn.moved +cairn.reply +cairn.cluster +cairn.info"

// coversConfigGet matches the rules that allow or deny CONFIG GET, except +@all and -@all. The module turns that
// command into CAIRN.CONFIG, which hides the agents' password. So each of these rules must apply to CAIRN.CONFIG too.
var coversConfigGet = regexp.MustCompile(`(?i)^[-+](config|config\|get|@admin|@slow|@dangerous)$`)

// fixedParameters apply to every server. Operators cannot change them (see agentParameter).
const fixedParameters = `# A server starts as a detached replica, which refuses clients.
replicaof 127.0.0.1 0
replica-serve-stale-data no
replica-read-only yes
# A primary without a backlog counts no offsets, and changes its replication ID.
repl-backlog-ttl 0
# A replica keeps its data until all new data has arrived.
repl-diskless-load disabled
# A Sentinel that is being replaced must neither promote this server, nor send clients to it.
replica-priority 0
replica-announced no
# Only a snapshot records the position of the data.
shutdown-on-sigterm save
shutdown-on-sigint save
protected-mode no
unixsocketperm 600
`

// defaultParameters differ from the defaults of Valkey. So does the size of the backlog: see defaultBacklog.
func defaultParameters() map[string]string {
	return map[string]string{
		"repl-diskless-sync-delay":    "0",  // each second of delay is a second without a second copy
		"stop-writes-on-bgsave-error": "no", // the agent warns instead; with yes, a replica would crash
	}
}

// settings are the merged settings of the agent's file and the group's document. They never change.
type settings struct {
	Document
	parameters map[string]string
	password   string              // of peerUser and each replicationUser; empty until it is known
	users      map[string][]string // the ACL rules of each user, except agentUser and a replicationUser

	// savesInTurn and rewritesInTurn report that the agent starts the regular snapshots and rewrites; see saves.go.
	savesInTurn, rewritesInTurn bool
	// normal is what a server reports when it runs with these settings, including all defaults.
	normal readBack
	// emptyBytes is the memory that such a server uses without data.
	emptyBytes uint64
}

// readBack has the parameters that operators can set, and the users in settings.users, as a server spells them.
type readBack struct{ parameters, users map[string]string }

// merge layers a document over the parameters and the password of the agent's file.
func merge(file map[string]string, filePassword string, doc Document) *settings {
	s := &settings{Document: doc, parameters: defaultParameters(), password: cmp.Or(doc.AgentPassword, filePassword)}
	var standIns []string
	if doc.Cluster {
		s.parameters["databases"] = "1"
		standIns = strings.Fields(slotCommands)
	}
	for name, value := range file {
		s.parameters[strings.ToLower(name)] = value
	}
	for name, value := range doc.Parameters {
		s.parameters[name] = fmt.Sprint(value)
	}
	_, hasSavePoints := s.parameters["save"]
	stopsWrites := strings.EqualFold(s.parameters["stop-writes-on-bgsave-error"], "yes") // only with save points
	s.savesInTurn = doc.Cluster && !hasSavePoints && !stopsWrites
	if s.savesInTurn {
		s.parameters["save"] = ""
	}
	_, hasRewriteTrigger := s.parameters[rewriteTrigger]
	s.rewritesInTurn = doc.Cluster && !hasRewriteTrigger
	if s.rewritesInTurn {
		s.parameters[rewriteTrigger] = "0"
	}
	users := doc.Users
	if len(users) == 0 && doc.AgentPassword == "" && filePassword != "" {
		users = map[string]User{"default": {Password: filePassword}}
	}
	s.users = map[string][]string{"default": {"off", "resetpass", "-@all"}}
	for name, u := range users {
		rules := []string{"on"}
		if u.NoPassword {
			rules = append(rules, "nopass")
		}
		rules = append(rules, passwordRules(u.Password, u.PreviousPassword)...)
		for rule := range strings.FieldsSeq(cmp.Or(u.Rules, "~* &* +@all")) {
			rules = append(rules, rule)
			if coversConfigGet.MatchString(rule) {
				rules = append(rules, rule[:1]+"cairn.config")
			}
		}
		s.users[name] = slices.Concat(rules, standIns, strings.Fields(deniedCommands))
	}
	s.users[peerUser] = slices.Concat(passwordRules(s.password), []string{"on", "+info", "+cairn.history"}, standIns)
	return s
}

// replicationUser returns the user as whom the followers of an epoch replicate. Only that epoch's leader has the user,
// and only in memory. So a replica that reconnects by itself cannot reach a later leader, or an empty server.
func replicationUser(c shard.Copy) string {
	return fmt.Sprintf("%s-%d-%d", agentUser, c.GroupID, c.Epoch)
}

func isReplicationUser(name string) bool {
	return name != peerUser && strings.HasPrefix(name, agentUser+"-")
}

// passwordRules returns the rules that let a user log in with each password that is not empty.
func passwordRules(passwords ...string) (rules []string) {
	for _, password := range passwords {
		if password != "" {
			rules = append(rules, fmt.Sprintf("#%x", sha256.Sum256([]byte(password))))
		}
	}
	return rules
}

// directive is a line of valkey.conf: a name, and its arguments.
type directive []string

// render returns valkey.conf. The directives come last, so they override the parameters.
func (s *settings) render(agentPassword string, directives []directive) string {
	var all []directive
	for _, name := range slices.Sorted(maps.Keys(s.parameters)) {
		all = append(all, directive{name, s.parameters[name]})
	}
	for _, name := range slices.Sorted(maps.Keys(s.users)) {
		all = append(all, append(directive{"user", name}, s.users[name]...))
	}
	all = append(all, append(directive{"user", agentUser, "on", "~*", "&*", "+@all"}, passwordRules(agentPassword)...))

	var text strings.Builder
	text.WriteString("# cairn-valkey writes this file before each start. Do not edit it.\n")
	text.WriteString(fixedParameters)
	for _, d := range append(all, directives...) {
		text.WriteString(d[0])
		for _, argument := range d[1:] {
			text.WriteString(" " + strconv.Quote(argument))
		}
		text.WriteString("\n")
	}
	return text.String()
}

// differences returns the keys whose values differ, in order.
func differences(got, want map[string]string) (keys []string) {
	for key, value := range want {
		if present, ok := got[key]; !ok || present != value {
			keys = append(keys, key)
		}
	}
	for key := range got {
		if _, ok := want[key]; !ok {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}
