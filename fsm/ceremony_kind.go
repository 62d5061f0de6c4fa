package fsm

import (
	"maps"
	"slices"
)

// A CeremonyKind identifies what a ceremony does. Comments use the kinds as nouns: "a create" is a
// ceremony of the kind [CeremonyCreate].
type CeremonyKind uint8

const (
	CeremonyCreate         CeremonyKind = 1  // deal the first DKEK and load it into the holders' devices
	CeremonyProvision      CeremonyKind = 2  // load the DKEK into one device
	CeremonyReshare        CeremonyKind = 3  // replace all shares, and in a rekey the DKEK itself
	CeremonyOperatorChange CeremonyKind = 4  // change the operators or the policy
	CeremonyDrill          CeremonyKind = 5  // test shares and wrapped keys in a scratch device
	CeremonyEscrow         CeremonyKind = 6  // deal shares of the DKEK to people, as encrypted files
	CeremonyExport         CeremonyKind = 7  // export the DKEK as files, each with one holder's partial
	CeremonyKeyImport      CeremonyKind = 8  // import private keys that are not wrapped under the DKEK
	CeremonyKeyExport      CeremonyKind = 9  // export one wrapped key
	CeremonyKeyUse         CeremonyKind = 10 // permit an operation that a key's approval rule guards
	CeremonyKeyRule        CeremonyKind = 11 // change the approval rule of a key
	CeremonyPermit         CeremonyKind = 12 // permit one change that dual control guards
	CeremonyRewrap         CeremonyKind = 13 // wrap every key under the new DKEK after a rekey
	CeremonyKeyPolicy      CeremonyKind = 14 // change a key's allowed clients or its number of copies
)

// CeremonyKinds returns all kinds of ceremony that this build supports, in ascending order.
func CeremonyKinds() []CeremonyKind { return slices.Sorted(maps.Keys(ceremonyKinds)) }

// String returns the name of the kind, such as "reshare", or "unknown" if it is not supported.
func (k CeremonyKind) String() string { return k.spec().name }

// spec returns the specification of the kind, or unknownCeremonyKind if it is not supported.
func (k CeremonyKind) spec() *ceremonyKindSpec {
	if spec, ok := ceremonyKinds[k]; ok {
		return spec
	}
	return unknownCeremonyKind
}

// dealsSharing reports whether ceremonies of this kind deal a new sharing to the nodes.
func (k CeremonyKind) dealsSharing() bool { return k.spec().shareFlow == flowToNewHolders }

// A shareFlow describes where the shares of the DKEK go during a ceremony.
type shareFlow int

const (
	flowNone         shareFlow = iota // no shares are released
	flowToNewHolders                  // dealers deal a new sharing to its holders
	flowToOneNode                     // a threshold of holders send their shares to a single recipient
	flowToHostMemory                  // a threshold of holders send theirs to recipients that combine them in memory
	flowToFiles                       // the holders named in the request produce files; there are no recipients
)

