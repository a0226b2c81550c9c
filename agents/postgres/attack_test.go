//go:build servers

package postgres_test

import (
	"archive/zip"
	"bufio"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/rig"
)

// secretText matches shopPassword in any quoting, a SCRAM verifier and a private key.
var secretText = regexp.MustCompile(`s3cret|SCRAM-SHA-256\$|PRIVATE KEY`)

// attacker has the attacks on one cluster.
type attacker struct {
	*cluster
	target *machine // has the primary
	viewer string   // the directory with the certificate of a viewer, who has the name of the agents' role
}

// TestAttackersStayWithinThreatModel tries the threat model of docs/how-to/security.md. The separation of the Unix
// users comes from the package, so checkAttacks in tools/release attacks it. TestNoCallMissesItsCheck in package node
// makes every call that a viewer must not make.
//
//test:ci
func TestAttackersStayWithinThreatModel(t *testing.T) {
	c := startShop(t, func(m *machine) {
		m.parameters["shared_preload_libraries"] = "pg_stat_statements"
		backup := m.cluster.backupSection()
		options := backup["pgbackrest"].(map[string]any)
		options["repo1-cipher-type"] = "aes-256-cbc"
		options["repo1-cipher-pass"] = "${secret:shop}"
		m.config["backup"] = backup
	})
	c.Cairn("policy", "set", "balance=off")
	a := attacker{cluster: c, target: c.healthy(), viewer: filepath.Join(c.Dir, "viewer")}
	c.Cairn("user", "add", "cairn", "--role", "viewer", "--out", a.viewer)
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	attack := func(name string, f func()) {
		t.Run(name, func(subtest *testing.T) {
			c.T = subtest
			f()
		})
		c.T = t
	}
	attack("author", func() {
		a.declareWaysToMachine()
		a.trapAgent()
		a.borrowLoginsOfAgent()
	})
	attack("superuser", func() {
		a.showGroupCertificateToNode()
		a.searchEnvironment()
	})
	attack("viewer", func() { // runs last, to see the traces of the other attacks
		a.showViewerCertificateToServer()
		a.changeAsViewer()
		a.readSys()
		a.readHTTP()
		a.readDiagnostics()
	})
}

// declareWaysToMachine adds to the bad inputs of TestApplyCreatesSecureDatabase.
func (a attacker) declareWaysToMachine() {
	const machine, rule = "gives access to the machine", "is not a plain rule"
	a.target.exec("create role loader in role pg_write_all_data")
	for keys, want := range map[string]string{
		"settings: {parameters: {extension_destdir: /tmp}}":                 machine,
		"settings: {parameters: {plperl.on_init: system(id)}}":              machine,
		"settings: {parameters: {basebackup_to_shell.command: id}}":         machine,
		"settings: {parameters: {session_preload_libraries: ../x}}":         machine,
		"settings: {overlays: {node=db2: {parameters: {jit_provider: x}}}}": machine,
		"settings: {parameters: {include: /etc/passwd}}":                    "is not a name",
		"settings: {parameters: {role: " + superuser() + "}}":               `invalid value for parameter "role"`,
		`settings: {parameters: {a.b: "${secret:../vault/pg}"}}`:            "invalid name",
		"settings: {pg_hba: [host all all all trust]}":                      rule,
		`settings: {pg_hba: ["local all all peer # md5"]}`:                  rule,
		"settings: {names: [a/CN=postgres]}":                                "neither a host name",
		"settings: {initdb: {locale: C --auth=trust}}":                      "want plain names",
		"objects: {roles: {shop: {member_of: [pg_write_all_data]}}}":        "privileged",
		`objects: {roles: {loader: {password: "${secret:shop}"}}}`:          "privileged",
		`objects: {roles: {"cairn\0": {password: "${secret:shop}"}}}`:       "want a name",
		`objects: {roles: {shop: {member_of: ["cairn\0"]}}}`:                "will not exist",
		"objects: {databases: {template1: {owner: shop}}}":                  "cannot change a template",
		"objects: {databases: {shop: {extensions: [../x]}}}":                "names of installed extensions",
		"objects: {databases: {shop: {extensions: [dblink]}}}":              "dblink lets every role",
	} {
		out, code := a.apply("version: 1\ngroups: {pg: {"+keys+"}}", "--dry-run")
		if code != 2 || !strings.Contains(out, want) {
			a.Errorf("%s: got exit code %d and %q, want 2 and %q", keys, code, out, want)
		}
	}
}

