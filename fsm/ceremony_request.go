package fsm

import (
	"bytes"
	"crypto"
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
)

// CeremonyRequestFormat is the first field of every [Open].
const CeremonyRequestFormat = 1

// CeremonyRequest is what a ceremony is about: everything that operators approve. Its
// exact bytes are signed, stored and hashed; never a re-encoding.
type CeremonyRequest struct {
	Format      int            `cbor:"1,keyasint"` // CeremonyRequestFormat
	Cluster     dkek.ClusterID `cbor:"2,keyasint"`
	Incarnation uint64         `cbor:"3,keyasint"`
	Ceremony    CeremonyID     `cbor:"4,keyasint"`
	Kind        CeremonyKind   `cbor:"5,keyasint"`
	Purpose     string         `cbor:"6,keyasint,omitempty"`
	Reason      string         `cbor:"7,keyasint,omitempty"`
	Opener      dkek.Holder    `cbor:"8,keyasint"` // the member that opens
	// Expires is in the log's time, Unix milliseconds, at most 24 hours after
	// the opening.
	Expires int64 `cbor:"9,keyasint"`
	// Govern names the operator set that approves.
	Govern OperatorSetRef `cbor:"10,keyasint"`
	// Source is the sharing whose shares move; zero at create, govern and key export, and at
	// a key import whose recipient needs no shares.
	Source SharingRef `cbor:"11,keyasint"`
	// Plan is the new sharing of a create or reshare, else nil.
	Plan *dkek.Plan `cbor:"12,keyasint,omitempty"`
	// Recipients are the nodes that receive shares, ascending by node, each a
	// [RecipientStatement] signed by that node: every new holder at create and
	// reshare, the target at provision, drill and key import, writer and checker at rewrap,
	// none at govern, export, key export and escrow.
	Recipients []Signed `cbor:"13,keyasint,omitempty"`
	// Successor, at provision only, is the one reshare that needs no approvals
	// of its own.
	Successor *Successor `cbor:"14,keyasint,omitempty"`
	// Cites, at reshare only, is the provision that named it as successor.
	Cites *Cite `cbor:"15,keyasint,omitempty"`
	// Proposal, at govern only.
	Proposal *Proposal `cbor:"16,keyasint,omitempty"`
	// Sample, at drill only, is how many blobs are proven.
	Sample int `cbor:"17,keyasint,omitempty"`
	// Files is set at a create that imports a DKEK and at a reshare from share files.
	// It says how many share files each dealer of the plan is given, in the order of
	// the dealers. A dealer deals the XOR of what is in its files, and the DKEK is
	// the XOR of what all dealers deal. Since version 2.
	Files []int `cbor:"18,keyasint,omitempty"`
	// Quorum, at export only, is the t holders of the source that each write the
	// partial of this quorum, ascending. Since version 2.
	Quorum []dkek.NodeID `cbor:"19,keyasint,omitempty"`
	// Export, at key export only, is what is handed out. Since version 2.
	Export *KeyExport `cbor:"20,keyasint,omitempty"`
	// Escrow, at escrow only, says who is dealt shares, and by whom. Since version 2.
	Escrow *Escrow `cbor:"21,keyasint,omitempty"`
	// Rule, in a ceremony about a key, is the key's newest rule; nil if it never had one. Since version 6.
	Rule *RuleRef `cbor:"22,keyasint,omitempty"`
	// Use, at key use only, is what is permitted. Since version 6.
	Use *KeyUse `cbor:"23,keyasint,omitempty"`
	// Change, at key rule only, is the rule from then on. Since version 6.
	Change *RuleChange `cbor:"24,keyasint,omitempty"`
	// Permit, at change only, is what is permitted. Since version 8.
	Permit *Permit `cbor:"25,keyasint,omitempty"`
	// Import, at key import only, is what comes in. Since version 9.
	Import *ImportTerms `cbor:"26,keyasint,omitempty"`
	// Retire, at reshare only, is the check value of the former DKEK, whose shares are then erased. Since version 10.
	Retire dkek.KCV `cbor:"27,keyasint,omitzero"`
	// Rewrap, at rewrap only, names the former sharing and the writer. Since version 10.
	Rewrap *RewrapTerms `cbor:"28,keyasint,omitempty"`
	// KeyPolicy, at key policy only, is the key's policy until then and from then on. Since version 11.
	KeyPolicy *KeyPolicyChange `cbor:"29,keyasint,omitempty"`
	// AcceptOutage is at provision and at the deal of a new DKEK only: see [Open.AcceptsOutage]. Since version 12.
	AcceptOutage bool `cbor:"30,keyasint,omitempty"`
	// AllowCollection is at escrow only: see [Open.AllowsCollection]. Since version 12.
	AllowCollection bool `cbor:"31,keyasint,omitempty"`
}

