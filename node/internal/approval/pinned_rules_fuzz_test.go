package approval

import (
	"crypto/sha256"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A file of a pinned rule is read whole or refused, and a changed byte is noticed.
func FuzzPinnedRule(f *testing.F) {
	seed, err := local.WireEncoder.Marshal(pinnedRule{Chain: []fsm.RuleRecord{{Name: "k", Number: 1, Rule: fsm.KeyRule{Approvals: 2}}}})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(seed)
	f.Add([]byte{0xa0})
	f.Fuzz(func(t *testing.T, content []byte) {
		sum := sha256.Sum256(content)
		file := append(content[:len(content):len(content)], sum[:]...)
		pinned, err := parsePinnedRule(file)
		if err != nil {
			return
		}
		if pinned.latest() == nil {
			t.Fatal("a file without a rule is read")
		}
		file[len(content)/2]++
		if _, err := parsePinnedRule(file); err == nil {
			t.Fatal("a changed file is read")
		}
	})
}
