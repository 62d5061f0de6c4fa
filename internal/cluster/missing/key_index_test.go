package missing

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestADestroyedVersionIsRecognisedByItsMaterial(t *testing.T) {
	index := newKeyIndex()
	index.addKey(&fsm.Key{Name: "k"})
	index.addVersion(&fsm.Version{N: 1, State: fsm.Destroyed, Material: fsm.Material{Check: []byte("destroyed")}})
	for check, want := range map[string]bool{"destroyed": true, "another": false} {
		v := &fsm.Version{N: 1, State: fsm.Enabled, Material: fsm.Material{Check: []byte(check)}}
		if isFound := index.find("k", v, versionIDs("k", v)) != nil; isFound != want {
			t.Errorf("%s: found is %v", check, isFound)
		}
	}
}
