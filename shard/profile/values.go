package profile

import (
	"encoding/json"
	"net"
	"net/url"
	"strconv"
	"strings"
	"text/template"
)

// Values are the data of a profile's templates, which have the syntax of package text/template. A template can also
// call these functions:
//
//	quote TEXT      the text in double quotes, for YAML
//	toJson VALUE    a value such as a list, for YAML
//	join SEP LIST   the elements of a list with a separator
//	div A B         the quotient of two integers
//	host ADDRESS    the HOST of a HOST:PORT
//	port ADDRESS    its PORT
//	query TEXT      the text as the value of a URL's parameter
type Values struct {
	// These are the only values for Profile.Declaration.
	App     string   // the name of what Profile.Creates, and of the secret with its password
	Clients string   // the network from which clients connect, such as 10.0.0.0/24, or "all"
	Names   []string // further DNS names and IP addresses for the servers' certificates
	Shards  int      // of a sharded group (see Sharding), and otherwise 0

	Password  string // empty if the text will be shown to others
	RootsFile string // the client's file with the CAs of the servers, if Profile.TLS is set

	// All addresses are HOST:PORT.
	Primary   string              // moves with the primary, as a virtual IP address does; may be empty
	Standbys  string              // leads to a standby; only in Kubernetes
	Leader    string              // of the present primary of shard 0; set if Primary is empty
	Endpoints []string            // of all servers; set if Primary is empty
	Addresses map[string][]string // at which clients reach each of Profile.Ports

	Memory int64 // the limit of the container in bytes; only for Pod.File
}

// Login returns App and Password as the user information of a URL.
func (v Values) Login() string {
	if v.Password == "" {
		return url.User(v.App).String()
	}
	return url.UserPassword(v.App, v.Password).String()
}

// Expand executes a template. It fails if the template is invalid, or refers to a value that does not exist.
func (v Values) Expand(text string) (string, error) {
	t, err := template.New("profile").Option("missingkey=zero").Funcs(template.FuncMap{
		"quote": strconv.Quote,
		"toJson": func(value any) (string, error) {
			text, err := json.Marshal(value)
			return string(text), err
		},
		"join": func(separator string, list []string) string { return strings.Join(list, separator) },
		"div":  func(a, b int64) int64 { return a / b },
		"host": func(address string) string {
			host, _, _ := net.SplitHostPort(address) // an empty address has an empty host
			return host
		},
		"port": func(address string) string { return address[strings.LastIndex(address, ":")+1:] },
		// Some clients do not decode a plus sign, and a path is easier to read with its slashes.
		"query": func(text string) string {
			return strings.NewReplacer("+", "%20", "%2F", "/").Replace(url.QueryEscape(text))
		},
	}).Parse(text)
	if err != nil {
		return "", err
	}
	var out strings.Builder
	err = t.Execute(&out, v)
	return out.String(), err
}
