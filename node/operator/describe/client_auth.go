package describe

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// These messages follow a client's name. They explain why a key that is restricted to specific clients accepts a token
// client only with a warning, and does not accept a login.
const (
	TokenClientWarning = "authenticates with a token: any node or proxy that receives the token can reuse it to " +
		"access the key; a client with its own key pair avoids this risk"
	LoginClientRefusal = "is a JWT login, and a key cannot be restricted to a login because any node could create a " +
		"session for it"
)

// ClientExpiry formats the time at which a client expires. It returns "never" if at is nil.
func ClientExpiry(at *time.Time) string {
	if at == nil {
		return "never"
	}
	return at.UTC().Format(time.RFC3339Nano)
}

// Login describes the conditions under which a login accepts a JWT, as rows of a label and a value. l may be nil.
func Login(l *api.LoginBinding) (rows [][2]string) {
	if l == nil {
		return nil
	}
	rows = [][2]string{{"issuer", l.Issuer}, {"audience", l.Audience}}
	for _, name := range (*fsm.LoginBinding)(l).ClaimNames() {
		rows = append(rows, [2]string{"claim", fmt.Sprintf("%q = %q", name, l.Claims[name])})
	}
	rows = append(rows, ClaimPatterns(l)...)
	for _, key := range l.Keys {
		rows = append(rows, [2]string{"issuer's key", fsm.FingerprintOf(key).String()})
	}
	if l.JWKSURL != "" {
		rows = append(rows, [2]string{"issuer's keys from", l.JWKSURL})
	}
	if l.DiscoveryURL != "" {
		rows = append(rows, [2]string{"issuer's keys discovered at", l.DiscoveryURL})
	}
	if l.SessionSeconds != 0 {
		rows = append(rows, [2]string{"a session lasts", api.FormatSeconds(l.SessionSeconds)})
	}
	return rows
}
