package fsm

import (
	"maps"
	"slices"
)

// CeremonyKind says what a ceremony is for.
type CeremonyKind uint8

const (
	CeremonyCreate    CeremonyKind = 1  // deal the DKEK and provision every device
	CeremonyProvision CeremonyKind = 2  // put the DKEK into one device
	CeremonyReshare   CeremonyKind = 3  // deal the shares again
	CeremonyGovern    CeremonyKind = 4  // change the operators or the policy
	CeremonyDrill     CeremonyKind = 5  // prove shares and blobs with a scratch device
	CeremonyEscrow    CeremonyKind = 6  // deal shares of the DKEK to people, into files
	CeremonyExport    CeremonyKind = 7  // each of t holders writes its partial into a file
	CeremonyKeyImport CeremonyKind = 8  // import private keys that are not wrapped under the DKEK
	CeremonyKeyExport CeremonyKind = 9  // hand out one wrapped key
	CeremonyKeyUse    CeremonyKind = 10 // permit what a key's rule demands approvals for
	CeremonyKeyRule   CeremonyKind = 11 // change the rule of a key
	CeremonyChange    CeremonyKind = 12 // permit one change that dual control demands approvals for
	CeremonyRewrap    CeremonyKind = 13 // wrap every key under the DKEK that has replaced the former one
	CeremonyKeyPolicy CeremonyKind = 14 // change the clients or the copies of a key
)

// CeremonyKinds returns all kinds of ceremony that this build knows, in ascending order.
func CeremonyKinds() []CeremonyKind { return slices.Sorted(maps.Keys(ceremonyKinds)) }

func (k CeremonyKind) String() string { return k.row().name }

// row returns the kind's row of the table, or unknownCeremonyKind.
func (k CeremonyKind) row() *ceremonyKindRow {
	if row, ok := ceremonyKinds[k]; ok {
		return row
	}
	return unknownCeremonyKind
}

// dealsSharing reports whether ceremonies of this kind deal a new sharing to the nodes.
func (k CeremonyKind) dealsSharing() bool { return k.row().shares == toNewHolders }

// shareFlow says where the shares of a ceremony go.
type shareFlow int

const (
	noShares     shareFlow = iota
	toNewHolders           // the dealers of the plan deal a new sharing
	toOneNode              // any t holders send theirs to the one recipient
	toHosts                // any t holders send theirs to recipients that combine them in memory
	toFiles                // the holders that the Open names give theirs for files; there is no recipient
)

// ceremonyKindRow describes a kind of ceremony. Each row has name, since, open, and either enact or succeeded.
type ceremonyKindRow struct {
	name  string
	since uint64 // the command version that introduced the kind
	// The Open must have the required fields, may have the optional ones, and has no other of openFields.
	required, optional openField
	shares             shareFlow

	// alwaysOperators says that a key's rule adds its approvers to the k operators, and never replaces them.
	alwaysOperators bool
	// outlivesOpener says that only the approvers' signatures count, so that any node can go on without the opener.
	outlivesOpener bool
	// holdersGiveUp says that the holders keep a part of the ceremony only in memory: see [Ceremony.MayGiveUp].
	holdersGiveUp bool
	// ownLimitSince is the command version from which [MaxOpenCeremonies] does not count the kind; 0: never.
	ownLimitSince uint64

	// validate checks the kind's own fields at a command version, without the state.
	validate func(o *Open, version uint64) *Error
	// open checks an Open against the state, and completes the ceremony's new row.
	open func(*txn, *Open, *Ceremony) *Error
	// facts describe an Open in audit records.
	facts func(*txn, *Open) facts
	// barsVeto reports whether one person's denial must not end the ceremony, while the others can still approve.
	barsVeto func(t *txn, o *Open, denier Operator) bool
	// enact carries the ceremony out with its last approval, and closes it.
	enact func(*txn, *Open, *Ceremony) *Error
	// succeeded checks that a member may close the ceremony as a success.
	succeeded func(*txn, *Ceremony) *Error
	// mayFail checks that the ceremony can still be given up.
	mayFail func(*txn, *Ceremony) *Error
	// onSuccess runs after the ceremony was closed as a success.
	onSuccess func(t *txn, c *Ceremony, detail string)
	// class replaces classByApproval for a kind of which fewer than k operators can make many.
	class func(*Ceremony) class
}

var unknownCeremonyKind = &ceremonyKindRow{name: "unknown", since: 1}

// ceremonyKinds has a row for each kind. It is set in init because the functions in it read it.
var ceremonyKinds map[CeremonyKind]*ceremonyKindRow

