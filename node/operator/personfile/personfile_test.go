package personfile

import (
	"crypto/ed25519"
	"crypto/x509"
	"errors"
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testage"
)

func example(t testing.TB) Person {
	public, errKey := x509.MarshalPKIXPublicKey(ed25519.NewKeyFromSeed(make([]byte, 32)).Public())
	identity, err := testage.GenerateIdentity()
	if err := errors.Join(errKey, err); err != nil {
		t.Fatal(err)
	}
	return Person{Name: "alice", Public: public, Recipient: identity.Recipient().String()}
}

func TestFilesSurviveEditors(t *testing.T) {
	p, random := example(t), rand.New(rand.NewPCG(1, 2))
	oneOf := func(texts ...string) string { return texts[random.IntN(len(texts))] }
	for range 100 {
		text := oneOf("", "\uFEFF")
		for line := range strings.Lines(string(p.Encode())) {
			text += oneOf("", "  ", "\t") + strings.TrimSpace(line) + oneOf("\n", "\r\n", "\r", " \n")
		}
		if got, err := Parse([]byte(text)); !reflect.DeepEqual(got, p) {
			t.Fatalf("%q is read as %v, %v", text, got, err)
		}
	}
}

func TestAmbiguousAndIncompleteFilesAreRefused(t *testing.T) {
	p := example(t)
	text := string(p.Encode())
	for what, wrong := range map[string]string{
		"two people":     text + text,
		"two recipients": text + recipientLabel + example(t).Recipient,
		"no recipient":   strings.Replace(text, recipientLabel, "#", 1),
		"mistyped":       strings.Replace(text, p.Recipient, p.Recipient[:50]+"qqqqqqqqqqqq", 1),
		"no name":        strings.TrimPrefix(text, "# alice\n"),
		"cut off":        text[:len(text)-30],
	} {
		if _, err := Parse([]byte(wrong)); err == nil {
			t.Errorf("%s: accepted", what)
		}
	}
}

func FuzzParse(f *testing.F) {
	f.Add(example(f).Encode())
	f.Fuzz(func(t *testing.T, content []byte) {
		if p, err := Parse(content); err == nil {
			if again, err := Parse(p.Encode()); !reflect.DeepEqual(again, p) {
				t.Fatalf("%v becomes %v, %v", p, again, err)
			}
		}
	})
}
