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

// refuseCrossOrigin refuses the requests that a browser sends for pages of other origins: the browser would add its
// user's certificate, and may reach nodes that the page's server cannot. Such a page can still send a GET, but cannot
// read the response. address returns the node's advertised address.
func refuseCrossOrigin(address func() string, next http.Handler) http.Handler {
	protection := http.NewCrossOriginProtection()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := protection.Check(r); err != nil {
			rest.WriteError(w, rest.Error(codes.PermissionDenied,
				err.Error(), "send the request from a page of this node, or from a program"))
		} else if mayBeDNSRebinding(r, address) {
			rest.WriteError(w, rest.Error(codes.PermissionDenied,
				"without TLS, this node does not accept the host name "+r.Host,
				"use its IP address, localhost, or its advertised address"))
		} else {
			next.ServeHTTP(w, r)
		}
	})
}

// mayBeDNSRebinding reports whether a request may be a DNS rebinding attack: the owner of a page has pointed its DNS
// name at this node, so that the browser treats the node as the page's own origin. TLS prevents the attack. Without
// TLS, the only sign is an unknown name in the Host header.
//
// On loopback, every unknown name is refused. On a network, programs use names that the node cannot know, so only
// requests with an Origin header are refused. Browsers send that header with every request that can change something.
func mayBeDNSRebinding(r *http.Request, address func() string) bool {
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