func init() {
	ceremonyKinds = map[CeremonyKind]*ceremonyKindRow{
		CeremonyCreate: {
			name: "create", since: 1, required: fieldPlan, shares: toNewHolders, holdersGiveUp: true,
			validate:  (*Open).checkSharing,
			open:      (*txn).openCreate,
			succeeded: (*txn).sharingVerified,
		},
		CeremonyProvision: {
			name: "provision", since: 1, optional: fieldSuccessor | fieldAcceptOutage, shares: toOneNode,
			open:      (*txn).openProvision,
			succeeded: (*txn).recipientReported,
		},
		CeremonyReshare: {
			name: "reshare", since: 1, required: fieldPlan, optional: fieldCites | fieldAcceptOutage,
			shares: toNewHolders, holdersGiveUp: true,
			validate:  (*Open).checkSharing,
			open:      (*txn).openReshare,
			facts:     (*txn).rekeyFacts,
			succeeded: (*txn).sharingVerified,
		},
		CeremonyGovern: {
			name: "govern", since: 1, required: fieldProposal, ownLimitSince: approvalsWin,
			open:     (*txn).openGovern,
			facts:    (*txn).governFacts,
			barsVeto: (*txn).removesOperator,
			enact:    (*txn).govern,
		},
		CeremonyDrill: {
			name: "drill", since: 1, optional: fieldSample, shares: toOneNode,
			open:      (*txn).openProvision,
			succeeded: (*txn).recipientReported,
		},
		CeremonyEscrow: {
			name: "escrow", since: 2, required: fieldEscrow, optional: fieldAllowCollection,
			shares: toFiles, holdersGiveUp: true,
			validate:  (*Open).checkEscrow,
			open:      (*txn).openEscrow,
			succeeded: (*txn).escrowed,
			mayFail:   (*txn).escrowIncomplete,
		},
		CeremonyExport: {
			name: "export", since: 2, required: fieldQuorum, shares: toFiles,
			open:      (*txn).openExport,
			succeeded: (*txn).allWritten,
		},
		CeremonyKeyImport: {
			name: "key-import", since: PrivateImportSince, required: fieldImport, shares: toOneNode,
			alwaysOperators: true,
			validate:        (*Open).checkImport,
			open:            (*txn).openKeyImport,
			facts:           func(_ *txn, o *Open) facts { return o.importFacts() },
			succeeded:       (*txn).allImported,
			class:           (*Ceremony).importClass,
		},
		CeremonyKeyExport: {
			name: "key-export", since: 2, required: fieldExport, alwaysOperators: true,
			open:      (*txn).openKeyExport,
			facts:     (*txn).keyExportFacts,
			succeeded: (*txn).mayHandOut,
			onSuccess: (*txn).handedOut,
		},
		CeremonyKeyUse: {
			name: "key-use", since: rulesSince, required: fieldUse, outlivesOpener: true, ownLimitSince: 1,
			validate:  func(o *Open, _ uint64) *Error { return o.Use.checkForm() },
			open:      (*txn).openKeyUse,
			facts:     func(_ *txn, o *Open) facts { return o.Use.facts() },
			succeeded: (*txn).closedByUse,
			class:     func(*Ceremony) class { return classUse },
		},
		CeremonyKeyRule: {
			name: "key-rule", since: rulesSince, required: fieldChange, outlivesOpener: true,
			open:     (*txn).openKeyRule,
			facts:    func(_ *txn, o *Open) facts { return o.Change.Rule.facts() },
			barsVeto: (*txn).removesApprover,
			enact:    (*txn).changeRule,
		},
		CeremonyChange: {
			name: "change", since: dualControlSince, required: fieldPermit, outlivesOpener: true, ownLimitSince: 1,
			validate:  func(o *Open, version uint64) *Error { return o.Permit.checkForm(version) },
			open:      (*txn).openChange,
			facts:     func(t *txn, o *Open) facts { return t.permitFacts(o.Permit) },
			succeeded: (*txn).closedByUse,
			class:     (*Ceremony).changeClass,
		},
		CeremonyRewrap: {
			name: "rewrap", since: RekeySince, required: fieldRewrap, shares: toHosts,
			open:      (*txn).openRewrap,
			facts:     (*txn).rewrapFacts,
			succeeded: (*txn).allRewrapped,
			onSuccess: func(t *txn, _ *Ceremony, _ string) { t.endRewrap() },
		},
		CeremonyKeyPolicy: {
			name: "key-policy", since: KeyPolicySince, required: fieldKeyPolicy,
			alwaysOperators: true, outlivesOpener: true,
			validate: func(o *Open, version uint64) *Error { return o.KeyPolicy.checkForm(version) },
			open:     (*txn).openKeyPolicy,
			facts:    (*txn).keyPolicyChangeFacts,
			enact:    (*txn).changeKeyPolicy,
		},
	}
}
