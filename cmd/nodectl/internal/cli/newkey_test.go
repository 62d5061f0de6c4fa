package cli

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestNewKeyLeavesNoMismatchedPair(t *testing.T) {
	path := filepath.Join(t.TempDir(), "alice.pem")
	if err := os.WriteFile(path+".pub", []byte("another key"), 0o600); err != nil {
		t.Fatal(err)
	}
	app := &App{Getenv: func(string) string { return "" }}
	c := app.NewKeyCommand()
	c.SilenceErrors, c.SilenceUsage = true, true
	c.SetArgs([]string{"--out", path})
	if err := c.Execute(); err == nil || !strings.Contains(err.Error(), path+".pub") {
		t.Fatalf("got %v, want an error about the public key file", err)
	}
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the private key file remains: %v", err)
	}
}

// The passphrase in the environment is that of the user's own key.
func TestAClientsKeyIsEncryptedOnlyOnRequest(t *testing.T) {
	t.Chdir(t.TempDir())
	writeTestFile(t, "passphrase", "the operator's passphrase")
	generate := func(flagFile string, args ...string) (string, error) {
		env := map[string]string{"NODECTL_PASSPHRASE_FILE": "./passphrase"}
		app := &App{
			Streams: Streams{Out: io.Discard, Err: io.Discard}, Getenv: func(name string) string { return env[name] },
			NoPrompt: true, PassphraseFile: flagFile,
		}
		path := filepath.Join(t.TempDir(), "app.pem")
		c := app.NewKeyCommand()
		c.SilenceErrors, c.SilenceUsage = true, true
		c.SetArgs(append(args, "--out", path))
		if err := c.Execute(); err != nil {
			return "", err
		}
		content, err := os.ReadFile(path)
		return string(content), err
	}
	if key, err := generate(""); err != nil || !strings.Contains(key, "BEGIN PRIVATE KEY") {
		t.Errorf("without a flag, want an unencrypted key: %v", err)
	}
	if key, err := generate("./passphrase"); err != nil || !strings.Contains(key, "BEGIN AGE ENCRYPTED FILE") {
		t.Errorf("with --passphrase-file, want an encrypted key: %v", err)
	}
	if _, err := generate("", "--passphrase", "prompt"); err == nil || !strings.Contains(err.Error(), "prompting") {
		t.Errorf("with --passphrase prompt, want an attempt to prompt, got %v", err)
	}
}
