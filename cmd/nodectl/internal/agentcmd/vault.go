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
	if folder, none := stateFolder(a, o.state); none == nil && (o.state != "" || canBeMade(folder)) {
		config.State = folder
	}
	return config, err
}

// canBeMade reports whether a folder exists, or this user may make it.
func canBeMade(folder string) bool {
	const writeAndEnter = 0o3
	for at := folder; ; at = filepath.Dir(at) {
		if _, err := os.Stat(at); !errors.Is(err, fs.ErrNotExist) || at == filepath.Dir(at) {
			return err == nil && (at == folder || syscall.Access(at, writeAndEnter) == nil)
		}
	}
}
