package model

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

var twoLiars = Rekey{Liars: NodesOf(1, 2), Backups: true}

func TestModelOfARekey(t *testing.T) {
	testtier.Long(t)
	holds(t, &Rekey{Liars: NodesOf(2), Backups: true, Adoptions: true})
	holds(t, &Rekey{Liars: NodesOf(2), Losses: 1, Removals: 2, Adoptions: true})
	holds(t, &Rekey{Losses: 1, Backups: true})
	holds(t, &twoLiars)
	holds(t, &LyingRekey{Sharings: 2})
}

func TestModelOfARekeyWithEverything(t *testing.T) {
	testtier.Release(t)
	holds(t, &Rekey{Liars: NodesOf(2), Losses: 2, Removals: 2, Backups: true, Adoptions: true})
	holds(t, &LyingRekey{Sharings: 3})
}

func TestModelOfARekeyWithoutARule(t *testing.T) {
	testtier.Long(t)
	with := func(f Fault, m Rekey) []Property { m.Fault = f; return broken(&m) }
	for name, test := range map[string]struct {
		found []Property
		want  Property
	}{
		"EraseAtDeal":     {with(EraseAtDeal, Rekey{}), KeysSurvive},
		"RemoveWhileDue":  {with(RemoveWhileDue, Rekey{Losses: 1, Removals: 2}), KeysSurvive},
		"RestoreRetired":  {with(RestoreRetired, Rekey{Backups: true}), KeysSurvive},
		"RetireUntried":   {with(RetireUntried, twoLiars), KeysSurvive},
		"EraseUnsigned":   {with(EraseAtDeal, Rekey{}), ErasedLast},
		"DropUnchecked":   {with(DropUnchecked, Rekey{}), ErasedLast},
		"AdoptUnchecked":  {with(AdoptUnchecked, Rekey{Adoptions: true}), ErasedLast},
		"RestoreUndoes":   {with(RestoreUndoes, Rekey{Backups: true}), NewKeysNew},
		"MakeInOldDevice": {with(MakeInOldDevice, Rekey{}), NewKeysNew},
		"WriteOnce":       {with(WriteOnce, Rekey{Liars: NodesOf(2)}), Progress},
		"NeverAdopt":      {with(NeverAdopt, Rekey{Adoptions: true}), Progress},
		"KeepNamedOnly":   {broken(&LyingRekey{2, KeepNamedOnly}), HonestDurable},
		"RetireUnsigned":  {broken(&LyingRekey{2, RetireUnsigned}), HonestDurable},
	} {
		if !slices.Contains(test.found, test.want) {
			t.Errorf("%s: not violated without this rule: %q; violated: %q", name, test.want, test.found)
		}
	}
}
