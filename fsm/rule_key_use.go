package fsm

import (
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// If a key has an approval rule ([KeyRule]), a caller needs approval for each [KeyAction] on it:
//
//  1. A node opens a ceremony of kind [CeremonyKeyUse] for the caller. Its request contains a
//     [KeyUse], which describes what the caller wants to do.
//  2. The approvers sign the request.
//  3. The caller consumes the approval. Before a cryptographic operation, the node records the
//     input with a [KeyUsed] command. A command that enables or deletes the key consumes the approval
//     itself, by calling [txn.consumeRuleApproval].
//
// There is one exception, which this file does not implement. A host program may encrypt its Raft log
// with such a key, and then cannot record an approval before using the key. For that case, the
// approvers can sign an exemption: see [RecoverStatement.LogKey].

// KeyAction is an action on a key that a [KeyUse] can permit.
type KeyAction string

// The cryptographic operations, followed by the two management actions.
const (
	ActionSign    KeyAction = "sign"
	ActionDecrypt KeyAction = "decrypt"
	ActionDerive  KeyAction = "derive"
	ActionMAC     KeyAction = "mac"
	ActionEnable  KeyAction = "enable"
	ActionDelete  KeyAction = "delete"
)

// Verb returns the permission that a caller needs for the action, or 0 if the action is unknown.
func (a KeyAction) Verb() Verbs {
	switch a {
	case ActionSign:
		return Sign
	case ActionDecrypt:
		return Decrypt
	case ActionDerive:
		return Derive
	case ActionMAC:
		return MAC
	case ActionEnable, ActionDelete:
		return Manage
	}
	return 0
}

// isManagement reports whether a enables or deletes a key, as opposed to operating with the key.
func (a KeyAction) isManagement() bool { return a.Verb() == Manage }

// KeyUse describes an action by one caller on one key. An approved ceremony of kind [CeremonyKeyUse]
// permits that action until the approval is used up, or the ceremony expires or is closed.
//
// The key versions are selected in one of three ways: N selects one version, Newest selects all
// versions, and Ranges selects several versions for deletion.
type KeyUse struct {
	// Key and Name identify the key.
	Key  KeyID  `cbor:"1,keyasint"`
	Name string `cbor:"2,keyasint"`
	// N is the number of the key version. For enabling or deleting, 0 means all versions, unless
	// Ranges is set.
	N uint64 `cbor:"3,keyasint,omitempty"`
	// Material is the [Material.Fingerprint] of version N, which binds the approval to the actual key
	// and not only to its name and number. It is zero for enabling or deleting.
	Material dkek.Fingerprint `cbor:"4,keyasint"`
	Action   KeyAction        `cbor:"5,keyasint"`
	// By is the fingerprint of the requester, who is the only caller that may use the approval.
	By dkek.Fingerprint `cbor:"6,keyasint"`

	// A cryptographic operation has exactly one of Count and Input, and a management action has
	// neither. Count permits that many distinct inputs of the caller's choice. Input permits one
	// specific input.
	Count int       `cbor:"7,keyasint,omitempty"`
	Input *UseInput `cbor:"8,keyasint,omitempty"`

	// After is the waiting period of a deletion in milliseconds, as in [KeyDelete.After].
	After int64 `cbor:"9,keyasint,omitempty"`
	// Newest is the number of the key's newest version, if the action applies to all versions. After a
	// rotation it no longer matches, so the approval does not extend to the new version.
	Newest uint64 `cbor:"10,keyasint,omitempty"`
	// Ranges selects the versions to delete, as in [KeyDelete.Ranges]. If it is set, N and Newest are
	// 0. It requires command version 11.
	Ranges VersionRanges `cbor:"11,keyasint,omitempty"`
	// Workload restricts the approval to one of the programs that share a login, if By is a login. It
	// requires command version 13.
	Workload Workload `cbor:"12,keyasint,omitzero"`
}

// UseInput identifies the input of one cryptographic operation.
type UseInput struct {
	// Digest is the digest to be signed, for a signature with a named hash function. For any other
	// operation it is the SHA-256 of the message, the ciphertext or the peer's SubjectPublicKeyInfo.
	Digest []byte `cbor:"1,keyasint"`
	// Hash and Scheme name the operation's hash function and its scheme, such as the RSA padding, as
	// the API names them. They can be empty.
	Hash   string `cbor:"2,keyasint,omitempty"`
	Scheme string `cbor:"3,keyasint,omitempty"`
	// Additional is the SHA-256 of the operation's additional data or label, if it has any.
	Additional []byte `cbor:"4,keyasint,omitempty"`
}

// Sum returns a hash of all the fields of i: the SHA-256 of "keycustodian v1 use", a zero byte and
// the deterministic CBOR encoding of i.
func (i *UseInput) Sum() dkek.Hash {
	encoded, _ := marshalCanonical(i) // encoding this type cannot fail
	return sha256.Sum256(append([]byte("keycustodian v1 use\x00"), encoded...))
}

// Fingerprint returns the hash by which people identify a key version. It is the SHA-256 of the public
// key or, for a symmetric key, of [Material.Check], the key's MAC of a fixed message.
func (m *Material) Fingerprint() dkek.Fingerprint {
	return FingerprintOf(slices.Concat(m.Public, m.Check)) // only one of the two is set
}

// Covers reports whether an approval of u permits the requested action. If u has no Input, it covers
// any input. Covers ignores Count, which is enforced by [KeyUsed].
func (u *KeyUse) Covers(requested *KeyUse) bool {
	if !u.Workload.covers(requested.Workload) {
		return false
	}
	sameKey := u.Key == requested.Key && u.Name == requested.Name && u.Material == requested.Material
	sameVersions := u.N == requested.N && u.Newest == requested.Newest && u.Ranges == requested.Ranges
	sameActionAndCaller := u.Action == requested.Action && u.After == requested.After && u.By == requested.By
	if !sameKey || !sameVersions || !sameActionAndCaller {
		return false
	}
	if u.Input == nil {
		return true
	}
	return requested.Input != nil && u.Input.Sum() == requested.Input.Sum()
}

// Equal reports whether approvals of u and other permit exactly the same actions.
func (u *KeyUse) Equal(other *KeyUse) bool {
	return u.Covers(other) && other.Covers(u) && u.Count == other.Count
}

// Ref returns the key and its selected versions in the form NAME, NAME@VERSION or NAME@RANGES.
func (u *KeyUse) Ref() string { return u.Ranges.formatRef(u.Name, u.N) }

// Uses returns the number of distinct inputs that an approval of u permits.
func (u *KeyUse) Uses() int { return max(u.Count, 1) }

// maxDigestSize is the size in bytes of the longest supported digest, that of SHA-512.
const maxDigestSize = 64

// validate checks that the fields of u are well formed and appropriate for its action.
func (u *KeyUse) validate() *Error {
	if err := u.Workload.validate(); err != nil {
		return err
	}
	if u.Ranges != "" {
		namesVersion := u.N != 0 || u.Newest != 0
		if _, err := u.Ranges.parse(); err != nil || u.Action != ActionDelete || namesVersion {
			return refuse(BadRequest,
				"version ranges must be well formed, such as 1-3,7; they apply only to a deletion; "+
					"they cannot be combined with a single version")
		}
	}

	if u.Action.Verb() == 0 {
		return refuse(BadRequest, "malformed request: unknown action %.40q", u.Action)
	}
	waitInRange := 0 <= u.After && u.After <= MaxDeleteWait.Milliseconds()
	if !waitInRange || (u.After != 0 && u.Action != ActionDelete) {
		return refuse(BadRequest, "a waiting period applies only to a deletion, and must be between 0 and %v",
			words.Duration(MaxDeleteWait))
	}
	if u.Action.isManagement() {
		if u.Count != 0 || u.Input != nil || u.Material != (dkek.Fingerprint{}) {
			return refuse(BadRequest,
				"malformed request: a request to %s a key cannot have an input or a count", u.Action)
		}
		return nil
	}

	hasEitherCountOrInput := (u.Count > 0) != (u.Input != nil)
	if u.Count < 0 || u.Count > MaxKeyUsesPerApproval || !hasEitherCountOrInput {
		return refuse(BadRequest, "an approval request must specify either its input or a count of 1 to %d operations",
			MaxKeyUsesPerApproval)
	}
	if u.Input == nil {
		return nil
	}
	return u.Input.validate()
}

// validate checks the sizes of the digests, and that the names are safe to display.
func (i *UseInput) validate() *Error {
	digestOK := 0 < len(i.Digest) && len(i.Digest) <= maxDigestSize
	additionalOK := len(i.Additional) == 0 || len(i.Additional) == sha256.Size
	if !digestOK || !additionalOK {
		return refuse(BadRequest,
			"malformed approval request: a digest of the input is missing or has the wrong length")
	}
	return validateText("hash and scheme", i.Hash+i.Scheme, MaxShortNameLen)
}

// checkKeyUseRequest checks whether a ceremony of kind [CeremonyKeyUse] may be opened. The key must
// exist and require approval, and the requester must have permission for the action.
func (t *txn) checkKeyUseRequest(request *CeremonyRequest, _ *Ceremony) *Error {
	use := request.Use
	key, ok := t.Key(use.Name)
	if !ok || key.ID != use.Key {
		return refuse(NotFound, "the key that the approval request specifies (%.128s) does not exist", use.Name)
	}
	if err := t.authorise(use.By, use.Action.Verb(), use.Name); err != nil {
		return err
	}
	// A login's request must name its workload, or every program that shares the login could use it.
	if err := t.requireWorkload(use); err != nil {
		return err
	}
	if !t.Rule(use.Name).RequiresApproval() {
		return refuse(WrongState, "key %s does not require approvals: run the operation directly", use.Name)
	}
	if !use.Action.isManagement() {
		version, ok := t.Version(key.ID, use.N)
		if !ok || version.Material.Fingerprint() != use.Material {
			return refuse(NotFound, "the key version that the approval request specifies (%s) does not exist",
				versionName(use.Name, use.N))
		}
	}
	return t.checkOpenKeyUses(use)
}

// checkOpenKeyUses returns an error if an unexpired ceremony is already open for the same use, or if
// too many are open for key uses. These ceremonies have quotas of their own, so that a client cannot
// prevent operators from opening other ceremonies.
func (t *txn) checkOpenKeyUses(use *KeyUse) *Error {
	total, byRequester := 0, 0
	for _, ceremony := range t.listOpenCeremonies() {
		other, err := parseCeremonyRequest(ceremony.Open)
		if err != nil || other.Use == nil || t.now > ceremony.Expires {
			continue
		}
		if other.Use.Equal(use) {
			return refuse(Exists,
				"ceremony %v is already open for the same operation: wait for its approvals", ceremony.ID)
		}
		total++
		if other.Use.By == use.By {
			byRequester++
		}
	}
	if total >= MaxOpenKeyUses || byRequester >= MaxOpenKeyUsesPerCaller {
		return refuse(TooMany,
			"too many approval requests are open (at most %d per caller, and %d in total): use or deny some of them",
			MaxOpenKeyUsesPerCaller, MaxOpenKeyUses)
	}
	return nil
}

// KeyUsed is the command that records the input of an approved cryptographic operation, just before a
// node performs the operation for the caller. When the last permitted input has been recorded, the
// ceremony is closed as a success. The command requires command version 6.
//
// Recording the same input again changes nothing, so a retry does not use up more of the approval.
type KeyUsed struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
	Input    UseInput   `cbor:"2,keyasint"`
}

