package soft

import (
	"errors"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

func TestPeekAfterClose(t *testing.T) {
	d := NewMemory(Options{})
	ok(t, d.Close())
	if _, err := d.Peek(t.Context()); !errors.Is(err, hsm.ErrGone) {
		t.Errorf("got %v, want ErrGone", err)
	}
}

func TestInvalidOptionsAreNotAStorageError(t *testing.T) {
	_, err := Open(Options{Path: filepath.Join(t.TempDir(), "device"), Seal: secret.Random(secret.KeySize), Slots: -1})
	if err == nil || errors.Is(err, hsm.ErrStorage) {
		t.Errorf("got %v, want an error about the options", err)
	}
}
