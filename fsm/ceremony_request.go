package fsm

import (
	"crypto"
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
)

// Values of [CeremonyRequest.Format]. [View.RequestFormat] returns the one for a new request.
const (
	// CeremonyRequestFormat is the format of requests from before command version [PlainReasonSince]. Markers in
	// their Reason can grant permissions.
	CeremonyRequestFormat = 1
	// PlainReasonFormat is the format of later requests, whose Reason is only text.
	PlainReasonFormat = 2
)

// A CeremonyRequest describes everything that the approvers of a ceremony agree to. Error messages
// and some field names call it an "Open".
//
// A request is encoded once. Those exact bytes are signed, stored and hashed, so a decoded request
// must not be re-encoded for any of these purposes.
//
// The fields up to Govern apply to every kind of ceremony. Each later field applies to the kinds that
// its comment describes. A kind is used as a noun: "a create" creates the first DKEK, and "a rewrap"
// wraps the keys under the new DKEK after a rekey. The versions mentioned below are command versions.
type CeremonyRequest struct {
	Format      int            `cbor:"1,keyasint"` // CeremonyRequestFormat or PlainReasonFormat
	Cluster     dkek.ClusterID `cbor:"2,keyasint"`
	Incarnation uint64         `cbor:"3,keyasint"`
	Ceremony    CeremonyID     `cbor:"4,keyasint"` // the ID of the new ceremony
	Kind        CeremonyKind   `cbor:"5,keyasint"`

	// Purpose is a short description. It may name the requester: see [RequesterPurpose].
	Purpose string `cbor:"6,keyasint,omitempty"`
	// Reason is the requester's explanation for the approvers.
	Reason string `cbor:"7,keyasint,omitempty"`
	// Opener identifies the member that opens the ceremony, and the key with which it signs.
	Opener dkek.Holder `cbor:"8,keyasint"`
	// Expires is the log time, in Unix milliseconds, after which the ceremony cannot proceed. It is
	// at most [MaxCeremonyTTL] after the opening.
	Expires int64 `cbor:"9,keyasint"`
	// Govern identifies the operator set under which the request is approved.
	Govern OperatorSetRef `cbor:"10,keyasint"`

	// Source is the existing sharing that the ceremony takes shares from or replaces. It is zero in
	// a create, and in a ceremony that releases no shares.
	Source SharingRef `cbor:"11,keyasint"`
	// Plan is the dealing plan of the new sharing in a create or a reshare.
	Plan *dkek.Plan `cbor:"12,keyasint,omitempty"`
	// Recipients holds a signed [RecipientStatement] from each node that receives secrets, sorted by
	// node ID. These nodes are the new holders in a create or reshare, the one target node in a
	// provision, drill or key import, and the one or two nodes that carry out a rewrap.
	Recipients []Signed `cbor:"13,keyasint,omitempty"`
	// Successor, which is optional in a provision, announces a reshare that is approved with it.
	Successor *Successor `cbor:"14,keyasint,omitempty"`
	// Cites, which is optional in a reshare, identifies the parent ceremony: the provision that
	// announced this reshare as its Successor.
	Cites *Cite `cbor:"15,keyasint,omitempty"`
	// Proposal holds the new operators and policy in an operator change.
	Proposal *Proposal `cbor:"16,keyasint,omitempty"`
	// Sample is the number of wrapped keys to test in a drill.
	Sample int `cbor:"17,keyasint,omitempty"`

	// Files is set in a create or reshare that reads the DKEK from share files, such as those that an
	// export writes. Files[i] is the number of files that Plan.Dealers[i] reads. Each dealer deals the
	// XOR of the shares in its files, and the DKEK is the XOR of what all dealers deal. Since version 2.
	Files []int `cbor:"18,keyasint,omitempty"`
	// Quorum lists the holders that each write their partial to a file in an export of the DKEK. It
	// is not a Raft majority: it has as many entries as the threshold of Source, in ascending order.
	// Since version 2.
	Quorum []dkek.NodeID `cbor:"19,keyasint,omitempty"`
	// Export identifies the wrapped key in a key export. Since version 2.
	Export *KeyExport `cbor:"20,keyasint,omitempty"`
	// Escrow is set in an escrow, which deals shares of the DKEK to people for safekeeping outside the
	// cluster. It names those people and the dealers. Since version 2.
	Escrow *Escrow `cbor:"21,keyasint,omitempty"`

	// Rule identifies the newest approval rule of the key that the ceremony is about. It is nil if
	// the ceremony is not about a key, or if the key's name has never had a rule. Since version 6.
	Rule *RuleRef `cbor:"22,keyasint,omitempty"`
	// Use describes the operation that a [CeremonyKeyUse] permits. Since version 6.
	Use *KeyUse `cbor:"23,keyasint,omitempty"`
	// Change holds the new approval rule in a [CeremonyKeyRule]. Since version 6.
	Change *RuleChange `cbor:"24,keyasint,omitempty"`
	// Permit describes the change that a [CeremonyPermit] allows. Since version 8.
	Permit *Permit `cbor:"25,keyasint,omitempty"`
	// Import describes the private keys in a key import. Since version 9.
	Import *ImportTerms `cbor:"26,keyasint,omitempty"`

	// Retire is set in a reshare that retires the former DKEK, whose shares are then erased. It is
	// the check value of that DKEK. Since version 10.
	Retire dkek.KCV `cbor:"27,keyasint,omitzero"`
	// Rewrap identifies the sharing of the former DKEK in a rewrap, and the recipient that writes
	// the new wrapped keys. Since version 10.
	Rewrap *RewrapTerms `cbor:"28,keyasint,omitempty"`
	// KeyPolicy holds the old and new policy of a key in a [CeremonyKeyPolicy]. That policy specifies
	// the key's allowed clients and its number of copies. Since version 11.
	KeyPolicy *KeyPolicyChange `cbor:"29,keyasint,omitempty"`

	// AcceptOutage allows keys to become temporarily unavailable during a rekey. It may be set in a
	// provision, or in a reshare that deals a new DKEK. Read it through [CeremonyRequest.AcceptsOutage],
	// because format 1 can express it in Reason. Since version 12.
	AcceptOutage bool `cbor:"30,keyasint,omitempty"`
	// AllowCollection allows operators to download the files of an escrow through a node's API. Read it
	// through [CeremonyRequest.AllowsCollection], for the same reason. Since version 12.
	AllowCollection bool `cbor:"31,keyasint,omitempty"`

	// NotLost lists the serial numbers of devices that may receive the DKEK although they are recorded as lost.
	// It excludes Cites. Read it through [CeremonyRequest.NotLostSerials]. Since version 15.
	NotLost []string `cbor:"32,keyasint,omitempty"`
	// Step identifies the step of an operators' plan for which the ceremony is opened. Any kind may set it.
	// Read it through [CeremonyRequest.PlanStep]. Since version 15.
	Step StepRef `cbor:"33,keyasint,omitzero"`
}

