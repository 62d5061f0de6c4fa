package personfile

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/cryptotest"
	"unicode"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

func generateKey(t testing.TB) *age.X25519Identity {
	key, err := testage.GenerateIdentity()
	if err != nil {
		t.Fatal(err)
	}
	return key
}

// However a person spaces the key, it is read. One wrong character, or two swapped ones, are located.
func TestTypedEscrowKey(t *testing.T) {
	cryptotest.SetGlobalRandom(t, 1)
	random := rand.New(rand.NewPCG(1, 2))
	retype := func(text string) (typed string) {
		for _, c := range text {
			typed += string([]rune{c, unicode.ToLower(c)}[random.IntN(2)])
			typed += []string{"", "", "", " ", "\t", "\n", "\r\n", "\n\n"}[random.IntN(8)]
		}
		return typed
	}
	for range 100 {
		key := generateKey(t)
		for _, text := range []string{FormatEscrowKey(key), retype(key.String()), "# a comment\n" + key.String() + "\nother\n"} {
			if found, err := ParseEscrowKeys(text); err != nil || len(found) != 1 || found[0].String() != key.String() {
				t.Fatalf("%q: got %v, %v", text, found, err)
			}
		}

		body, i := strings.TrimPrefix(key.String(), escrowKeyPrefix), random.IntN(escrowKeyLen-1)
		position := fmt.Sprintf("character %d of group %d is ", i%groupLen+1, i/groupLen+1)
		for mistyped, want := range map[string]string{
			body[:i] + string(bech32Alphabet[random.IntN(32)]) + body[i+1:]: position + "wrong",
			body[:i] + "O" + body[i+1:]:                                     position + "wrong",
			body[:i] + body[i+1:i+2] + body[i:i+1] + body[i+2:]:             position + "swapped",
			body[:i] + body[i+1:]:                                           "has 57 characters",
		} {
			if mistyped == body {
				continue
			}
			if _, err := ParseEscrowKeys(retype(escrowKeyPrefix + mistyped)); err == nil || !strings.Contains(err.Error(), want) {
				t.Fatalf("%s instead of %s: got %v, want %q", mistyped, body, err, want)
			}
		}
	}
}

// A key that is returned was in the text, and an error quotes none of it.
func FuzzParseEscrowKeys(f *testing.F) {
	key := generateKey(f)
	f.Add(FormatEscrowKey(key))
	f.Add("# public key\n" + key.String() + "\n\uFEFF" + key.String())
	f.Add(key.String()[:40] + "\nAGE-PLUGIN-X\n-----BEGIN")
	f.Fuzz(func(t *testing.T, text string) {
		found, err := ParseEscrowKeys(text)
		if (err == nil) == (len(found) == 0) {
			t.Fatalf("got %d keys and error %v", len(found), err)
		}
		if err != nil && strings.Contains(err.Error(), key.String()[len(escrowKeyPrefix):][:8]) {
			t.Errorf("the error quotes the key: %v", err)
		}
		compact := strings.ToUpper(strings.Join(strings.Fields(strings.ReplaceAll(string(textfile.Plain([]byte(text))), "\uFEFF", "")), ""))
		for _, k := range found {
			if !strings.Contains(compact, k.String()) {
				t.Errorf("a key was invented from %q", text)
			}
		}
	})
}
