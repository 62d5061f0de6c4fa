package keycmd

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"os"
	"testing"
)

func TestVerifyHintDoesNotRereadStdin(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.WriteFile("-", nil, 0o600); err != nil {
		t.Fatal(err)
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	if flags := suggestVerifyFlags(t.Context(), signInput{path: "-"}, key.Public(), nil); flags != "" {
		t.Errorf("suggested %q", flags)
	}
}
