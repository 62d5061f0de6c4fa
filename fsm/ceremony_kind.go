package fsm

import (
	"maps"
	"slices"
)

// CeremonyKind says what a ceremony is for.
type CeremonyKind uint8

const (
	CeremonyCreate         CeremonyKind = 1  // deal the DKEK and provision every device
	CeremonyProvision      CeremonyKind = 2  // put the DKEK into one device
	CeremonyReshare        CeremonyKind = 3  // deal the shares again
	CeremonyOperatorChange CeremonyKind = 4  // change the operators or the policy
	CeremonyDrill          CeremonyKind = 5  // prove shares and blobs with a scratch device
	CeremonyEscrow         CeremonyKind = 6  // deal shares of the DKEK to people, into files
	CeremonyExport         CeremonyKind = 7  // each of t holders writes its partial into a file
	CeremonyKeyImport      CeremonyKind = 8  // import private keys that are not wrapped under the DKEK
	CeremonyKeyExport      CeremonyKind = 9  // hand out one wrapped key
	CeremonyKeyUse         CeremonyKind = 10 // permit what a key's rule demands approvals for
	CeremonyKeyRule        CeremonyKind = 11 // change the rule of a key
	CeremonyPermit         CeremonyKind = 12 // permit one change that dual control demands approvals for
	CeremonyRewrap         CeremonyKind = 13 // wrap every key under the DKEK that has replaced the former one
	CeremonyKeyPolicy      CeremonyKind = 14 // change the clients or the copies of a key
)

// CeremonyKinds returns all kinds of ceremony that this build knows, in ascending order.
func CeremonyKinds() []CeremonyKind { return slices.Sorted(maps.Keys(ceremonyKinds)) }

func (k CeremonyKind) String() string { return k.spec().name }

// spec returns the kind's row of the table, or unknownCeremonyKind.
func (k CeremonyKind) spec() *ceremonyKindSpec {
	if row, ok := ceremonyKinds[k]; ok {
		return row
	}
	return unknownCeremonyKind
}

// dealsSharing reports whether ceremonies of this kind deal a new sharing to the nodes.
func (k CeremonyKind) dealsSharing() bool { return k.spec().shareFlow == flowToNewHolders }

// shareFlow says where the shares of a ceremony go.
type shareFlow int

const (
	flowNone         shareFlow = iota
	flowToNewHolders           // the dealers of the plan deal a new sharing
	flowToOneNode              // any t holders send theirs to the one recipient
	flowToHostMemory           // any t holders send theirs to recipients that combine them in memory
	flowToFiles                // the holders that the Open names give theirs for files; there is no recipient
)

// ceremonyKindSpec describes a kind of ceremony. Each row has name, since, open, and either enact or succeeded.
type ceremonyKindSpec struct {
	name       string
	minVersion uint64 // the command version that introduced the kind
	// The Open must have the required fields, may have the optional ones, and has no other of kindSpecificFields.
	requiredFields, optionalFields requestFieldSet
	shareFlow                      shareFlow

	// alwaysNeedsOperators says that a key's rule adds its approvers to the k operators, and never replaces them.
	alwaysNeedsOperators bool
	// outlivesOpener says that only the approvers' signatures count, so that any node can go on without the opener.
	outlivesOpener bool
	// holdersMayGiveUp says that the holders keep a part of the ceremony only in memory: see [Ceremony.MayGiveUp].
	holdersMayGiveUp bool
	// separateQuotaSince is the command version from which [MaxOpenCeremonies] does not count the kind; 0: never.
	separateQuotaSince uint64

	// validate checks the kind's own fields at a command version, without the state.
	validate func(o *CeremonyRequest, version uint64) *Error
	// prepare checks an Open against the state, and completes the ceremony's new row.
	prepare func(*txn, *CeremonyRequest, *Ceremony) *Error
	// auditAttrs describe an Open in audit records.
	auditAttrs func(*txn, *CeremonyRequest) auditAttrs
	// overridesVeto reports whether one person's denial must not end the ceremony, while the others can still approve.
	overridesVeto func(t *txn, o *CeremonyRequest, denier Operator) bool
	// enact carries the ceremony out with its last approval, and closes it.
	enact func(*txn, *CeremonyRequest, *Ceremony) *Error
	// checkSuccess checks that a member may close the ceremony as a success.
	checkSuccess func(*txn, *Ceremony) *Error
	// checkFailure checks that the ceremony can still be given up.
	checkFailure func(*txn, *Ceremony) *Error
	// onSuccess runs after the ceremony was closed as a success.
	onSuccess func(t *txn, c *Ceremony, detail string)
	// retentionClass replaces classByApproval for a kind of which fewer than k operators can make many.
	retentionClass func(*Ceremony) retentionClass
}

var unknownCeremonyKind = &ceremonyKindSpec{name: "unknown", minVersion: 1}

// ceremonyKinds has a row for each kind. It is set in init because the functions in it read it.
var ceremonyKinds map[CeremonyKind]*ceremonyKindSpec

