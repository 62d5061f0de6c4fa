package apiform

import (
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// DKEKFiles converts the record of an escrow or export, the ceremonies that write files from which the DKEK can be
// assembled outside the cluster.
//
// An escrow encrypts a share to each of f.People, who still have their files after they cease to be operators.
// f.Operators records the operator keys that have had their names. A person is listed in FormerOperators if one of
// those keys is missing from the current operator set.
func DKEKFiles(f fsm.DKEKFiles, current fsm.OperatorSet) api.DKEKFiles {
	recipients, removed := map[string]string{}, map[string]bool{}
	for _, p := range f.People {
		recipients[p.Name] = p.Recipient // the person's public encryption key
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
