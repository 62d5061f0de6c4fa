package cli

import (
	"errors"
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
	c := app.NewKeyCommand("operator", "", "", "")
	c.SilenceErrors, c.SilenceUsage = true, true
	c.SetArgs([]string{"--out", path})
	if err := c.Execute(); err == nil || !strings.Contains(err.Error(), path+".pub") {
		t.Fatalf("got %v, want an error about the public key file", err)
	}
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the private key file remains: %v", err)
	}
}