// A ceremonyKindSpec holds the properties and hooks through which the generic ceremony code handles
// one kind of ceremony.
//
// Every supported kind has a name, a minVersion, a prepare hook, and exactly one of enact and
// checkSuccess. A kind has enact if the state machine itself carries it out on the final approval. It has
// checkSuccess if the ceremony stays open after that, while nodes do the work or a permission is used.
// The other hooks may be nil.
type ceremonyKindSpec struct {
	name       string
	minVersion uint64 // the command version that introduced the kind

	// requiredFields and optionalFields are the kind-specific fields that a [CeremonyRequest] must
	// and may set. It must not set any other field that is listed in [kindSpecificFields].
	requiredFields, optionalFields requestFieldSet

	shareFlow shareFlow

	// alwaysNeedsOperators is set if the operators must approve even when the key concerned has an
	// approval rule. The rule's approvers are then required in addition to the operators.
	alwaysNeedsOperators bool

	// outlivesOpener is set if the ceremony does not depend on the member that opened it. That member may
	// then rotate its key while the ceremony is open, and its removal does not void the ceremony. (Nor
	// does its removal void a ceremony that has an enact hook.)
	outlivesOpener bool

	// holdersMayGiveUp is set if the nodes in [Ceremony.Holders] have part of the ceremony only in
	// memory, and may therefore close it as failed or lost. See [Ceremony.MayGiveUp].
	holdersMayGiveUp bool

	// Most kinds share one limit on the number of open ceremonies, [MaxOpenCeremonies]. If
	// separateQuotaSince is not 0, the kind instead has a limit of its own from that command version on.
	separateQuotaSince uint64

	// validate checks the form of the kind-specific fields at the given command version. It has no
	// access to the state.
	validate func(req *CeremonyRequest, version uint64) *Error

	// prepare checks a request against the state when the ceremony is opened. It may fill in fields
	// of the new row, which has not been stored yet, and write other rows.
	prepare func(*txn, *CeremonyRequest, *Ceremony) *Error

	// auditAttrs returns the kind-specific attributes that describe a request in audit records.
	auditAttrs func(*txn, *CeremonyRequest) auditAttrs

	// overridesVeto reports whether the ceremony should survive a denial by denier, as long as
	// enough others can still approve it. If overridesVeto is nil, any denial closes the ceremony.
	overridesVeto func(t *txn, req *CeremonyRequest, denier Operator) bool

	// enact carries out and closes the ceremony when its final approval arrives.
	enact func(*txn, *CeremonyRequest, *Ceremony) *Error

	// checkSuccess returns an error unless a member may close the ceremony as a success.
	checkSuccess func(*txn, *Ceremony) *Error

	// checkFailure returns an error if the ceremony may no longer be closed as failed or lost.
	checkFailure func(*txn, *Ceremony) *Error

	// onSuccess runs after the ceremony has been closed as a success.
	onSuccess func(t *txn, c *Ceremony, detail string)

	// retentionClass returns the group in which the ceremony is counted when old ceremonies are evicted
	// from the state. Ceremonies are grouped by who can create many of them, such as clients. If the hook
	// is nil, the group depends only on whether the ceremony was approved (see [Ceremony.classByApproval]).
	retentionClass func(*Ceremony) retentionClass
}

// unknownCeremonyKind stands in for the specification of any kind that this build does not support.
var unknownCeremonyKind = &ceremonyKindSpec{name: "unknown", minVersion: 1}

// ceremonyKinds holds the specification of each supported kind. It is assigned in init to avoid an
// initialisation cycle, because the hooks refer back to it.
var ceremonyKinds map[CeremonyKind]*ceremonyKindSpec