// Kind implements [Body].
func (*KeyUsed) Kind() Kind { return KindKeyUsed }

func (b *KeyUsed) apply(t *txn) (Value, *Error) {
	// Ceremony.Used lists the hashes of the inputs recorded so far. A retry must succeed even if the
	// ceremony has since been closed because its approval was used up.
	inputSum := b.Input.Sum()
	if c, ok := t.Ceremony(b.Ceremony); ok && c.Outcome == OutcomeSuccess && slices.Contains(c.Used, inputSum) {
		return Value{}, nil
	}

	ceremony, err := t.requireLiveCeremony(b.Ceremony) // open, approved and not expired
	if err != nil {
		return Value{}, err
	}
	request, err := parseCeremonyRequest(ceremony.Open)
	if err != nil {
		return Value{}, err
	}
	if request.Use == nil || request.Use.Action.isManagement() {
		return Value{}, refuse(BadRequest,
			"malformed request: ceremony %v does not authorise a cryptographic operation", ceremony.ID)
	}

	// Describe the operation with its actual caller and input, and compare it with the approved one.
	actual := *request.Use
	actual.By = t.caller()
	actual.Workload = t.command.Workload
	actual.Count = 0 // a KeyUse with an Input must have no Count
	actual.Input = &b.Input
	if err := actual.validate(); err != nil {
		return Value{}, err
	}
	if !request.Use.Covers(&actual) {
		return Value{}, refuse(NotAllowed,
			"ceremony %v is for another caller or input: request a separate approval for this operation", ceremony.ID)
	}
	if slices.Contains(ceremony.Used, inputSum) {
		return Value{}, nil // a retry while the ceremony is still open
	}

	updated := *ceremony
	updated.Used = append(slices.Clone(ceremony.Used), inputSum)
	t.putRow(&updated)
	t.audit("key "+string(actual.Action), versionName(actual.Name, actual.N),
		fmt.Sprintf("%x, approved in ceremony %v", b.Input.Digest, ceremony.ID),
		t.ceremonyAttrs(ceremony.Open).
			with("approved_by", t.formatSigners(ceremony.Approvals)...).
			with("used_digest", fmt.Sprintf("%x", b.Input.Digest)))
	if len(updated.Used) == request.Use.Uses() {
		t.closeCeremony(&updated, OutcomeSuccess, "")
	}
	return Value{}, nil
}

