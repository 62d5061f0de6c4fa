package drivers

import (
	"maps"
	"os"
	"testing"
)

func TestSecretSourcesListsWhatAStartReads(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(dir+"/old.seal", nil, 0o600); err != nil {
		t.Fatal(err)
	}
	for uri, want := range map[string]map[string]string{
		"soft:" + dir + "/new": {},
		"soft:" + dir + "/old": {"the device's seal-source": "file:" + dir + "/old.seal"},
		"soft:" + dir + "/old?seal-source=fd:3&pin-source=file:/pin&so-pin-source=prompt": {
			"the device's seal-source": "fd:3", "pin-source": "file:/pin",
		},
		"soft:?memory": {},
		"nonsense":     {},
	} {
		if got := SecretSources(uri); !maps.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", uri, got, want)
		}
	}
}