func init() {
	ceremonyKinds = map[CeremonyKind]*ceremonyKindSpec{
		CeremonyCreate: {
			name:             "create",
			minVersion:       1,
			requiredFields:   fieldPlan,
			shareFlow:        flowToNewHolders,
			holdersMayGiveUp: true,
			validate:         (*CeremonyRequest).validateSharing,
			prepare:          (*txn).prepareCreate,
			checkSuccess:     (*txn).checkSharingComplete,
		},
		CeremonyProvision: {
			name:           "provision",
			minVersion:     1,
			optionalFields: fieldSuccessor | fieldAcceptOutage,
			shareFlow:      flowToOneNode,
			prepare:        (*txn).prepareProvisionOrDrill,
			checkSuccess:   (*txn).checkRecipientReported,
		},
		CeremonyReshare: {
			name:             "reshare",
			minVersion:       1,
			requiredFields:   fieldPlan,
			optionalFields:   fieldCites | fieldAcceptOutage,
			shareFlow:        flowToNewHolders,
			holdersMayGiveUp: true,
			validate:         (*CeremonyRequest).validateSharing,
			prepare:          (*txn).prepareReshare,
			auditAttrs:       (*txn).rekeyAttrs,
			checkSuccess:     (*txn).checkSharingComplete,
		},
		CeremonyOperatorChange: {
			name:               "govern",
			minVersion:         1,
			requiredFields:     fieldProposal,
			separateQuotaSince: vetoOverrideSince,
			prepare:            (*txn).checkOperatorChangeRequest,
			auditAttrs:         (*txn).operatorChangeAttrs,
			overridesVeto:      (*txn).removesOperator,
			enact:              (*txn).enactOperatorChange,
		},
		CeremonyDrill: {
			name:           "drill",
			minVersion:     1,
			optionalFields: fieldSample,
			shareFlow:      flowToOneNode,
			prepare:        (*txn).prepareProvisionOrDrill,
			checkSuccess:   (*txn).checkRecipientReported,
		},
		CeremonyEscrow: {
			name:             "escrow",
			minVersion:       2,
			requiredFields:   fieldEscrow,
			optionalFields:   fieldAllowCollection,
			shareFlow:        flowToFiles,
			holdersMayGiveUp: true,
			validate:         (*CeremonyRequest).validateEscrow,
			prepare:          (*txn).prepareEscrow,
			checkSuccess:     (*txn).checkEscrowComplete,
			checkFailure:     (*txn).checkEscrowIncomplete,
		},
		CeremonyExport: {
			name:           "export",
			minVersion:     2,
			requiredFields: fieldQuorum,
			shareFlow:      flowToFiles,
			prepare:        (*txn).prepareDKEKExport,
			checkSuccess:   (*txn).checkExportComplete,
		},
		CeremonyKeyImport: {
			name:                 "key-import",
			minVersion:           privateImportSince,
			requiredFields:       fieldKeyImport,
			shareFlow:            flowToOneNode, // an import has one recipient, even if it needs no shares
			alwaysNeedsOperators: true,
			validate:             (*CeremonyRequest).validateKeyImport,
			prepare:              (*txn).prepareKeyImport,
			auditAttrs: func(_ *txn, req *CeremonyRequest) auditAttrs {
				return req.keyImportAttrs()
			},
			checkSuccess:   (*txn).checkAllImported,
			retentionClass: (*Ceremony).importRetentionClass,
		},
		CeremonyKeyExport: {
			name:                 "key-export",
			minVersion:           2,
			requiredFields:       fieldKeyExport,
			alwaysNeedsOperators: true,
			prepare:              (*txn).checkKeyExportRequest,
			auditAttrs:           (*txn).keyExportAttrs,
			checkSuccess:         (*txn).checkKeyExportReady,
			onSuccess:            (*txn).auditKeyExport,
		},
		CeremonyKeyUse: {
			name:               "key-use",
			minVersion:         rulesSince,
			requiredFields:     fieldKeyUse,
			outlivesOpener:     true,
			separateQuotaSince: 1, // at every command version
			validate: func(req *CeremonyRequest, _ uint64) *Error {
				return req.Use.validate()
			},
			prepare: (*txn).checkKeyUseRequest,
			auditAttrs: func(_ *txn, req *CeremonyRequest) auditAttrs {
				return req.Use.auditAttrs()
			},
			checkSuccess:   (*txn).rejectExplicitSuccess,
			retentionClass: func(*Ceremony) retentionClass { return classClientRequest },
		},
		CeremonyKeyRule: {
			name:           "key-rule",
			minVersion:     rulesSince,
			requiredFields: fieldRuleChange,
			outlivesOpener: true,
			prepare:        (*txn).checkKeyRuleRequest,
			auditAttrs: func(_ *txn, req *CeremonyRequest) auditAttrs {
				return req.Change.Rule.auditAttrs()
			},
			overridesVeto: (*txn).removesApprover,
			enact:         (*txn).applyRuleChange,
		},
		CeremonyPermit: {
			name:                 "change",
			minVersion:           dualControlSince,
			requiredFields:       fieldPermit,
			outlivesOpener:       true,
			separateQuotaSince:   1, // at every command version
			alwaysNeedsOperators: true,
			validate: func(req *CeremonyRequest, version uint64) *Error {
				return req.Permit.validate(version)
			},
			prepare: (*txn).checkPermitRequest,
			auditAttrs: func(t *txn, req *CeremonyRequest) auditAttrs {
				return t.permitAttrs(req.Permit)
			},
			checkSuccess:   (*txn).rejectExplicitSuccess,
			retentionClass: (*Ceremony).permitRetentionClass,
		},
		CeremonyRewrap: {
			name:           "rewrap",
			minVersion:     rekeySince,
			requiredFields: fieldRewrap,
			shareFlow:      flowToHostMemory,
			prepare:        (*txn).prepareRewrap,
			auditAttrs:     (*txn).rewrapAttrs,
			checkSuccess:   (*txn).checkRewrapComplete,
			onSuccess:      func(t *txn, _ *Ceremony, _ string) { t.completeRewrap() },
		},
		CeremonyKeyPolicy: {
			name:                 "key-policy",
			minVersion:           keyPolicyChangeSince,
			requiredFields:       fieldKeyPolicy,
			alwaysNeedsOperators: true,
			outlivesOpener:       true,
			validate: func(req *CeremonyRequest, version uint64) *Error {
				return req.KeyPolicy.validate(version)
			},
			prepare:    (*txn).checkKeyPolicyRequest,
			auditAttrs: (*txn).keyPolicyChangeAttrs,
			enact:      (*txn).enactKeyPolicyChange,
		},
	}
}
