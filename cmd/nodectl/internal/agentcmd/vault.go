package agentcmd

import (
	"crypto"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

// vaultConfig returns the configuration for the agent's imitation of Vault's API, which the vault socket and the
// --listen port share. key is the public key of the agent's client. The configuration is not valid after an error.
//
// Vault tokens and mounts are stored in the state directory, which is created only once there is state to store.
// If --state is unset and the default directory cannot be created, as for a user without a home directory, they are
// held in memory.
func vaultConfig(
	a *cli.App, o agentOptions, custodian custodian.Custodian, key crypto.PublicKey,
) (transit.Config, error) {
	fingerprint, err := client.KeyFingerprint(key)
	config := transit.Config{Custodian: custodian, Client: fingerprint.String()}
	if dir, dirErr := resolveStateDir(a, o.state); dirErr == nil && (o.state != "" || existsOrCanCreate(dir)) {
		config.State = dir
	}
	return config, err
}

// existsOrCanCreate reports whether dir exists, or the current user may write to its nearest existing ancestor.
func existsOrCanCreate(dir string) bool {
	const writeAndEnter = 0o3 // W_OK | X_OK in access(2)
	for path := dir; ; path = filepath.Dir(path) {
		_, err := os.Stat(path)
		if err == nil {
			return path == dir || syscall.Access(path, writeAndEnter) == nil
		}
		if isRoot := path == filepath.Dir(path); isRoot || !errors.Is(err, fs.ErrNotExist) {
			return false
		}
	}
}
