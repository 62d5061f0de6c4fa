package draft

import (
	"reflect"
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
