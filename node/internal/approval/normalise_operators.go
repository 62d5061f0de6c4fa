package approval

import (
	"bytes"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
)

// NormaliseOperators returns a caller's list of operators as the state takes it: each key in its standard form, in
// the order of their fingerprints.
func NormaliseOperators(given []fsm.Operator) []fsm.Operator {
	operators := slices.Clone(given)
	for i := range operators {
		operators[i].Public = publickey.Standard(operators[i].Public)
	}
	slices.SortFunc(operators, func(a, b fsm.Operator) int {
		x, y := a.Fingerprint(), b.Fingerprint()
		return bytes.Compare(x[:], y[:])
	})
	return operators
}
