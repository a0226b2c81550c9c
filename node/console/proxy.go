package console

import (
	"crypto/subtle"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strings"
)

// NewProxy returns a handler that lets one browser use a node's console with the credentials of transport. It serves
// under the path /SECRET/, which other users of the machine and other pages do not know. The pages use relative
// addresses and send no referrer, so the secret does not leak. A cookie would leak, because it would also be sent to
// every other port of the machine.
func NewProxy(node *url.URL, transport http.RoundTripper, secret string) http.Handler {
	proxy := http.StripPrefix("/"+secret, &httputil.ReverseProxy{
		Transport: transport,
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(node)
			r.Out.Header.Del("Origin") // the header names the proxy, which has already checked it
		},
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			http.Error(w, "cannot reach the node: "+err.Error(), http.StatusBadGateway)
		},
	})
	return http.NewCrossOriginProtection().Handler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		given, _, found := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
		if !found || subtle.ConstantTimeCompare([]byte(given), []byte(secret)) != 1 {
			http.Error(w, "open the address that cairn console has printed", http.StatusForbidden)
			return
		}
		proxy.ServeHTTP(w, r)
	}))
}
