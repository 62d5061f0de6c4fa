package apiform

import (
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// DKEKFiles converts the record of an escrow or export of the DKEK. A recipient is listed in FormerOperators if one
// of the operator keys recorded under their name is missing from the current operator set.
func DKEKFiles(f fsm.DKEKFiles, current fsm.OperatorSet) api.DKEKFiles {
	recipients, removed := map[string]string{}, map[string]bool{}
	for _, p := range f.People {
		recipients[p.Name] = p.Recipient
	}
	for _, o := range f.Operators {
		if _, isCurrent := current.Find(o.Fingerprint()); !isCurrent && recipients[o.Name] != "" {
			removed[o.Name] = true
		}
	}
	return api.DKEKFiles{
		Ceremony: f.Ceremony.String(), At: time.UnixMilli(f.Time).UTC(), KCV: f.KCV.String(), Threshold: f.Threshold,
		People: slices.Sorted(maps.Keys(recipients)), Recipients: recipients, Unfinished: f.Unfinished,
		FormerOperators: slices.Sorted(maps.Keys(removed)),
	}
}