// A requestFieldSet is a bit set of the kind-specific fields of a [CeremonyRequest].
type requestFieldSet uint32

const (
	fieldPlan requestFieldSet = 1 << iota
	fieldSuccessor
	fieldCites
	fieldProposal
	fieldSample
	fieldQuorum
	fieldEscrow
	fieldKeyExport
	fieldKeyImport
	fieldKeyUse
	fieldRuleChange
	fieldRewrap
	fieldPermit
	fieldKeyPolicy
	fieldAcceptOutage
	fieldAllowCollection
)

// kindSpecificFields describes the fields in a [requestFieldSet]. Each kind of ceremony requires some
// of them, allows some, and forbids the rest (see [ceremonyKindSpec]). Source, Recipients, Files, Rule,
// Retire, NotLost and Step are not in the table, because [CeremonyRequest.validate] checks them separately.
//
// Validation visits the entries in order and returns the first error.
var kindSpecificFields = []struct {
	field      requestFieldSet
	minVersion uint64 // the command version that introduced the field
	isSet      func(*CeremonyRequest) bool

	// keyName returns the name of the key whose approval rule applies, or "" if the field names none.
	// It may be called only if the field is set.
	keyName func(*CeremonyRequest) string

	// requester returns the only caller who may use the approval, or nil if the field names none.
	// It may be called only if the field is set.
	requester func(*CeremonyRequest) *dkek.Fingerprint

	// message is the error text for a request in which the field is missing or not allowed.
	message string

	// validate, if not nil, is a further check. It runs even if the field is not set, and can
	// involve other fields.
	validate func(*CeremonyRequest) *Error
}{
	{
		field:      fieldPlan,
		minVersion: 1,
		isSet:      func(r *CeremonyRequest) bool { return r.Plan != nil },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    "malformed ceremony request: Plan must be set for a create or reshare, and for no other kind",
	},
	{
		field:      fieldSuccessor,
		minVersion: 1,
		isSet:      func(r *CeremonyRequest) bool { return r.Successor != nil },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    "malformed ceremony request: only a provision can announce a subsequent reshare",
	},
	{
		field:      fieldCites,
		minVersion: 1,
		isSet:      func(r *CeremonyRequest) bool { return r.Cites != nil },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    "malformed ceremony request: only a reshare can rely on the approval of a provision",
	},
	{
		field:      fieldProposal,
		minVersion: 1,
		isSet:      func(r *CeremonyRequest) bool { return r.Proposal != nil },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    "malformed ceremony request: Proposal must be set for a change of operators, and for no other kind",
	},
	{
		field:      fieldSample,
		minVersion: 1,
		isSet:      func(r *CeremonyRequest) bool { return r.Sample != 0 },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    msgInvalidSample,
		validate:   (*CeremonyRequest).validateSample,
	},
	{
		field:      fieldQuorum,
		minVersion: 2,
		isSet:      func(r *CeremonyRequest) bool { return len(r.Quorum) > 0 },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    "malformed ceremony request: Quorum must be set for a DKEK export, and for no other kind",
		// A DKEK export writes files, and so must name no Recipients. This check also covers an escrow.
		validate: (*CeremonyRequest).validateNoFileRecipients,
	},
	{
		field:      fieldEscrow,
		minVersion: 2,
		isSet:      func(r *CeremonyRequest) bool { return r.Escrow != nil },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    "malformed ceremony request: Escrow must be set for an escrow, and for no other kind",
	},
	{
		field:      fieldKeyExport,
		minVersion: 2,
		isSet:      func(r *CeremonyRequest) bool { return r.Export != nil },
		keyName:    func(r *CeremonyRequest) string { return r.Export.Name },
		requester:  func(r *CeremonyRequest) *dkek.Fingerprint { return &r.Export.To },
		message:    "malformed ceremony request: Export must be set for a key export, and for no other kind",
	},
	{
		field:      fieldKeyImport,
		minVersion: privateImportSince,
		isSet:      func(r *CeremonyRequest) bool { return r.Import != nil },
		keyName:    func(r *CeremonyRequest) string { return r.Import.Name },
		requester:  func(r *CeremonyRequest) *dkek.Fingerprint { return &r.Import.By },
		message:    "malformed ceremony request: Import must be set for a key import, and for no other kind",
	},
	{
		field:      fieldKeyUse,
		minVersion: rulesSince,
		isSet:      func(r *CeremonyRequest) bool { return r.Use != nil },
		keyName:    func(r *CeremonyRequest) string { return r.Use.Name },
		requester:  func(r *CeremonyRequest) *dkek.Fingerprint { return &r.Use.By },
		message:    "malformed ceremony request: Use must be set for a key operation, and for no other kind",
	},
	{
		field:      fieldRuleChange,
		minVersion: rulesSince,
		isSet:      func(r *CeremonyRequest) bool { return r.Change != nil },
		keyName:    func(r *CeremonyRequest) string { return r.Change.Name },
		requester:  noRequester,
		message:    "malformed ceremony request: Change must be set for a key rule change, and for no other kind",
	},
	{
		field:      fieldRewrap,
		minVersion: rekeySince,
		isSet:      func(r *CeremonyRequest) bool { return r.Rewrap != nil },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    msgInvalidRewrap,
		validate:   (*CeremonyRequest).validateRewrapRecipients,
	},
	{
		field:      fieldPermit,
		minVersion: dualControlSince,
		isSet:      func(r *CeremonyRequest) bool { return r.Permit != nil },
		keyName:    func(r *CeremonyRequest) string { return r.Permit.RuleKeyName() },
		requester:  func(r *CeremonyRequest) *dkek.Fingerprint { return &r.Permit.By },
		message:    "malformed ceremony request: Permit must be set for a dual-control change, and for no other kind",
	},
	{
		field:      fieldKeyPolicy,
		minVersion: keyPolicyChangeSince,
		isSet:      func(r *CeremonyRequest) bool { return r.KeyPolicy != nil },
		keyName:    func(r *CeremonyRequest) string { return r.KeyPolicy.Name },
		requester:  noRequester,
		message:    "malformed ceremony request: KeyPolicy must be set for a key policy change, and for no other kind",
	},
	{
		field:      fieldAcceptOutage,
		minVersion: requestFlagsSince,
		isSet:      func(r *CeremonyRequest) bool { return r.AcceptOutage },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    msgInvalidOutage,
		validate:   (*CeremonyRequest).validateAcceptOutage,
	},
	{
		field:      fieldAllowCollection,
		minVersion: requestFlagsSince,
		isSet:      func(r *CeremonyRequest) bool { return r.AllowCollection },
		keyName:    noKeyName,
		requester:  noRequester,
		message:    "malformed ceremony request: only an escrow can allow its files to be collected",
	},
}

