package keys

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

// FuzzSplitVersion: a name is never mistaken for a version or the other way round.
func FuzzSplitVersion(f *testing.F) {
	for _, seed := range []string{"k", "k@1", "k@", "@1", "k@0001", "k@1@2", "k@18446744073709551617"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, ref string) {
		name, version, err := SplitVersion(ref)
		if err != nil {
			return
		}
		if strings.Contains(name, "@") || (version == 0) != !strings.Contains(ref, "@") || version > 999_999 {
			t.Fatalf("%q is %q version %d", ref, name, version)
		}
	})
}

func FuzzUseAnswers(f *testing.F) {
	localtest.FuzzAnswers(f, nil, ForwardResponse{Output: []byte{1}, InputError: "input"})
}