// Change returns the KeyUse that the requester needs to have approved in order to enable or delete a
// version of the key. Version 0 means all versions. deleteWait is the [KeyDelete.After] of a deletion,
// and otherwise 0. Change does not modify the key.
func (k *Key) Change(action KeyAction, version uint64, deleteWait int64, requester dkek.Fingerprint) *KeyUse {
	use := &KeyUse{Key: k.ID, Name: k.Name, N: version, Action: action, By: requester, After: deleteWait}
	if version == 0 {
		use.Newest = k.Newest
	}
	return use
}

// consumeRuleApproval enforces the key's approval rule, if it has one, for a command that enables or
// deletes the key. It sets the workload of requested to that of the command, finds an approved
// ceremony that covers requested, and closes it so that the approval is used only once.
//
// If there is no such ceremony, it returns an error with the code [Unapproved], and saves requested
// for [MissingRuleApproval].
func (t *txn) consumeRuleApproval(requested *KeyUse) *Error {
	rule := t.Rule(requested.Name)
	if !rule.RequiresApproval() {
		return nil
	}
	requested.Workload = t.command.Workload
	for _, ceremony := range t.listOpenCeremonies() {
		request, err := parseCeremonyRequest(ceremony.Open)
		if err != nil || request.Use == nil {
			continue
		}
		if ceremony.Live(t.now) && request.Use.Covers(requested) { // Live: approved and not expired
			t.closeCeremony(ceremony, OutcomeSuccess, "")
			return nil
		}
	}
	t.unapprovedKeyUse = requested
	return refuse(Unapproved, "a request to %s key %s needs the approval of %s",
		requested.Action, requested.Name, rule.Rule)
}
