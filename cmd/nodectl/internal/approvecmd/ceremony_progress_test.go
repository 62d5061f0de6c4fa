package approvecmd

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// Every route has a text in plain words about what the user waits for.
func TestWaitsAreSaidInProse(t *testing.T) {
	for _, route := range api.Routes() {
		switch route.Name {
		case api.HealthAlive, api.HealthReady, api.HealthState, api.OpenAPI, api.Metrics: // nodectl does not wait for these
			continue
		}
		if text := describe.RouteActivity(route.Name); text != route.Doing || strings.Contains(text, ".") ||
			strings.ToLower(text[:1]) != text[:1] {
			t.Errorf("%s: %q", route.Name, text)
		}
	}
}

// spoken sends what is written to it to a channel.
type spoken chan string

func (h spoken) Write(p []byte) (int, error) { h <- string(p); return len(p), nil }

// Slow work without a node is reported too.
func TestUnlockingAKeyFileSaysSo(t *testing.T) {
	testtier.Long(t)
	if testing.Short() {
		t.Skip("takes long: a passphrase")
	}
	said := make(spoken, 1000)
	a := &cli.App{Streams: cli.Streams{Err: said}, ProgressDelay: time.Millisecond, Getenv: func(string) string { return "" }}
	folder := t.TempDir()
	pass, key := filepath.Join(folder, "pass"), filepath.Join(folder, "key.pem")
	if err := os.WriteFile(pass, []byte("passphrase"), 0o600); err != nil {
		t.Fatal(err)
	}
	source, err := secret.ParseSource("file:"+pass, "passphrase")
	if err != nil {
		t.Fatal(err)
	}
	private, _, _, err := cli.GenerateKey(t.Context(), "alice", source)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(key, private, 0o600); err != nil {
		t.Fatal(err)
	}
	a.Key, a.PassphraseFile = key, pass
	if _, err := a.LoadKey(t.Context()); err != nil {
		t.Fatal(err)
	}
	if len(said) == 0 || <-said != "unlocking the key file\n" {
		t.Error("nothing says that a key file is unlocked")
	}
}

// The backup is a pipe: the test writes to it only after nodectl has said that it reads.
func TestReadingABackupSaysSo(t *testing.T) {
	said := make(spoken, 1000)
	a := &cli.App{Streams: cli.Streams{Err: said}, ProgressDelay: time.Millisecond, Getenv: func(string) string { return "" }}
	backup := filepath.Join(t.TempDir(), "backup")
	if err := syscall.Mkfifo(backup, 0o600); err != nil {
		t.Fatal(err)
	}
	go func() {
		select {
		case text := <-said:
			if text != "reading and verifying the backup\n" {
				t.Errorf("it says %q", text)
			}
		case <-time.After(5 * time.Minute):
			t.Error("nothing says that a backup is read")
		}
		os.WriteFile(backup, []byte("none"), 0o600)
	}()
	if _, err := backupfile.Verify(t.Context(), a.StartProgress, backup, backup); err == nil {
		t.Error("it is taken for a backup")
	}
}
