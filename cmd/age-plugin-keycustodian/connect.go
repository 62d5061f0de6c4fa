package main

import (
	"cmp"
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

// A passphraseFunc prompts for the passphrase of the client's key. It returns the passphrase, optionally followed by
// other forms of the same input to try (see [secret.Alternatives]).
type passphraseFunc func(context.Context) ([]string, error)

func promptTerminal(ctx context.Context) ([]string, error) { return fetchPassphrases(ctx, "prompt") }

// configPath returns the path in an environment variable or, if the variable is empty, the path of file in nodectl's
// default configuration directory.
func configPath(variable, file string) string {
	if value := os.Getenv(variable); value != "" {
		return value
	}
	dir := cmp.Or(os.Getenv("XDG_CONFIG_HOME"), filepath.Join(os.Getenv("HOME"), ".config"))
	return filepath.Join(dir, "keycustodian", file)
}

// absolutePathHint is appended to errors about files. The age command starts plugins in a different working directory,
// where a relative path refers to a different file.
const absolutePathHint = "; use an absolute path, because age runs plugins in a different directory"

// connect creates a client from the environment variables and default files that nodectl uses.
func connect(ctx context.Context, prompt passphraseFunc) (*client.Client, error) {
	address := strings.TrimSpace(os.Getenv("NODECTL_ADDR"))
	if strings.HasPrefix(address, "unix:") { // a Unix socket needs neither a cluster file nor a client key
		return client.New(client.Config{Addresses: []string{address}})
	}
	path := configPath("NODECTL_CLUSTER", "cluster.json")
	file, err := client.ReadClusterFile(path)
	if err != nil {
		return nil, fmt.Errorf("%w: set NODECTL_CLUSTER to the cluster file%s", err, absolutePathHint)
	}
	key, err := readKey(ctx, configPath("NODECTL_KEY", "key.pem"), prompt)
	// The path can be too long if NODECTL_KEY contains the key itself instead of a file name.
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENAMETOOLONG) {
		return nil, fmt.Errorf("%w: set NODECTL_KEY to the client's key file, which nodectl client new creates%s",
			err, absolutePathHint)
	}
	if err != nil {
		return nil, err
	}
	config := file.Config(key)
	config.File = path
	if address != "" {
		config.Addresses = strings.Split(address, ",")
	}
	return client.New(config)
}

// readKey loads the client's private key, decrypting it if necessary. If path names a key in ssh-agent, or the file
// contains a public key, the agent signs instead. An unencrypted key file that all users can access is rejected.
func readKey(ctx context.Context, path string, prompt passphraseFunc) (crypto.Signer, error) {
	if callerkey.IsAgentKeyName(path) {
		return openAgentKey(ctx, path, nil)
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, secret.RedactPathError(err, secret.RedactKeyPath)
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, callerkey.MaxSize))
	if err != nil {
		return nil, err
	}
	if callerkey.IsPublic(content) {
		return openAgentKey(ctx, path, content)
	}
	info, err := file.Stat()
	if err != nil {
		secret.Wipe(content)
		return nil, err
	}
	worldAccessible := info.Mode().Perm()&0o007 != 0
	if worldAccessible && !callerkey.IsVisiblyEncrypted(content) {
		secret.Wipe(content)
		return nil, fmt.Errorf(
			"key file %s is accessible to all users: run chmod 600 on it, "+
				"and replace the key if others may have read it", path)
	}
	key, err := callerkey.Parse(content, func() ([]string, error) { return readKeyPassphrases(ctx, prompt) })
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return key, nil
}

// readKeyPassphrases reads the passphrase from NODECTL_PASSPHRASE_FILE, or prompts if that variable is not set.
func readKeyPassphrases(ctx context.Context, prompt passphraseFunc) ([]string, error) {
	path := os.Getenv("NODECTL_PASSPHRASE_FILE")
	if path == "" {
		return prompt(ctx)
	}
	passphrases, err := fetchPassphrases(ctx, "file:"+path)
	if err != nil {
		// Do not wrap err: connect would mistake fs.ErrNotExist for a missing key file.
		return nil, fmt.Errorf("NODECTL_PASSPHRASE_FILE: %v%s", err, absolutePathHint)
	}
	return passphrases, nil
}

// openAgentKey returns a signer for a key in ssh-agent. public is the content of the key's public key file, or nil if
// name alone identifies the key.
func openAgentKey(ctx context.Context, name string, public []byte) (crypto.Signer, error) {
	key, err := callerkey.OpenAgentKey(ctx, name, public,
		client.SSHAgentConfig{Socket: os.Getenv("SSH_AUTH_SOCK"), Waiting: printTouchPrompt})
	var agentErr *client.SSHAgentError
	if errors.As(err, &agentErr) {
		err = fmt.Errorf("%w: %s", err, agentErr.Hint)
	}
	if err != nil {
		return nil, err
	}
	return key, nil
}

// printTouchPrompt writes directly to the terminal, if there is one, because age does not show a plugin's stderr.
func printTouchPrompt() {
	if terminal, err := os.OpenFile("/dev/tty", os.O_WRONLY, 0); err == nil {
		defer terminal.Close()
		fmt.Fprintln(terminal, "waiting for ssh-agent: touch your key, or confirm its use")
	}
}

// fetchPassphrases reads a passphrase from the source in spec, which is "prompt" or "file:PATH".
func fetchPassphrases(ctx context.Context, spec string) ([]string, error) {
	source, err := secret.ParseSource(spec, "passphrase")
	if err != nil {
		return nil, err
	}
	return callerkey.FetchPassphrases(ctx, source)
}
