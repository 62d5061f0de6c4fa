package fsm

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// This file reports who had access in the past: removed operators, removed members, and the people who received
// files from which a DKEK can be assembled.
//
// A rebuild creates a new cluster with the same keys, so access to the previous cluster still matters. The
// queries therefore combine the cluster's own tables with the records that it took over from the previous
// cluster (see [InheritedRecord]).

// initialOperatorSet is the number of the operator set with which a cluster is created. Each change of the
// operators or the policy adds a set with the next number.
const initialOperatorSet = 1

// RemovedOperators returns the past operators of this cluster and of those that it was rebuilt from, except
// those whose public key belongs to a current operator. A public key appears once for each name that it had.
func (v *View) RemovedOperators() []Operator {
	all := v.operatorsSince(initialOperatorSet)
	for r := range v.inheritedRecords {
		if r.Operator != nil {
			all = appendUniqueOperator(all, *r.Operator)
		}
	}
	return slices.DeleteFunc(all, func(o Operator) bool {
		_, isOperator := v.Operator(o.Fingerprint())
		return isOperator
	})
}

// operatorsSince returns the distinct operators of the operator set numbered firstSet and of all later sets.
func (v *View) operatorsSince(firstSet uint64) (all []Operator) {
	for record := range v.OperatorChanges(firstSet) {
		for _, o := range record.Set.Operators {
			all = appendUniqueOperator(all, o)
		}
	}
	return all
}

// appendUniqueOperator appends o unless list has an operator with the same name and public key.
func appendUniqueOperator(list []Operator, o Operator) []Operator {
	same := func(p Operator) bool { return p.Name == o.Name && slices.Equal(p.Public, o.Public) }
	if slices.ContainsFunc(list, same) {
		return list
	}
	return append(list, o)
}

// RemovedNodeKeys returns the last node keys of the members that were removed from this cluster or from one that
// it was rebuilt from.
func (v *View) RemovedNodeKeys() (keys []dkek.Fingerprint) {
	for r := range v.inheritedRecords {
		if r.RemovedMember != (dkek.Fingerprint{}) {
			keys = append(keys, r.RemovedMember)
		}
	}
	for removed := range v.RemovedMembers() {
		keys = append(keys, removed.Fingerprint)
	}
	return keys
}

// DKEKFiles describes the files that one escrow or export ceremony wrote. The DKEK can be assembled from them
// outside the cluster. An escrow's files hold shares for named people. An export's files hold partials: values that
// nodes compute from their shares, and whose XOR is the DKEK.
type DKEKFiles struct {
	Ceremony   CeremonyID `cbor:"1,keyasint"`
	Time       int64      `cbor:"2,keyasint"`           // in Unix milliseconds
	KCV        dkek.KCV   `cbor:"3,keyasint"`           // key check value that identifies the DKEK
	Unfinished bool       `cbor:"4,keyasint,omitempty"` // the ceremony did not succeed, so files may be missing

	// Threshold is how many of People are needed to assemble the DKEK. Both fields are empty for an export.
	Threshold int           `cbor:"5,keyasint,omitempty"`
	People    []dkek.Person `cbor:"6,keyasint,omitempty"`

	// Operators lists the operators, at the time of the escrow or later, who have the name of one of People.
	// A comparison with the current operators shows which of those people have been removed since.
	Operators []Operator `cbor:"7,keyasint,omitempty"`
}

// withMatchingOperators returns a copy of f. Each of the given operators whose name is in f.People is added
// to the copy's Operators.
func (f DKEKFiles) withMatchingOperators(operators []Operator) DKEKFiles {
	f.Operators = slices.Clone(f.Operators)
	for _, o := range operators {
		if slices.ContainsFunc(f.People, func(p dkek.Person) bool { return p.Name == o.Name }) {
			f.Operators = appendUniqueOperator(f.Operators, o)
		}
	}
	return f
}

// InheritedFiles returns the escrows and exports of the clusters that this one was rebuilt from, oldest first.
func (v *View) InheritedFiles() (all []DKEKFiles) {
	for r := range v.inheritedRecords {
		if r.Files != nil {
			all = append(all, r.Files.withMatchingOperators(v.operatorsSince(initialOperatorSet)))
		}
	}
	slices.SortStableFunc(all, func(a, b DKEKFiles) int { return cmp.Compare(a.Time, b.Time) })
	return all
}

// mayHaveWrittenFiles reports whether c is an escrow or export that may have produced a file. Even a ceremony
// that has recorded no file counts, once a node has dealt or released a share for it.
func (c *Ceremony) mayHaveWrittenFiles() bool {
	writesFiles := c.Kind == CeremonyEscrow || c.Kind == CeremonyExport
	hasProgress := len(c.Dealings) > 0 || len(c.Releases) > 0 || len(c.Files) > 0
	return writesFiles && hasProgress
}

// DKEKFiles returns [View.InheritedFiles], followed by this cluster's escrows and exports that may have produced
// a file. Ceremonies that have been evicted from the state are missing, although nodes may have local records
// of them.
func (v *View) DKEKFiles() []DKEKFiles {
	all := v.InheritedFiles()
	for c := range v.CeremoniesExceptKeyUses() {
		if !c.mayHaveWrittenFiles() {
			continue
		}
		req, err := parseCeremonyRequest(c.Open) // Open is the encoded request
		if err != nil {
			continue // unreachable: the request was parsed when the ceremony was opened
		}
		files := DKEKFiles{
			Ceremony:   c.ID,
			Time:       cmp.Or(c.ClosedAt, c.Time), // when it was closed, or else opened
			KCV:        req.Source.KCV,
			Unfinished: c.Outcome != OutcomeSuccess,
		}
		if escrow := req.Escrow; escrow != nil {
			files.Threshold = escrow.Plan.Threshold
			for _, p := range escrow.People {
				files.People = append(files.People, dkek.Person{Name: p.Name, Recipient: p.Recipient})
			}
		}
		operatorSetAtRequest := req.Govern.Number
		all = append(all, files.withMatchingOperators(v.operatorsSince(operatorSetAtRequest)))
	}
	return all
}