// requestFieldSet is a set of the fields of an [Open] that only some kinds of ceremony have.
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

// kindSpecificFields has a row for each such field. Refusals are replicated state, so the texts and the order of
// the rows never change.
var kindSpecificFields = []struct {
	field      requestFieldSet
	minVersion uint64 // the command version that introduced it
	isSet      func(*CeremonyRequest) bool
	keyName    func(*CeremonyRequest) string            // the key whose rule applies, or noKeyName
	requester  func(*CeremonyRequest) *dkek.Fingerprint // the only caller who may use the approval, or noRequester
	message    string                                   // if it is missing, or set in a kind that does not have it
	validate   func(*CeremonyRequest) *Error            // a check of every Open that takes precedence over the rows below, or nil
}{
	{fieldPlan, 1, func(o *CeremonyRequest) bool { return o.Plan != nil }, noKeyName, noRequester,
		"a plan belongs to create and reshare, and only there", nil},
	{fieldSuccessor, 1, func(o *CeremonyRequest) bool { return o.Successor != nil }, noKeyName, noRequester,
		"only a provision names a successor", nil},
	{fieldCites, 1, func(o *CeremonyRequest) bool { return o.Cites != nil }, noKeyName, noRequester,
		"only a reshare cites a provision", nil},
	{fieldProposal, 1, func(o *CeremonyRequest) bool { return o.Proposal != nil }, noKeyName, noRequester,
		"a proposal belongs to govern, and only there", nil},
	{fieldSample, 1, func(o *CeremonyRequest) bool { return o.Sample != 0 }, noKeyName, noRequester,
		msgInvalidSample, (*CeremonyRequest).validateSample},
	{fieldQuorum, 2, func(o *CeremonyRequest) bool { return len(o.Quorum) > 0 }, noKeyName, noRequester,
		"a quorum belongs to export, and only there", (*CeremonyRequest).validateNoFileRecipients},
	{fieldEscrow, 2, func(o *CeremonyRequest) bool { return o.Escrow != nil }, noKeyName, noRequester,
		"people belong to escrow, and only there", nil},
	{fieldKeyExport, 2, func(o *CeremonyRequest) bool { return o.Export != nil },
		func(o *CeremonyRequest) string { return o.Export.Name }, func(o *CeremonyRequest) *dkek.Fingerprint { return &o.Export.To },
		"a key belongs to its export, and only there", nil},
	{fieldKeyImport, PrivateImportSince, func(o *CeremonyRequest) bool { return o.Import != nil },
		func(o *CeremonyRequest) string { return o.Import.Name }, func(o *CeremonyRequest) *dkek.Fingerprint { return &o.Import.By },
		"keys from outside belong to their import, and only there", nil},
	{fieldKeyUse, rulesSince, func(o *CeremonyRequest) bool { return o.Use != nil },
		func(o *CeremonyRequest) string { return o.Use.Name }, func(o *CeremonyRequest) *dkek.Fingerprint { return &o.Use.By },
		"a use belongs to key use and a rule to key rule, and only there", nil},
	{fieldRuleChange, rulesSince, func(o *CeremonyRequest) bool { return o.Change != nil },
		func(o *CeremonyRequest) string { return o.Change.Name }, noRequester,
		"a use belongs to key use and a rule to key rule, and only there", nil},
	{fieldRewrap, RekeySince, func(o *CeremonyRequest) bool { return o.Rewrap != nil }, noKeyName, noRequester,
		msgInvalidRewrap, (*CeremonyRequest).validateRewrapRecipients},
	{fieldPermit, dualControlSince, func(o *CeremonyRequest) bool { return o.Permit != nil },
		noKeyName, func(o *CeremonyRequest) *dkek.Fingerprint { return &o.Permit.By },
		"a permit belongs to change, and only there", nil},
	{fieldKeyPolicy, KeyPolicyChangeSince, func(o *CeremonyRequest) bool { return o.KeyPolicy != nil },
		func(o *CeremonyRequest) string { return o.KeyPolicy.Name }, noRequester,
		"a key's clients and copies belong to key policy, and only there", nil},
	{fieldAcceptOutage, RequestFlagsSince, func(o *CeremonyRequest) bool { return o.AcceptOutage }, noKeyName, noRequester,
		msgInvalidOutage, (*CeremonyRequest).validateAcceptOutage},
	{fieldAllowCollection, RequestFlagsSince, func(o *CeremonyRequest) bool { return o.AllowCollection }, noKeyName, noRequester,
		"only an escrow has files to collect", nil},
}

func noKeyName(*CeremonyRequest) string              { return "" }
func noRequester(*CeremonyRequest) *dkek.Fingerprint { return nil }

