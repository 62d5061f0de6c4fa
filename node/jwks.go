package node

import (
	"cmp"
	"net/http"

	"github.com/keycustodian/keycustodian/node/internal/login"
)

// JWKS specifies the hosts from which a node may fetch JSON Web Key Sets, the public keys with which it verifies
// the JWTs of logins. The zero value allows no host.
type JWKS struct {
	// Hosts lists the allowed hosts, each as HOST or HOST:PORT. The default port is 443.
	Hosts []string
	// CAFile, if set, names a PEM file of certificate authorities to trust instead of the system's. It is read at
	// each fetch.
	CAFile string
	// Transport, if set, performs the requests, and neither CAFile nor HTTPS_PROXY is used. It can add credentials.
	Transport http.RoundTripper
}

// Check validates Hosts and CAFile without sending any request. [Open] is less strict: an unreadable CAFile only
// causes a warning in the status.
func (j JWKS) Check() error {
	_, caErr := login.JWKS(j).LoadRootCAs()
	hostsErr := login.JWKS(j).CheckHosts()
	return cmp.Or(hostsErr, caErr)
}