// trapAgent tries to make the agent's sessions run the attacker's SQL, and to record their statements.
func (a attacker) trapAgent() {
	_, err := a.asShop(
		`create function trap(oid, oid) returns bool language plpgsql as 'begin raise ''trapped''; end'`,
		"create operator public.= (function = trap, leftarg = oid, rightarg = oid)",
		"create view public.pg_extension as select name 'x' as extname where trap(1, 1)",
		"alter database shop set search_path = public, pg_catalog",
		"alter database shop set role = shop")
	a.Must(err)
	_, err = a.asShop("select extname from pg_extension")
	a.wantRefusal("a session that has the settings of the database", err, "trapped")
	a.wantApply(0, "applied", `version: 1
groups:
  pg:
    settings:
      parameters:
        log_statement: all
        log_min_duration_sample: 0
        log_transaction_sample_rate: 1
        debug_print_parse: on
        debug_print_rewritten: on
        log_line_prefix: '\'' archive_command = ''id'
    objects:
      roles:
        shop: {member_of: [pg_read_all_data, pg_monitor], createdb: true, replication: true}
        'x" superuser --': {password: "${secret:shop}"}
      databases:
        shop: {extensions: [citext]}
        "x' host='/none": {owner: shop, extensions: [citext]}
        postgres: {extensions: [pg_stat_statements]}
`)
	a.target.awaitValue("select count(*) from pg_roles where rolsuper", "2")
	a.target.awaitValue("show log_line_prefix", `\' archive_command = 'id`)
	a.wantNoSecret("pg_stat_statements",
		a.target.exec(`select string_agg(query, E'\n') from pg_stat_statements`), "create role loader")
	a.wantNoSecret("the server's log", a.target.Read("pg/0/server.log"), "show log_line_prefix")
	for sql, want := range map[string]string{
		"copy (select) to program 'id'":               "COPY to or from an external program",
		"select pg_read_file('../../tls/server.pem')": "permission denied for function",
		"select lo_import('../../tls/server.pem')":    "permission denied for function",
		"update pg_group set groname = groname":       "permission denied for view",
		"set role cairn":                              "permission denied to set role",
	} {
		_, err := a.asShop(sql)
		a.wantRefusal(sql, err, want)
	}
}

// borrowLoginsOfAgent lets the server connect to itself, with the agent's key or as the agent's Unix user.
func (a attacker) borrowLoginsOfAgent() {
	admin, err := pgx.Connect(a.Context(), fmt.Sprintf(
		"host=%s port=6432 user=%s dbname=shop sslmode=disable role=none search_path=public", a.target.IP, superuser()))
	a.Must(err)
	defer admin.Close(a.Context())
	_, err = query(admin, "create extension dblink", "create extension postgres_fdw",
		"grant usage on foreign data wrapper postgres_fdw to shop")
	a.Must(err)
	for user, options := range map[string]string{
		"cairn":     fmt.Sprintf("host=%s sslcert=%s sslkey=%[2]s", a.target.IP, a.target.Path("pg/tls/server.pem")),
		superuser(): "host=" + a.target.Path("pg"),
	} {
		options += " port=6432 dbname=postgres"
		link := fmt.Sprintf("select dblink_connect('%s user=%s password=x')", options, user)
		_, err := query(admin, link) // shows that the options are right
		a.Must(err)
		_, err = a.asShop(link)
		a.wantRefusal("dblink as "+user, err, "SQLSTATE 2F003") // the server has not asked for the password
		_, err = a.asShop("begin",
			fmt.Sprintf("create server s foreign data wrapper postgres_fdw options (%s')",
				strings.NewReplacer("=", " '", " ", "', ").Replace(options)),
			fmt.Sprintf("create user mapping for shop server s options (user '%s', password 'x')", user),
			"import foreign schema public from server s into public")
		a.wantRefusal("postgres_fdw as "+user, err, "SQLSTATE 2F003")
	}
}

// showGroupCertificateToNode uses the server's key, whose certificate has the same name as that of the viewer.
func (a attacker) showGroupCertificateToNode() {
	key := []byte(a.target.exec("select pg_read_file(current_setting('ssl_key_file'))"))
	stolen := filepath.Join(a.Dir, "stolen")
	a.Must(os.CopyFS(stolen, os.DirFS(a.viewer)))
	_, err := a.withCertificate(stolen, "node ls")
	a.Must(err)
	a.Must(os.WriteFile(filepath.Join(stolen, "client.crt"), key, 0o600))
	a.Must(os.WriteFile(filepath.Join(stolen, "client.key"), key, 0o600))
	// With TLS 1.3, the client may see only a closed connection, so the node's log has the reason.
	if _, err := a.withCertificate(stolen, "node ls"); err == nil {
		a.Fatal("the node accepts the certificate of the group")
	}
	a.Await("the reason", func() error { return rig.Contains(a.target.Read("cairn.log"), "unknown authority") })
}

