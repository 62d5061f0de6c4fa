package cli

import (
	"bytes"
	"crypto"
	"errors"
	"io"
	"os"
	"testing"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

// writeEscrowKey writes a new escrow key to path. A passphrase, if any, is applied with a cheap scrypt.
func writeEscrowKey(t *testing.T, path, passphrase string) {
	t.Helper()
	key, err := testage.GenerateIdentity()
	if err != nil {
		t.Fatal(err)
	}
	content := []byte(key.String())
	if passphrase != "" {
		recipient, err := age.NewScryptRecipient(passphrase)
		if err != nil {
			t.Fatal(err)
		}
		recipient.SetWorkFactor(2)
		encrypted, err := age.EncryptReader(bytes.NewReader(content), recipient)
		if err != nil {
			t.Fatal(err)
		}
		if content, err = io.ReadAll(encrypted); err != nil {
			t.Fatal(err)
		}
	}
	writeTestFile(t, path, string(content))
}

func writeTestFile(t *testing.T, path, content string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestEscrowKeyIsFoundInTheCurrentDirectory(t *testing.T) {
	t.Chdir(t.TempDir())
	elsewhere := t.TempDir()
	a := &App{Key: elsewhere + "/alice.pem", Getenv: func(string) string { return "" }}
	expect := func(situation, want string) {
		t.Helper()
		if got := a.EscrowKeyPath(); got != want {
			t.Errorf("%s: got %q, want %q", situation, got, want)
		}
	}
	writeEscrowKey(t, "bob.key", "")
	expect("another person's key", "")
	writeTestFile(t, "alice.key", "-----BEGIN PRIVATE KEY-----\n")
	expect("an unrelated file", "")
	writeEscrowKey(t, "alice.key", "")
	expect("an unencrypted key", "alice.key")
	writeEscrowKey(t, "alice.key", "one")
	expect("an encrypted key", "alice.key")
	writeEscrowKey(t, elsewhere+"/alice.key", "")
	expect("a key in both directories", elsewhere+"/alice.key")
}

func TestPassphraseIsReusedOnlyWhereItIsShared(t *testing.T) {
	t.Chdir(t.TempDir())
	writeEscrowKey(t, "first.key", "one")
	writeEscrowKey(t, "same.key", "one")
	writeEscrowKey(t, "other.key", "two")
	for _, shared := range []bool{false, true} {
		a := &App{
			Streams: Streams{Err: io.Discard}, PassphraseFile: "./passphrase.txt",
			keys: &keyCache{loaded: map[string]crypto.Signer{}},
		}
		if shared {
			a.SharePassphrase()
		}
		read := func(path, passphrase string) error {
			writeTestFile(t, a.PassphraseFile, passphrase)
			_, err := a.ReadIdentities(t.Context(), path)
			return err
		}
		if err := read("first.key", "one"); err != nil {
			t.Fatal(err)
		}
		if err := read("same.key", "wrong"); (err == nil) != shared {
			t.Errorf("shared %t: a key with the same passphrase: %v", shared, err)
		}
		if err := read("other.key", "wrong"); !errors.Is(err, callerkey.ErrPassphrase) {
			t.Errorf("shared %t: a wrong passphrase: %v", shared, err)
		}
		if err := read("other.key", "two"); err != nil {
			t.Errorf("shared %t: a key with another passphrase: %v", shared, err)
		}
	}
}
