package node

import (
	"cmp"
	"net/http"

	"github.com/keycustodian/keycustodian/node/internal/login"
)

// JWKS says from where a node may fetch the keys of those who issue JWTs for logins. The zero value allows no host.
type JWKS struct {
	// Hosts are the allowed ones, each HOST or HOST:PORT. The default port is 443.
	Hosts []string
	// CAFile is a PEM file with the authorities that certify these hosts, instead of the system's. It is read at each
	// fetch.
	CAFile string
	// Transport, if set, makes the requests, and CAFile is not used. It can add a proxy or credentials.
	Transport http.RoundTripper
}

// Check returns what is wrong with Hosts or CAFile. It sends nothing. A CAFile that cannot be read does not stop
// [Open]: status has a warning.
func (j JWKS) Check() error {
	_, err := login.JWKS(j).LoadRootCAs()
	return cmp.Or(login.JWKS(j).CheckHosts(), err)
}