// KeyName is the name of the key that a ceremony is about. It is empty if there is none.
func (o *CeremonyRequest) KeyName() string {
	for _, f := range kindSpecificFields {
		if f.isSet(o) && f.keyName(o) != "" {
			return f.keyName(o)
		}
	}
	return ""
}

// boundRequester returns the only caller who may do what a ceremony permits, if the Open names one.
func (o *CeremonyRequest) boundRequester() (dkek.Fingerprint, bool) {
	for _, f := range kindSpecificFields {
		if f.isSet(o) && f.requester(o) != nil {
			return *f.requester(o), true
		}
	}
	return dkek.Fingerprint{}, false
}

// SharingRef names a sharing.
type SharingRef struct {
	Epoch   uint64    `cbor:"1,keyasint"`
	Attempt uint64    `cbor:"2,keyasint"`
	Hash    dkek.Hash `cbor:"3,keyasint"` // [dkek.Sharing.Hash]
	KCV     dkek.KCV  `cbor:"4,keyasint"`
}

// NoDevice is the device kind and serial in the entry of a node that gets a new share
// but has no device in which to prove the sharing.
const NoDevice = "none"

// RecipientStatement is a receiving node's statement of the key to which shares may
// be encrypted, domain [DomainRecipient].
type RecipientStatement struct {
	Cluster     dkek.ClusterID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"`
	Ceremony    CeremonyID     `cbor:"3,keyasint"`
	// Epoch and Attempt are the new sharing's at create and reshare, else the
	// source's.
	Epoch        uint64         `cbor:"4,keyasint"`
	Attempt      uint64         `cbor:"5,keyasint"`
	Node         dkek.Holder    `cbor:"6,keyasint"`
	Public       []byte         `cbor:"7,keyasint"`           // the node's key, DER SubjectPublicKeyInfo
	DeviceKind   string         `cbor:"8,keyasint,omitempty"` // NoDevice: it will prove nothing
	DeviceSerial string         `cbor:"9,keyasint,omitempty"`
	Certificate  []byte         `cbor:"10,keyasint,omitempty"` // the device's, where it has one
	Key          dkek.PublicKey `cbor:"11,keyasint"`           // HPKE, fresh for this ceremony and attempt
}

// KeyHash is SHA-256 of the HPKE key's bytes: what a [Release] names.
func (r *RecipientStatement) KeyHash() dkek.Hash { return sha256.Sum256(r.Key.Bytes) }

// Successor is the reshare that follows a provision.
type Successor struct {
	Holders   []dkek.Holder `cbor:"1,keyasint"` // ascending by node
	Threshold int           `cbor:"2,keyasint"`
	Replaced  dkek.NodeID   `cbor:"3,keyasint"` // the holder that goes; zero: none
}

// Cite names an Open by ceremony and hash.
type Cite struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
	Hash     dkek.Hash  `cbor:"2,keyasint"`
}

// Proposal is what a govern ceremony puts in force.
type Proposal struct {
	Operators []Operator `cbor:"1,keyasint"`
	Approvals int        `cbor:"2,keyasint"`
	Policy    Policy     `cbor:"3,keyasint"` // the whole policy from then on
	// EndsDualControl must be set if Policy turns dual control off, and only then. Since version 8.
	EndsDualControl bool `cbor:"4,keyasint,omitempty"`
	// EndsRebuild must be set if Policy turns Rebuilding off, and only then. Since version 12.
	EndsRebuild bool `cbor:"5,keyasint,omitempty"`
	// EndsRequireAudit must be set if Policy turns RequireAudit off, and only then. Since version 13.
	EndsRequireAudit bool `cbor:"6,keyasint,omitempty"`
}

// EncodeCeremonyRequest returns the bytes to be signed.
func EncodeCeremonyRequest(o *CeremonyRequest) ([]byte, error) { return marshalCanonical(o) }

// ParseCeremonyRequest reads an Open strictly. It refuses an Open that contains what does not belong
// to its kind: recipients that are not the new holders, or shares in a govern ceremony.
func ParseCeremonyRequest(open []byte) (*CeremonyRequest, error) {
	o, err := parseCeremonyRequest(open)
	if err != nil {
		return nil, err
	}
	return o, nil
}

func parseCeremonyRequest(open []byte) (*CeremonyRequest, *Error) {
	return parseCeremonyRequestAt(CommandVersion, open)
}

// parseCeremonyRequestAt reads an Open as a cluster at this command version does. Anything that a later
// version introduced is malformed, as it is for a build that does not know that version.
func parseCeremonyRequestAt(version uint64, open []byte) (*CeremonyRequest, *Error) {
	if len(open) > MaxCeremonyRequestBytes {
		return nil, refuse(BadRequest, "Open of %d bytes: %d at most", len(open), MaxCeremonyRequestBytes)
	}
	var o CeremonyRequest
	if err := unmarshalCanonical(open, &o); err != nil || o.Format != CeremonyRequestFormat || o.minVersion() > version {
		return nil, refuse(BadRequest, "Open is malformed, of an unknown format, or of a later version than the cluster is at")
	}
	if err := o.validate(version); err != nil {
		return nil, err
	}
	return &o, nil
}