func noKeyName(*CeremonyRequest) string              { return "" }
func noRequester(*CeremonyRequest) *dkek.Fingerprint { return nil }

// KeyName returns the name of the key that the ceremony is about, and whose approval rule therefore
// applies. It returns "" if there is none, and for every permit except that for an import or a rotation,
// even one that allows deleting a key.
func (r *CeremonyRequest) KeyName() string {
	for _, f := range kindSpecificFields {
		if f.isSet(r) && f.keyName(r) != "" {
			return f.keyName(r)
		}
	}
	return ""
}

// boundRequester returns the fingerprint of the only caller who may do what the ceremony permits.
// The boolean is false if the request is not bound to a caller.
func (r *CeremonyRequest) boundRequester() (dkek.Fingerprint, bool) {
	for _, f := range kindSpecificFields {
		if f.isSet(r) && f.requester(r) != nil {
			return *f.requester(r), true
		}
	}
	return dkek.Fingerprint{}, false
}

// A SharingRef identifies a sharing.
type SharingRef struct {
	Epoch   uint64    `cbor:"1,keyasint"`
	Attempt uint64    `cbor:"2,keyasint"`
	Hash    dkek.Hash `cbor:"3,keyasint"` // see [dkek.Sharing.Hash]
	KCV     dkek.KCV  `cbor:"4,keyasint"` // the check value of the shared DKEK
}

