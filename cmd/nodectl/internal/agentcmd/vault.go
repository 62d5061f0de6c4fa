package agentcmd

import (
	"crypto"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/agent/vault"
	"github.com/keycustodian/keycustodian/node/client"
)

// vaultConfig returns what the socket and the port for Vault's clients share. The state folder is
// made only when there is something to keep. If none is named and the usual one cannot be made,
// as for a user without a home, tokens and mounts stay in memory.
func vaultConfig(a *cli.App, o agentOptions, custodian agent.Custodian, key crypto.PublicKey) (vault.Config, error) {
	fingerprint, err := client.KeyFingerprint(key)
	config := vault.Config{Custodian: custodian, Client: fingerprint.String()}
	if dir, dirErr := resolveStateDir(a, o.state); dirErr == nil && (o.state != "" || existsOrCanCreate(dir)) {
		config.State = dir
	}
	return config, err
}

// existsOrCanCreate reports whether a folder exists, or this user may make it.
func existsOrCanCreate(dir string) bool {
	const writeAndEnter = 0o3
	for path := dir; ; path = filepath.Dir(path) {
		if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) || path == filepath.Dir(path) {
			return err == nil && (path == dir || syscall.Access(path, writeAndEnter) == nil)
		}
	}
}
