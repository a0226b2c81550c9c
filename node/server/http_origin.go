package server

import (
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/node/rest"
)

// refuseForeignPages refuses the requests that a browser sends for pages of other origins: the browser would add its
// user's certificate, and may reach nodes that the page's server cannot. Such a page can still send a GET, but cannot
// read the response. address is the node's advertised one.
func refuseForeignPages(address func() string, next http.Handler) http.Handler {
	protection := http.NewCrossOriginProtection()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := protection.Check(r); err != nil {
			rest.WriteError(w, rest.Error(codes.PermissionDenied,
				err.Error(), "send the request from a page of this node, or from a program"))
		} else if mayBeRebound(r, address) {
			rest.WriteError(w, rest.Error(codes.PermissionDenied,
				"without TLS, this node does not accept the host name "+r.Host,
				"use its IP address, localhost, or its advertised address"))
		} else {
			next.ServeHTTP(w, r)
		}
	})
}

// mayBeRebound reports whether a request may come from a page whose owner has pointed its DNS name at this node, which
// makes the node the page's own origin. TLS prevents that; without it, only the name gives it away. On a network,
// programs use names that the node cannot know, so only requests with an origin are refused there: all that browsers
// send to change something.
func mayBeRebound(r *http.Request, address func() string) bool {
	if caller.FromContext(r.Context()).Kind != caller.Insecure {
		return false
	}
	host := hostOf(r.Host)
	if _, err := netip.ParseAddr(host); err == nil || host == "" || host == "localhost" || host == hostOf(address()) {
		return false
	}
	local, _ := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr)
	return local != nil && local.IP.IsLoopback() || r.Header.Get("Origin") != ""
}

func hostOf(address string) string { return strings.ToLower((&url.URL{Host: address}).Hostname()) }