func init() {
	ceremonyKinds = map[CeremonyKind]*ceremonyKindSpec{
		CeremonyCreate: {
			name: "create", minVersion: 1, requiredFields: fieldPlan, shareFlow: flowToNewHolders, holdersMayGiveUp: true,
			validate:     (*CeremonyRequest).validateSharing,
			prepare:      (*txn).prepareCreate,
			checkSuccess: (*txn).checkSharingComplete,
		},
		CeremonyProvision: {
			name: "provision", minVersion: 1, optionalFields: fieldSuccessor | fieldAcceptOutage, shareFlow: flowToOneNode,
			prepare:      (*txn).prepareProvisionOrDrill,
			checkSuccess: (*txn).checkRecipientReported,
		},
		CeremonyReshare: {
			name: "reshare", minVersion: 1, requiredFields: fieldPlan, optionalFields: fieldCites | fieldAcceptOutage,
			shareFlow: flowToNewHolders, holdersMayGiveUp: true,
			validate:     (*CeremonyRequest).validateSharing,
			prepare:      (*txn).prepareReshare,
			auditAttrs:   (*txn).rekeyAttrs,
			checkSuccess: (*txn).checkSharingComplete,
		},
		CeremonyOperatorChange: {
			name: "govern", minVersion: 1, requiredFields: fieldProposal, separateQuotaSince: vetoOverrideSince,
			prepare:       (*txn).checkOperatorChangeRequest,
			auditAttrs:    (*txn).operatorChangeAttrs,
			overridesVeto: (*txn).removesOperator,
			enact:         (*txn).enactOperatorChange,
		},
		CeremonyDrill: {
			name: "drill", minVersion: 1, optionalFields: fieldSample, shareFlow: flowToOneNode,
			prepare:      (*txn).prepareProvisionOrDrill,
			checkSuccess: (*txn).checkRecipientReported,
		},
		CeremonyEscrow: {
			name: "escrow", minVersion: 2, requiredFields: fieldEscrow, optionalFields: fieldAllowCollection,
			shareFlow: flowToFiles, holdersMayGiveUp: true,
			validate:     (*CeremonyRequest).validateEscrow,
			prepare:      (*txn).prepareEscrow,
			checkSuccess: (*txn).checkEscrowComplete,
			checkFailure: (*txn).checkEscrowIncomplete,
		},
		CeremonyExport: {
			name: "export", minVersion: 2, requiredFields: fieldQuorum, shareFlow: flowToFiles,
			prepare:      (*txn).prepareDKEKExport,
			checkSuccess: (*txn).checkExportComplete,
		},
		CeremonyKeyImport: {
			name: "key-import", minVersion: PrivateImportSince, requiredFields: fieldKeyImport, shareFlow: flowToOneNode,
			alwaysNeedsOperators: true,
			validate:             (*CeremonyRequest).validateKeyImport,
			prepare:              (*txn).prepareKeyImport,
			auditAttrs:           func(_ *txn, o *CeremonyRequest) auditAttrs { return o.keyImportAttrs() },
			checkSuccess:         (*txn).checkAllImported,
			retentionClass:       (*Ceremony).importRetentionClass,
		},
		CeremonyKeyExport: {
			name: "key-export", minVersion: 2, requiredFields: fieldKeyExport, alwaysNeedsOperators: true,
			prepare:      (*txn).checkKeyExportRequest,
			auditAttrs:   (*txn).keyExportAttrs,
			checkSuccess: (*txn).checkKeyExportReady,
			onSuccess:    (*txn).auditKeyExport,
		},
		CeremonyKeyUse: {
			name: "key-use", minVersion: rulesSince, requiredFields: fieldKeyUse, outlivesOpener: true, separateQuotaSince: 1,
			validate:       func(o *CeremonyRequest, _ uint64) *Error { return o.Use.validate() },
			prepare:        (*txn).checkKeyUseRequest,
			auditAttrs:     func(_ *txn, o *CeremonyRequest) auditAttrs { return o.Use.auditAttrs() },
			checkSuccess:   (*txn).rejectExplicitSuccess,
			retentionClass: func(*Ceremony) retentionClass { return classClientRequest },
		},
		CeremonyKeyRule: {
			name: "key-rule", minVersion: rulesSince, requiredFields: fieldRuleChange, outlivesOpener: true,
			prepare:       (*txn).checkKeyRuleRequest,
			auditAttrs:    func(_ *txn, o *CeremonyRequest) auditAttrs { return o.Change.Rule.auditAttrs() },
			overridesVeto: (*txn).removesApprover,
			enact:         (*txn).applyRuleChange,
		},
		CeremonyPermit: {
			name: "change", minVersion: dualControlSince, requiredFields: fieldPermit, outlivesOpener: true, separateQuotaSince: 1,
			validate:       func(o *CeremonyRequest, version uint64) *Error { return o.Permit.validate(version) },
			prepare:        (*txn).checkPermitRequest,
			auditAttrs:     func(t *txn, o *CeremonyRequest) auditAttrs { return t.permitAttrs(o.Permit) },
			checkSuccess:   (*txn).rejectExplicitSuccess,
			retentionClass: (*Ceremony).permitRetentionClass,
		},
		CeremonyRewrap: {
			name: "rewrap", minVersion: RekeySince, requiredFields: fieldRewrap, shareFlow: flowToHostMemory,
			prepare:      (*txn).prepareRewrap,
			auditAttrs:   (*txn).rewrapAttrs,
			checkSuccess: (*txn).checkRewrapComplete,
			onSuccess:    func(t *txn, _ *Ceremony, _ string) { t.completeRewrap() },
		},
		CeremonyKeyPolicy: {
			name: "key-policy", minVersion: KeyPolicyChangeSince, requiredFields: fieldKeyPolicy,
			alwaysNeedsOperators: true, outlivesOpener: true,
			validate:   func(o *CeremonyRequest, version uint64) *Error { return o.KeyPolicy.validate(version) },
			prepare:    (*txn).checkKeyPolicyRequest,
			auditAttrs: (*txn).keyPolicyChangeAttrs,
			enact:      (*txn).enactKeyPolicyChange,
		},
	}
}
