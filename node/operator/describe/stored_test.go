package describe

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

func TestStoredTextsAreDescribedAndUsersTextsAreNot(t *testing.T) {
	detail := func(outcome, text string) string { return CeremonyDetail(api.Ceremony{Outcome: outcome, Detail: text}) }
	for _, c := range []struct{ got, want string }{
		{Warning(api.TopicWeakness, "a: "+phrase.SealBesideDevice),
			"a: the seal secret is stored next to the device file, so stealing that disk reveals the DKEK"},
		{Weakness(safety.SealOnDataDisk + "x"), "stored on the data disk, so stealing the disk reveals x"},
		{Weakness(safety.SealDiskReveals + "x"), "stealing the data disk reveals x"},
		{Warning(api.TopicAudit, phrase.SealBesideDevice), phrase.SealBesideDevice},
		{detail("void", voidByRecovery), "cancelled by a recovery of the cluster"},
		{detail("void", "it takes shares of epoch 2, and those of epoch 3 came into force: open it again"),
			"the shares that it needs (epoch 2) were replaced (epoch 3); run the command again"},
		{detail("denied", voidByRecovery), voidByRecovery},
		{Intention("replace node b (options 0123abcd)"), "replace node b"},
		{Intention("apply 0123456789abcdef0123456789abcdef"), "apply a file"},
		{Intention("apply the fix (options vary)"), "apply the fix (options vary)"},
	} {
		if c.got != c.want {
			t.Errorf("got %q, want %q", c.got, c.want)
		}
	}
}