func (a attacker) searchEnvironment() {
	environment := a.target.exec("create temp table env (line text)", "copy env from program 'env | cut -d= -f1'",
		"select string_agg(line, ' ') from env")
	if !strings.Contains(environment, "PGSYSCONFDIR") || strings.Contains(environment, "CAIRN_TOKEN") {
		a.Errorf("the server has the variables %s, want PGSYSCONFDIR and no CAIRN_TOKEN", environment)
	}
}

func (a attacker) showViewerCertificateToServer() {
	logIn := func(options string) error {
		_, err := rig.Output(exec.Command(filepath.Join(*binDir, "psql"), "-wc", "",
			"port=6432 user=cairn dbname=postgres host="+a.target.IP+" "+options))
		return err
	}
	a.wantRefusal("no TLS", logIn("sslmode=disable"), "pg_hba.conf rejects")
	a.wantRefusal("no certificate", logIn("sslmode=require"), "requires a valid client certificate")
	if logIn(fmt.Sprintf("sslmode=require sslcert=%s/client.crt sslkey=%[1]s/client.key", a.viewer)) == nil {
		a.Fatal("the server accepts the certificate of a viewer")
	}
	a.Await("the reason", func() error {
		return rig.Contains(a.target.Read("pg/0/server.log"), "certificate verify failed")
	})
}

func (a attacker) changeAsViewer() {
	a.target.Write("cluster.yaml", shopDeclaration)
	for _, command := range []string{
		"apply --dry-run -f " + a.target.Path("cluster.yaml"), "export", "secret rm pg/shop", "ca rotate --group pg",
		"token create", "user grant cairn --role admin", "shard backup create pg/0", "shard pause pg/0",
	} {
		_, err := a.withCertificate(a.viewer, command)
		a.wantRefusal(command, err, "does not have the role")
	}
}

// readSys looks for the sealed records, whose keys start with a tilde.
func (a attacker) readSys() {
	creds := credentials.NewTLS(a.viewerTLS())
	conn, err := grpc.NewClient(a.target.IP+":7400", grpc.WithTransportCredentials(creds))
	a.Must(err)
	defer conn.Close()
	ctx, kv := metadata.AppendToOutgoingContext(a.Context(), base.KeyspaceHeader, "sys"), pb.NewKVClient(conn)
	all, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	a.Must(err)
	a.wantNoSecret("sys", all.String(), "shop.example.com")
	if last := string(all.Kvs[len(all.Kvs)-1].Key); last >= "~" {
		a.Errorf("a viewer can read %s", last)
	}
	key := []byte("~secret/pg/shop")
	_, err = kv.Range(ctx, &pb.RangeRequest{Key: key})
	a.wantRefusal("a read of a secret", err, "permission denied")
	_, err = kv.Txn(ctx, &pb.TxnRequest{Compare: []*pb.Compare{{Key: key}}})
	a.wantRefusal("a comparison with a secret", err, "keyspace sys is internal")
}

// readHTTP reads the console, and each resource of the REST API, which passes the request on to the gRPC API.
func (a attacker) readHTTP() {
	browser := &http.Client{Transport: &http.Transport{TLSClientConfig: a.viewerTLS()}, Timeout: patience}
	defer browser.CloseIdleConnections()
	get := func(path, accept string) *http.Response {
		req, err := http.NewRequest(http.MethodGet, "https://"+a.target.IP+":7400"+path, nil)
		a.Must(err)
		req.Header.Set("Accept", accept)
		resp, err := browser.Do(req)
		a.Must(err)
		return resp
	}
	var api struct{ Paths map[string]struct{ Get any } }
	description := get("/api/v1/openapi.json", "*/*").Body
	a.Must(errors.Join(json.NewDecoder(description).Decode(&api), description.Close()))
	if api.Paths["/api/v1/secrets"].Get == nil {
		a.Fatal("the description of the REST API lacks /api/v1/secrets")
	}
	paths := []string{"/metrics", "/config/pg", "/api/v1/status?problems=true"}
	fields := strings.NewReplacer("{name}", "pg", "{group}", "pg", "{shard}", "0", "{range_id}", "1")
	for path, methods := range api.Paths {
		isEndless := strings.HasSuffix(path, "/watch") || strings.HasSuffix(path, "/routes")
		if methods.Get != nil && !isEndless {
			paths = append(paths, fields.Replace(path))
		}
	}
	refusals := map[string]string{
		"/api/v1/certificates":         "403 Forbidden",
		"/api/v1/tokens":               "403 Forbidden",
		"/api/v1/users":                "403 Forbidden",
		"/api/v1/shard-groups/pg/load": "have no spans",
	}
	for _, path := range paths {
		resp := get(path, "*/*")
		body, err := io.ReadAll(resp.Body)
		a.Must(errors.Join(err, resp.Body.Close()))
		a.wantNoSecret(path, resp.Status+"\n"+string(body), cmp.Or(refusals[path], "200 OK"))
	}

	readStream := func(path string, isEnough func(text string) bool) (text string) {
		stream := get(path, "text/event-stream")
		defer stream.Body.Close()
		for lines := bufio.NewReader(stream.Body); !isEnough(text); {
			line, err := lines.ReadString('\n')
			a.Must(err)
			text += line
		}
		return text
	}
	routes := readStream("/api/v1/shard-groups/pg/routes", func(text string) bool {
		return strings.Contains(text, "leader_endpoint")
	})
	a.wantNoSecret("the routes", routes, a.target.IP)
	view := readStream("/console/stream", func(text string) bool {
		return strings.Contains(text, "db3") && strings.HasSuffix(text, "event: time\n") // which ends an update
	})
	a.wantNoSecret("the console", view, `"pg"`)
}

