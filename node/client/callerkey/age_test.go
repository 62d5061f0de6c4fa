package callerkey_test

import (
	"bytes"
	"encoding/pem"
	"errors"
	"io"
	"math/rand/v2"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/internal/text/textfile/textfiletest"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

const plainKey = "the content of a key file\n"

func rightPassphrase() ([]string, error) { return []string{"right"}, nil }

func passphraseRecipient(t testing.TB) age.Recipient {
	recipient, err := age.NewScryptRecipient("right")
	if err != nil {
		t.Fatal(err)
	}
	recipient.SetWorkFactor(1)
	return recipient
}

// encrypt returns an armoured age file.
func encrypt(t testing.TB, plain string, recipient age.Recipient) string {
	var sealed bytes.Buffer
	w, err := age.Encrypt(&sealed, recipient)
	if err != nil {
		t.Fatal(err)
	}
	io.WriteString(w, plain)
	w.Close()
	return string(pem.EncodeToMemory(&pem.Block{Type: "AGE ENCRYPTED FILE", Bytes: sealed.Bytes()}))
}

func TestAnEncryptedKeySurvivesCopying(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	pick := func(choices ...string) string { return choices[random.IntN(len(choices))] }
	for range 100 {
		text := pick("", "\n", "# alice, 2027\n") + encrypt(t, plainKey, passphraseRecipient(t)) + pick("", "-- \nAlice\n")
		text = strings.ReplaceAll(text, "\n", pick("", " ", "\t")+pick("\n", "\r", "\n\n")+pick("", "  "))
		for how, saved := range textfiletest.Variants(text) {
			if !callerkey.IsVisiblyEncrypted(saved) {
				t.Fatalf("%q, %s: not recognised as encrypted", text, how)
			}
			if got, err := callerkey.DecryptIfNeeded(saved, rightPassphrase); string(got) != plainKey {
				t.Fatalf("%q, %s: %v", text, how, err)
			}
		}
	}
}

func TestOnlyAWrongPassphraseIsCalledWrong(t *testing.T) {
	intact := encrypt(t, plainKey, passphraseRecipient(t))
	wrong := func() ([]string, error) { return []string{"wrong"}, nil }
	if _, err := callerkey.DecryptIfNeeded([]byte(intact), wrong); !errors.Is(err, callerkey.ErrPassphrase) {
		t.Error(err)
	}
	identity, _ := testage.GenerateIdentity()
	files := map[string]string{
		encrypt(t, plainKey, identity.Recipient()): "not encrypted with a passphrase",
		intact + intact: "several",
		intact[:100]:    "damaged",
		"> " + strings.ReplaceAll(intact, "\n", "\n> "): "text before it",
	}
	block, _ := pem.Decode([]byte(intact))
	for length := range len(block.Bytes) {
		files[string(pem.EncodeToMemory(&pem.Block{Type: block.Type, Bytes: block.Bytes[:length]}))] = "damaged"
	}
	for content, want := range files {
		_, err := callerkey.DecryptIfNeeded([]byte(content), rightPassphrase)
		if err == nil || errors.Is(err, callerkey.ErrPassphrase) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: want %q: %v", content, want, err)
		}
	}
}

// A note may contain both of a person's keys. The unencrypted one is usable, and must not count as protected.
func TestAnUnencryptedKeyTakesPrecedence(t *testing.T) {
	identity, _ := testage.GenerateIdentity()
	for _, plain := range []string{identity.String() + "\n", sample(t, "pkcs8.pem")} {
		if callerkey.IsVisiblyEncrypted([]byte(plain + encrypt(t, plainKey, passphraseRecipient(t)))) {
			t.Errorf("%.16s counts as encrypted", plain)
		}
	}
}
