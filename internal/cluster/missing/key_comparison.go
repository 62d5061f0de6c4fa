package missing

import (
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// A keyComparison compares the keys of one piece of evidence with those of the state. Its add methods are the
// callbacks of a [keyScanner]. They run before a backup has been verified, so the results are only collected.
type keyComparison struct {
	index *keyIndex // the state's keys
	kcv   dkek.KCV  // the state's DKEK

	keys        map[fsm.KeyID]*keySummary   // the keys of the evidence
	counterpart map[*keySummary]*keySummary // for each of those, the state's key with a version in common
	missing     []missingVersion
	withdrawn   []withdrawnVersion
}

// A missingVersion is a live version that only the evidence has.
type missingVersion struct {
	key    *keySummary
	number uint64
	state  fsm.VersionState
	ids    []versionID
	kcv    dkek.KCV // the state's DKEK if that wraps the version, and otherwise the DKEK that does
}

// A withdrawnVersion is a version of the state that the evidence has disabled or deleted.
type withdrawnVersion struct {
	*indexedVersion
	later fsm.VersionState
}

func (s State) newKeyComparison() (*keyComparison, error) {
	index, err := s.keys()
	if err != nil {
		return nil, fmt.Errorf("read the keys of %s: %w", s.Name, err)
	}
	return &keyComparison{
		index: index, kcv: s.KCV,
		keys: map[fsm.KeyID]*keySummary{}, counterpart: map[*keySummary]*keySummary{},
	}, nil
}

func (k *keyComparison) addKey(key *fsm.Key) {
	k.keys[key.ID] = &keySummary{name: key.Name, clients: key.Policy.Clients}
}

func (k *keyComparison) addVersion(v *fsm.Version) {
	key := k.keys[v.Key]
	if key == nil {
		return // possible only in a forged backup
	}
	ids := versionIDs(key.name, v)
	own := k.index.find(key.name, v, ids)
	if own == nil {
		kcv := v.Material.KCV
		if v.BlobUnder(k.kcv) != nil {
			kcv = k.kcv
		}
		if v.State.Live() {
			k.missing = append(k.missing, missingVersion{key: key, number: v.N, state: v.State, ids: ids, kcv: kcv})
		}
		return
	}

	k.counterpart[key] = own.key
	// The states are numbered from enabled to destroyed. One that is pending deletion has nothing left to withdraw.
	if own.state < fsm.Pending && v.State > own.state {
		k.withdrawn = append(k.withdrawn, withdrawnVersion{own, v.State})
	}
}
