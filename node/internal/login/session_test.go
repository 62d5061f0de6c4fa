package login

import (
	"crypto/ed25519"
	"math"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func tokenOf(t testing.TB, s statement) string {
	signed, err := fsm.SignStatement(ed25519.NewKeyFromSeed(make([]byte, 32)), fsm.DomainSession, &s)
	if err != nil {
		t.Fatal(err)
	}
	return encodeSession(signed)
}

func TestASessionHasOneSpelling(t *testing.T) {
	draw := rand.New(rand.NewPCG(1, 2))
	for size := range maxSubjectLen + 1 {
		want := statement{Incarnation: draw.Uint64(), Index: draw.Uint64(), Ends: draw.Int64()}
		want.Subject = strings.Repeat("s", size)
		token := tokenOf(t, want)
		if got, _ := parseSession(token); got == nil || *got != want {
			t.Fatalf("%+v is read as %+v", want, got)
		}
		at := draw.IntN(len(token))
		others := []string{token[:at], token[:at] + "\n" + token[at:], token[5:], token + "=", token + "AA"}
		for i, other := range others {
			if got, _ := parseSession(other); got != nil {
				t.Fatalf("size %d: change %d at %d is accepted", size, i, at)
			}
		}
	}
	if got, _ := parseSession(tokenOf(t, statement{Subject: strings.Repeat("s", maxTokenSize)})); got != nil {
		t.Error("a long session is accepted")
	}
}

func TestTheCacheOfSessionsIsBounded(t *testing.T) {
	cache := &New(nil, JWKS{}).sessions
	for i := range 2 * maxCachedSessions {
		hash := dkek.Hash{byte(i), byte(i >> 8)}
		cache.put(hash, &statement{})
		if _, ok := cache.get(hash); !ok || len(cache.verified) > maxCachedSessions {
			t.Fatalf("found: %t, entries: %d", ok, len(cache.verified))
		}
	}
}

func FuzzSession(f *testing.F) {
	token := tokenOf(f, statement{Subject: "app", Ends: math.MaxInt64})
	_, seed := parseSession(token)
	f.Add(token, seed.Statement)
	f.Fuzz(func(t *testing.T, text string, content []byte) {
		for _, token := range []string{text, encodeSession(fsm.Signed{Signature: seed.Signature, Statement: content})} {
			if s, _ := parseSession(token); s != nil && len(s.Subject) <= maxSubjectLen {
				if again, _ := parseSession(tokenOf(t, *s)); again == nil || *again != *s {
					t.Fatalf("%+v is read again as %+v", s, again)
				}
			}
		}
	})
}
