package callerkey

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/node/client"
)

// agentPrefix distinguishes the name of a key in ssh-agent from the path of a key file.
const agentPrefix = "ssh-agent:"

// IsAgentKeyName reports whether name has the form ssh-agent:NAME, and is therefore not a path.
func IsAgentKeyName(name string) bool { return strings.HasPrefix(name, agentPrefix) }

// OpenAgentKey opens a key in the ssh-agent whose socket config specifies. name is either ssh-agent:NAME or the path
// of a public key file. In the latter case, content must hold the content of that file.
func OpenAgentKey(
	ctx context.Context, name string, content []byte, config client.SSHAgentConfig,
) (*client.SSHAgentKey, error) {
	if IsAgentKeyName(name) {
		config.Name = strings.TrimSpace(strings.TrimPrefix(name, agentPrefix))
		return client.OpenSSHAgentKey(ctx, config)
	}

	// The user may have passed the public key file by mistake, with no intention of using ssh-agent. The errors
	// therefore cover both possibilities.
	const privateKeyHint = "specify the private key file, which usually has the same name without .pub, " +
		"or is NAME.pem for NAME.person"
	_, spki, err := ParsePublic(content)
	if err == nil {
		config.Public, err = x509.ParsePKIXPublicKey(spki)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: the file contains a public key, not a private key: %w", name, &client.SSHAgentError{
			Err:  fmt.Errorf("cannot use the file to select a key: %w", err),
			Hint: privateKeyHint + ". For a key in ssh-agent: specify a file with one Ed25519 or P-256 public key",
		})
	}
	key, err := client.OpenSSHAgentKey(ctx, config)
	var agentErr *client.SSHAgentError
	if errors.As(err, &agentErr) {
		agentErr.Hint = privateKeyHint + ". For a key in ssh-agent: " + agentErr.Hint
		return nil, fmt.Errorf("%s: the file contains a public key, not a private key: %w", name, err)
	}
	return key, err
}