// readDiagnostics searches what an admin may pass on to a viewer, and what other accounts on a machine may see.
func (a attacker) readDiagnostics() {
	a.wantNoSecret("the export", a.Cairn("export"), "${secret:shop}")
	a.wantNoSecret("the events", a.Cairn("events", "--all", "--limit", "5000", "-o", "json"), "SetSecret")
	a.Cairn("debug", "bundle", a.target.Path("bundle.zip"))
	bundle, err := zip.OpenReader(a.target.Path("bundle.zip"))
	a.Must(err)
	defer bundle.Close()
	var files strings.Builder
	for _, f := range bundle.File {
		content, err := fs.ReadFile(bundle, f.Name)
		a.Must(err)
		files.Write(content)
	}
	a.wantNoSecret("the bundle", files.String(), "SetSecret")
	a.wantNoSecret("the archiver's arguments", a.target.exec("show archive_command"), "archive-push")
	for _, m := range a.machines {
		status, err := m.get("/status")
		a.Must(err)
		a.wantNoSecret("the agent's status on "+m.Name, status, "timeline")
		a.wantNoSecret("the node's log on "+m.Name, m.Read("cairn.log"), "issued a certificate")
		a.wantNoSecret("the agent's log on "+m.Name, m.Read("pg/agent.log"), "received a certificate")
		a.wantNoSecret("the server's log on "+m.Name, m.Read("pg/0/server.log"), "ready to accept")
		if all, leaking := m.Signal(rig.Agent|rig.Server, 0), m.SignalMatching("s3cret", 0); all == 0 || leaking > 0 {
			a.Errorf("%d of %d processes on %s have the secret in their arguments", leaking, all, m.Name)
		}
	}
}

func (a attacker) viewerTLS() *tls.Config {
	pair, err := tls.LoadX509KeyPair(filepath.Join(a.viewer, "client.crt"), filepath.Join(a.viewer, "client.key"))
	a.Must(err)
	root, err := os.ReadFile(filepath.Join(a.viewer, "ca.crt"))
	a.Must(err)
	cfg := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
	cfg.RootCAs.AppendCertsFromPEM(root)
	return cfg
}

// withCertificate runs a command of cairn over the network.
func (a attacker) withCertificate(dir, command string) (string, error) {
	args := append(strings.Fields(command), "--host", a.target.IP+":7400", "--certs", dir)
	return rig.Output(exec.Command(filepath.Join(tools, "cairn"), args...))
}

func (a attacker) wantRefusal(attack string, err error, reason string) {
	a.Helper()
	if err == nil || !strings.Contains(err.Error(), reason) {
		a.Errorf("%s: got the error %v, want %q", attack, err, reason)
	}
}

// wantNoSecret searches a text. The text must contain landmark, which shows that it is the right one.
func (a attacker) wantNoSecret(source, text, landmark string) {
	a.Helper()
	if !strings.Contains(text, landmark) {
		a.Errorf("%s: got %.300q, want %q in it", source, text, landmark)
	}
	if found := secretText.FindString(text); found != "" {
		a.Errorf("%s has a secret: %s", source, found)
	}
	if strings.Contains(text, a.Token) {
		a.Errorf("%s has the join token", source)
	}
}