// A Successor describes a reshare that is to follow a provision, typically to make the provisioned
// node a holder. The approvals of the provision also cover that reshare.
type Successor struct {
	Holders   []dkek.Holder `cbor:"1,keyasint"` // the new holders, sorted by node ID
	Threshold int           `cbor:"2,keyasint"`
	Replaced  dkek.NodeID   `cbor:"3,keyasint"` // the existing holder that is replaced, or zero
}

// A Cite is a reference to a parent ceremony.
type Cite struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
	Hash     dkek.Hash  `cbor:"2,keyasint"` // [HashCeremonyRequest] of the parent's request
}

// A Proposal holds the operators and the cluster's policy that a [CeremonyOperatorChange] installs.
//
// A proposal that turns off one of three safeguards must confirm this with the matching Ends field.
// No other proposal may set that field.
type Proposal struct {
	Operators []Operator `cbor:"1,keyasint"`
	Approvals int        `cbor:"2,keyasint"` // how many of Operators must approve a ceremony
	Policy    Policy     `cbor:"3,keyasint"` // the complete new policy

	// EndsDualControl confirms that Policy turns DualControl off. Since command version 8.
	EndsDualControl bool `cbor:"4,keyasint,omitempty"`
	// EndsRebuild confirms that Policy turns Rebuilding off. Since command version 12.
	EndsRebuild bool `cbor:"5,keyasint,omitempty"`
	// EndsRequireAudit confirms that Policy turns RequireAudit off. Since command version 13.
	EndsRequireAudit bool `cbor:"6,keyasint,omitempty"`
}

