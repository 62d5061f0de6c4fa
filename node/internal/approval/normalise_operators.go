package approval

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
)

// InitialApprovals returns how many of a new cluster's operators must approve a ceremony, if its creator has requested
// the given number. Zero selects the default: two, unless there is only one operator.
func InitialApprovals(operators, requested int) int {
	if requested > 0 {
		return requested
	}
	if operators > 1 {
		return 2
	}
	return 1
}

// NormaliseOperators returns a copy of a user-supplied list of operators in the form that the state
// machine requires. Each public key is converted to its standard encoding (see [publickey.NormaliseSPKI]),
// and the list is sorted by the keys' fingerprints. Invalid keys are left for the state machine to
// reject.
func NormaliseOperators(operators []fsm.Operator) []fsm.Operator {
	normalised := slices.Clone(operators)
	for i := range normalised {
		normalised[i].Public = publickey.NormaliseSPKI(normalised[i].Public)
	}
	slices.SortFunc(normalised, func(a, b fsm.Operator) int {
		x, y := a.Fingerprint(), b.Fingerprint()
		return bytes.Compare(x[:], y[:])
	})
	return normalised
}
