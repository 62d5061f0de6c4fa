package draft

import (
	"reflect"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestImportedClassesFollowAConversion(t *testing.T) {
	keys := backupKeys{byClass: map[keyClass][]string{{"aes-256", "card"}: {"a@1"}, {"ed25519", "card"}: {"b@1"}}}
	before, after := keys.importedClasses([]api.Device{
		{Name: "temp", Types: []string{"aes-256"}, BlobKinds: []string{"card", "token"}},
		{Name: "node-a", Types: []string{"aes-256"}, BlobKinds: []string{"token"}},
	})
	want := func(kind string) []api.KeyClass {
		return []api.KeyClass{{Type: "aes-256", BlobKind: kind, Versions: 1}}
	}
	if !reflect.DeepEqual(before, want("card")) || !reflect.DeepEqual(after, want("token")) {
		t.Errorf("before %+v, after %+v", before, after)
	}
}

func TestReviewReportsAConversion(t *testing.T) {
	types := []string{"aes-256"}
	keys := backupKeys{byClass: map[keyClass][]string{
		{"aes-256", "pkcs11"}: {"a@1"}, {"aes-256", "smartcard-hsm"}: {"b@1"},
	}}
	var r rebuilder
	err := r.checkLosses(&keys, []api.Device{
		{Name: "token", Types: types, BlobKinds: []string{"pkcs11"}},
		{Name: "card-1", Types: types, BlobKinds: []string{"smartcard-hsm"}},
		{Name: "card-2", Types: types, BlobKinds: []string{"smartcard-hsm"}},
		{Name: "soft", Types: types, BlobKinds: []string{"smartcard-hsm", "pkcs11"}},
	})
	got := strings.Join(r.local.Warnings, "\n")
	for _, want := range []string{
		"will convert", "a@1 (aes-256) from the format pkcs11 to smartcard-hsm",
		"only card-1, card-2, soft can hold a@1 (aes-256, format smartcard-hsm)",
	} {
		if err != nil || strings.Count(got, want) != 1 {
			t.Errorf("want %q once; got error %v and warnings:\n%s", want, err, got)
		}
	}
}
