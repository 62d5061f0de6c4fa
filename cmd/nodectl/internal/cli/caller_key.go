package cli

import (
	"context"
	"crypto"
	"errors"
	"io/fs"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
	"github.com/keycustodian/keycustodian/node/operator/personfile"
)

// keyCache holds the caller's loaded keys, indexed by path or ssh-agent name. Copies of an App share the cache, so that
// a command prompts for a passphrase only once and reuses its connections to ssh-agent.
type keyCache struct {
	mu     sync.Mutex
	loaded map[string]crypto.Signer

	// sharesPassphrase is set by [App.SharePassphrase]. If it is set, passphrases holds the last passphrase that
	// unlocked or encrypted a key file, followed by its variants.
	sharesPassphrase bool
	passphrases      atomic.Pointer[[]string]

	warnedEscrowKeys sync.Map // the absolute paths of the escrow keys that have caused a warning
}

// SharePassphrase makes the command reuse one key file's passphrase for the next, so that it prompts only once for an
// operator key and an escrow key. It must be called before any key is loaded. Other commands, such as the agent, do
// not retain the passphrase, because it may also protect an escrow key that they never need.
func (a *App) SharePassphrase() {
	if a.keys != nil {
		a.keys.sharesPassphrase = true
	}
}

// storePassphrases retains passphrases if the command shares them between key files. c may be nil.
func (c *keyCache) storePassphrases(passphrases []string) {
	if c != nil && c.sharesPassphrase {
		c.passphrases.Store(&passphrases)
	}
}

// storedPassphrases returns what storePassphrases last retained, or nil. c may be nil.
func (c *keyCache) storedPassphrases() []string {
	if c == nil || c.passphrases.Load() == nil {
		return nil
	}
	return *c.passphrases.Load()
}

// close closes the connections to ssh-agent.
func (c *keyCache) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, key := range c.loaded {
		if agentKey, ok := key.(*client.SSHAgentKey); ok {
			agentKey.Close()
		}
	}
}

// LoadKey returns the caller's key, which is in ssh-agent or in a file that may be encrypted with a passphrase.
func (a *App) LoadKey(ctx context.Context) (crypto.Signer, error) {
	name := a.keyPath()
	if a.keys == nil { // there is no cache outside Run
		return a.readKey(ctx, name)
	}
	a.keys.mu.Lock()
	defer a.keys.mu.Unlock()
	if a.keys.loaded[name] == nil {
		key, err := a.readKey(ctx, name)
		if err != nil {
			return nil, err
		}
		a.keys.loaded[name] = key
	}
	return a.keys.loaded[name], nil
}

// readKey loads a key without using the cache. A public key file selects the matching private key in ssh-agent.
func (a *App) readKey(ctx context.Context, name string) (crypto.Signer, error) {
	if callerkey.IsAgentKeyName(name) {
		return a.openAgentKey(ctx, name, nil)
	}
	content, err := readKeyFile(ctx, name)
	err = SecretFileError("--key or NODECTL_KEY", err, secret.RedactKeyPath) // name may be the key itself, by mistake
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, WithHint("specify your key file with NODECTL_KEY or --key, "+
			"or create one with nodectl client new or nodectl person new", err)
	case err != nil:
		return nil, err
	case callerkey.IsPublic(content):
		return a.openAgentKey(ctx, name, content)
	}
	hint := "specify your operator key (NAME.pem) or client key; " +
		"to create a key file, run nodectl client new or nodectl person new"
	if base, found := strings.CutSuffix(name, personfile.EscrowKeyExtension); found {
		if keys, _ := InspectEscrowKey(name); keys != nil {
			hint = "this is an escrow key, which belongs after --identity: " +
				"specify your operator key, " + base + personfile.OperatorKeyExtension + ", with NODECTL_KEY or --key"
		}
	}
	return unlockKeyFile(a, ctx, name, hint, content, callerkey.Parse)
}

// openAgentKey opens a key in ssh-agent. public is the content of its public key file, or nil for ssh-agent:NAME.
func (a *App) openAgentKey(ctx context.Context, name string, public []byte) (crypto.Signer, error) {
	if a.NoPrompt { // ssh-agent may block until the user touches a hardware key
		return nil, errors.New("cannot use a key in ssh-agent while prompts are disabled")
	}
	if a.SSHAgentErr != nil { // set by "nodectl agent" if SSH_AUTH_SOCK is its own socket
		return nil, a.SSHAgentErr
	}
	key, err := callerkey.OpenAgentKey(ctx, name, public, client.SSHAgentConfig{
		Socket:  a.Getenv("SSH_AUTH_SOCK"),
		Waiting: func() { a.Infof("waiting for ssh-agent: touch your key, or confirm its use") },
	})
	if err != nil {
		return nil, err
	}
	return key, nil
}
