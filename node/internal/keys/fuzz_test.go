package keys

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

// FuzzSplitVersion: a name is never mistaken for a version or the other way round.
func FuzzSplitVersion(f *testing.F) {
	for _, seed := range []string{"k", "k@1", "k@", "@1", "k@0001", "k@1@2", "k@999999999", "k@18446744073709551617"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, ref string) {
		name, version, err := SplitVersion(ref)
		if err != nil {
			return
		}
		hasVersion := strings.Contains(ref, "@")
		if strings.Contains(name, "@") || (version != 0) != hasVersion || version > fsm.MaxKeyVersionNumber {
			t.Fatalf("%q is %q version %d", ref, name, version)
		}
	})
}

func FuzzUseAnswers(f *testing.F) {
	localtest.FuzzResponses(f, nil, ForwardResponse{Output: []byte{1}, InputError: "input"})
}