// HashCeremonyRequest is SHA-256 over "keycustodian v1 open", 0 and the Open's exact bytes.
func HashCeremonyRequest(open []byte) dkek.Hash {
	return sha256.Sum256(append([]byte("keycustodian v1 open\x00"), open...))
}

// SignCeremonyRequest encodes and signs an Open as its opener.
func SignCeremonyRequest(signer crypto.Signer, o *CeremonyRequest) (*CeremonyOpen, error) {
	encoded, err := EncodeCeremonyRequest(o)
	if err != nil {
		return nil, err
	}
	signature, err := SignMessage(signer, DomainOpen, encoded)
	return &CeremonyOpen{Open: encoded, Signature: signature}, err
}

// Recipient returns a node's verified entry. It checks the signature under the key in
// the entry, and that key against the fingerprint in the entry. The caller must check
// with its own table that the fingerprint is the node's.
func (o *CeremonyRequest) Recipient(node dkek.NodeID) (*RecipientStatement, error) {
	for _, entry := range o.Recipients {
		r, err := o.verifyRecipient(entry)
		if err != nil {
			return nil, err
		}
		if r.Node.Node == node {
			return r, nil
		}
	}
	return nil, refuse(NotFound, "node %v is no recipient of ceremony %v", node, o.Ceremony)
}

// epochAndAttempt returns the epoch and attempt that recipients sign.
func (o *CeremonyRequest) epochAndAttempt() (epoch, attempt uint64) {
	if o.Plan != nil {
		return o.Plan.Epoch, o.Plan.Attempt
	}
	return o.Source.Epoch, o.Source.Attempt
}

func (o *CeremonyRequest) verifyRecipient(entry Signed) (*RecipientStatement, *Error) {
	var r RecipientStatement
	if err := entry.decodeUnverified(&r); err != nil {
		return nil, err
	}
	if err := entry.verifyAndDecode(DomainRecipient, r.Public, &r); err != nil {
		return nil, err
	}
	epoch, attempt := o.epochAndAttempt()
	switch {
	case r.Node.Fingerprint != FingerprintOf(r.Public):
		return nil, refuse(NotAllowed, "recipient %v: key and fingerprint differ", r.Node.Node)
	case r.Cluster != o.Cluster || r.Incarnation != o.Incarnation || r.Ceremony != o.Ceremony || r.Epoch != epoch || r.Attempt != attempt:
		return nil, refuse(NotAllowed, "recipient %v: entry was signed for another cluster, ceremony or attempt", r.Node.Node)
	case r.Key.Suite.Validate() != nil || len(r.Key.Bytes) != hpkeKeySize(r.Key.Suite):
		return nil, refuse(BadRequest, "recipient %v: no HPKE key of a known suite", r.Node.Node)
	case len(r.Certificate) > MaxDeviceCertBytes:
		return nil, refuse(BadRequest, "recipient %v: certificate over %d bytes", r.Node.Node, MaxDeviceCertBytes)
	}
	for _, text := range []string{r.DeviceKind, r.DeviceSerial} {
		if err := validateText("device", text, MaxShortTextLen); err != nil {
			return nil, err
		}
	}
	return &r, nil
}

func hpkeKeySize(s dkek.Suite) int {
	switch s {
	case dkek.HybridSuite():
		return 1216
	case dkek.X25519Suite():
		return 32
	case dkek.P256Suite():
		return 65
	}
	return -1
}

// verifyRecipients checks all entries: each valid, ascending by node, no key twice.
func (o *CeremonyRequest) verifyRecipients() ([]*RecipientStatement, *Error) {
	if len(o.Recipients) > MaxRecipients {
		return nil, refuse(BadRequest, "%d recipients: %d at most", len(o.Recipients), MaxRecipients)
	}
	list := make([]*RecipientStatement, 0, len(o.Recipients))
	keys := make(map[dkek.Hash]bool)
	for i, entry := range o.Recipients {
		r, err := o.verifyRecipient(entry)
		if err != nil {
			return nil, err
		}
		if i > 0 && bytes.Compare(list[i-1].Node.Node[:], r.Node.Node[:]) >= 0 {
			return nil, refuse(BadRequest, "recipients: want them distinct and ascending by node")
		}
		if keys[r.KeyHash()] {
			return nil, refuse(BadRequest, "recipients: two have the same key")
		}
		keys[r.KeyHash()] = true
		list = append(list, r)
	}
	return list, nil
}
