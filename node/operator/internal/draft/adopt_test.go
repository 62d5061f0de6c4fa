package draft

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestKeysAreNamedAfterTheirLabels(t *testing.T) {
	names, long := keyNames{}, strings.Repeat("x", 112)
	for _, card := range [][]struct{ label, key, want string }{{
		{"tls", "a", "tls-1-1"}, {"TLS", "b", "tls-2"}, {"tls-1", "c", "tls-1"}, {"", "d", "key-4"}, {"鍵", "e", "key-5"},
		{"../Root CA (2019)", "f", "root-ca-2019"}, {long + long, "g", long}, {"db/x", "h", "db/x"}, {"db/x", "h", ""},
	}, {
		{"on a second card", "a", ""}, {"db/x", "i", "db/x-2"},
	}} {
		var objects []api.CardObject
		for i, o := range card {
			objects = append(objects, api.CardObject{Slot: uint32(i + 1), Label: o.label, Fingerprint: o.key})
		}
		for i, o := range names.assign(objects) {
			if o.Name != card[i].want {
				t.Errorf("%q is named %q, want %q", o.Label, o.Name, card[i].want)
			}
		}
	}
}

func TestTheFirstKeyOwnsAnIDOrLabel(t *testing.T) {
	objects := keyNames{}.assign([]api.CardObject{
		{Slot: 1, Label: "stays", Obstacle: "weak"},
		{Slot: 2, Label: "A", Fingerprint: "a"},
		{Slot: 3, Label: "B", Fingerprint: "b"},
	})
	got := identityOwners{}.assign(objects, [][]byte{{7}, {7}, {7}})
	if len(got) != 1 || got[0] != `key b will lose the PKCS #11 ID "07": key a already uses it; update any application that finds the key by that value` {
		t.Errorf("warnings %q", got)
	}
	earlierCard := identityOwners{{Key: "pkcs11.label", Value: "a"}: "a-1"}
	got = earlierCard.assign(objects, [][]byte{{1}, {2}, {3}})
	if len(got) != 1 || !strings.Contains(got[0], `"a" is already used by key a-1`) {
		t.Errorf("warnings for a name that is another key's label: %q", got)
	}
}
