package nodecmd

import (
	"crypto/x509"
	"encoding/base64"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// formatOperatorKey returns the value of --operator-key for an operator.
func formatOperatorKey(o fsm.Operator) string {
	return o.Name + ":" + base64.RawURLEncoding.EncodeToString(o.Public)
}

// parseOperatorKey is the inverse of formatOperatorKey. Its error omits the text, which could be a private key.
func parseOperatorKey(text string) (api.OperatorKey, error) {
	name, encoded, _ := strings.Cut(text, ":")
	invalidErr := usage.Errorf("--operator-key must be NAME:KEY, as printed by nodectl node commands")
	public, err := base64.RawURLEncoding.DecodeString(encoded)
	if err != nil {
		return api.OperatorKey{}, invalidErr
	}
	if _, err := x509.ParsePKIXPublicKey(public); err != nil || fsm.ValidateName(name) != nil {
		return api.OperatorKey{}, invalidErr
	}
	return api.OperatorKey{Name: name, Public: public, Fingerprint: fsm.FingerprintOf(public).String()}, nil
}