// EncodeCeremonyRequest returns the canonical encoding of req, which the opener and approvers sign.
func EncodeCeremonyRequest(req *CeremonyRequest) ([]byte, error) { return marshalCanonical(req) }

// ParseCeremonyRequest decodes a canonically encoded request and validates its form. It rejects
// contents that do not belong to the request's kind, such as recipients in an operator change.
// It verifies no signatures.
func ParseCeremonyRequest(encoded []byte) (*CeremonyRequest, error) {
	req, err := parseCeremonyRequest(encoded)
	if err != nil {
		return nil, err
	}
	return req, nil
}

// parseCeremonyRequest is [ParseCeremonyRequest] with a concrete error type.
func parseCeremonyRequest(encoded []byte) (*CeremonyRequest, *Error) {
	return parseCeremonyRequestAt(CommandVersion, encoded)
}

// parseCeremonyRequestAt parses a request for a cluster at the given command version. A request that
// uses a feature of a later version gets the same error as a malformed one, because that is how a
// member with an older build sees it, and all members must reach the same result.
func parseCeremonyRequestAt(version uint64, encoded []byte) (*CeremonyRequest, *Error) {
	if len(encoded) > MaxCeremonyRequestBytes {
		return nil, refuse(BadRequest, "the ceremony request is %d bytes long, but the limit is %d",
			len(encoded), MaxCeremonyRequestBytes)
	}
	var req CeremonyRequest
	err := unmarshalCanonical(encoded, &req)
	if err != nil || !req.hasValidFormat() || req.minVersion() > version {
		return nil, refuse(BadRequest,
			"cannot read the ceremony request: it may require a newer release, so finish upgrading the cluster; "+
				"otherwise the request is malformed")
	}
	if err := req.validate(version); err != nil {
		return nil, err
	}
	return &req, nil
}

// HashCeremonyRequest returns the SHA-256 of a fixed prefix followed by the encoded request.
func HashCeremonyRequest(encoded []byte) dkek.Hash {
	return sha256.Sum256(append([]byte("keycustodian v1 open\x00"), encoded...))
}

// SignCeremonyRequest encodes req and returns the command that opens its ceremony. signer must be
// the opener's node key.
func SignCeremonyRequest(signer crypto.Signer, req *CeremonyRequest) (*CeremonyOpen, error) {
	encoded, err := EncodeCeremonyRequest(req)
	if err != nil {
		return nil, err
	}
	signature, err := SignMessage(signer, DomainOpen, encoded)
	return &CeremonyOpen{Open: encoded, Signature: signature}, err
}

// epochAndAttempt returns the epoch and attempt of the new sharing if r has a dealing plan, and
// otherwise those of its source.
func (r *CeremonyRequest) epochAndAttempt() (epoch, attempt uint64) {
	if r.Plan != nil {
		return r.Plan.Epoch, r.Plan.Attempt
	}
	return r.Source.Epoch, r.Source.Attempt
}
