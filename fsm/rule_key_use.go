package fsm

import (
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// KeyAction is something that a [KeyRule] demands approvals for.
type KeyAction string

const (
	ActionSign    KeyAction = "sign"
	ActionDecrypt KeyAction = "decrypt"
	ActionDerive  KeyAction = "derive"
	ActionMAC     KeyAction = "mac"
	ActionEnable  KeyAction = "enable"
	ActionDelete  KeyAction = "delete"
)

// Verb is the right that a caller needs for an action; 0 for an unknown action.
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

// KeyUse is what a ceremony of kind [CeremonyKeyUse] permits, until the ceremony expires.
type KeyUse struct {
	Key  KeyID  `cbor:"1,keyasint"`
	Name string `cbor:"2,keyasint"`
	// N is the version. To enable or delete, 0 is all versions.
	N uint64 `cbor:"3,keyasint,omitempty"`
	// Material is [Material.Fingerprint] of the version. It is zero to enable or delete.
	Material dkek.Fingerprint `cbor:"4,keyasint"`
	Action   KeyAction        `cbor:"5,keyasint"`
	// By is the fingerprint of the only caller who may do it: the one who asked.
	By dkek.Fingerprint `cbor:"6,keyasint"`
	// Count is how many different inputs the caller may choose. It is 0 if Input is set, and to
	// enable or delete.
	Count int `cbor:"7,keyasint,omitempty"`
	// Input is the one input that is permitted.
	Input *UseInput `cbor:"8,keyasint,omitempty"`
	// After, to delete, is that of [KeyDelete].
	After int64 `cbor:"9,keyasint,omitempty"`
	// Newest, if N is 0, is the key's newest version. After a rotation the approval permits nothing.
	Newest uint64 `cbor:"10,keyasint,omitempty"`
	// Ranges, to delete, are those of [KeyDelete]. N and Newest are 0 then. Since version 11.
	Ranges VersionRanges `cbor:"11,keyasint,omitempty"`
	// Workload, if By is a login, is the only one of its workloads that may do it. Since version 13.
	Workload Workload `cbor:"12,keyasint,omitzero"`
}

// UseInput identifies the input of one use of a key.
type UseInput struct {
	// Digest is the digest that is signed. If a use takes no digest of a named hash, it is the
	// SHA-256 of the message, the ciphertext, or the peer's SubjectPublicKeyInfo.
	Digest []byte `cbor:"1,keyasint"`
	// Hash and Scheme are those of the use, as the API names them.
	Hash   string `cbor:"2,keyasint,omitempty"`
	Scheme string `cbor:"3,keyasint,omitempty"`
	// Additional is the SHA-256 of the additional data or label, if there is any.
	Additional []byte `cbor:"4,keyasint,omitempty"`
}

// Sum is SHA-256 over "keycustodian v1 use", 0 and the input's CBOR.
func (i *UseInput) Sum() dkek.Hash {
	encoded, _ := marshalCanonical(i) // none of its fields can fail to encode
	return sha256.Sum256(append([]byte("keycustodian v1 use\x00"), encoded...))
}

// Fingerprint identifies a key version to people: SHA-256 of its public key, or for AES of its check.
func (m *Material) Fingerprint() dkek.Fingerprint {
	return FingerprintOf(slices.Concat(m.Public, m.Check))
}

// Covers reports whether an approval of u permits what is asked for.
func (u *KeyUse) Covers(asked *KeyUse) bool {
	if !u.Workload.covers(asked.Workload) {
		return false
	}
	same := u.Key == asked.Key && u.Name == asked.Name && u.N == asked.N && u.Newest == asked.Newest && u.Material == asked.Material &&
		u.Action == asked.Action && u.By == asked.By && u.After == asked.After && u.Ranges == asked.Ranges
	if u.Input == nil || asked.Input == nil {
		return same && u.Input == nil
	}
	return same && u.Input.Sum() == asked.Input.Sum()
}

// Equal reports whether two uses permit the same.
func (u *KeyUse) Equal(other *KeyUse) bool {
	return u.Covers(other) && other.Covers(u) && u.Count == other.Count
}

// Ref returns NAME, NAME@VERSION or NAME@RANGES.
func (u *KeyUse) Ref() string { return u.Ranges.formatRef(u.Name, u.N) }

// Uses is how many different inputs an approval permits.
func (u *KeyUse) Uses() int { return max(u.Count, 1) }

// maxDigestSize is the length of the longest digest, that of SHA-512.
const maxDigestSize = 64

func (u *KeyUse) validate() *Error {
	if err := u.Workload.validate(); err != nil {
		return err
	}
	if u.Ranges != "" {
		if _, err := u.Ranges.parse(); err != nil || u.Action != ActionDelete || u.N != 0 || u.Newest != 0 {
			return refuse(BadRequest, "ranges belong to a deletion, instead of a version")
		}
	}
	switch verb := u.Action.Verb(); {
	case verb == 0:
		return refuse(BadRequest, "unknown action %.40q", u.Action)
	case u.After < 0 || u.After > MaxDeleteWait.Milliseconds() || u.After != 0 && u.Action != ActionDelete:
		return refuse(BadRequest, "a wait belongs to a deletion: up to %v", words.Duration(MaxDeleteWait))
	case verb == Manage && (u.Count != 0 || u.Input != nil || u.Material != dkek.Fingerprint{}):
		return refuse(BadRequest, "to %s takes no input and no count", u.Action)
	case verb == Manage:
		return nil
	case u.Count < 0 || u.Count > MaxKeyUsesPerApproval || (u.Count > 0) == (u.Input != nil):
		return refuse(BadRequest, "a use names its input, or a count of 1 to %d", MaxKeyUsesPerApproval)
	case u.Input == nil:
		return nil
	case len(u.Input.Digest) == 0 || len(u.Input.Digest) > maxDigestSize || len(u.Input.Additional) != 0 && len(u.Input.Additional) != sha256.Size:
		return refuse(BadRequest, "the input of a use is named by digests")
	}
	return validateText("hash and scheme", u.Input.Hash+u.Input.Scheme, MaxShortNameLen)
}

// checkKeyUseRequest checks that the caller may do this but for the approvals. These ceremonies have
// limits of their own, so that a client cannot keep operators from opening others.
func (t *txn) checkKeyUseRequest(o *CeremonyRequest, _ *Ceremony) *Error {
	u := o.Use
	key, ok := t.Key(u.Name)
	if !ok || key.ID != u.Key {
		return refuse(NotFound, "no key %.128s as the Open names it", u.Name)
	}
	if err := t.authorise(u.By, u.Action.Verb(), u.Name); err != nil {
		return err
	}
	if err := t.requireWorkload(u); err != nil {
		return err
	}
	if !t.Rule(u.Name).RequiresApproval() {
		return refuse(WrongState, "key %s needs no approvals", u.Name)
	}
	if version, ok := t.Version(key.ID, u.N); u.Action.Verb() != Manage && (!ok || version.Material.Fingerprint() != u.Material) {
		return refuse(NotFound, "no version %s as the Open names it", versionName(u.Name, u.N))
	}
	all, own := 0, 0
	for _, c := range t.listOpenCeremonies() {
		other, err := parseCeremonyRequest(c.Open)
		if err != nil || other.Use == nil || t.now > c.Expires {
			continue
		}
		if other.Use.Equal(u) {
			return refuse(Exists, "ceremony %v asks for the same", c.ID)
		}
		if all++; other.Use.By == u.By {
			own++
		}
	}
	if all >= MaxOpenKeyUses || own >= MaxOpenKeyUsesPerCaller {
		return refuse(TooMany, "%d requests for approval can be open for one caller, and %d for all: use or deny some", MaxOpenKeyUsesPerCaller, MaxOpenKeyUses)
	}
	return nil
}

// KeyUsed records that an approved use is about to be done for the caller. The ceremony succeeds
// with the last input that it permits. An input that is recorded changes nothing. Since version 6.
type KeyUsed struct {
	Ceremony CeremonyID `cbor:"1,keyasint"`
	Input    UseInput   `cbor:"2,keyasint"`
}

func (*KeyUsed) Kind() Kind { return KindKeyUsed }

func (b *KeyUsed) apply(t *txn) (Value, *Error) {
	sum := b.Input.Sum()
	if c, ok := t.Ceremony(b.Ceremony); ok && c.Outcome == OutcomeSuccess && slices.Contains(c.Used, sum) {
		return Value{}, nil
	}
	c, err := t.requireLiveCeremony(b.Ceremony)
	if err != nil {
		return Value{}, err
	}
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return Value{}, err
	}
	if o.Use == nil || o.Use.Action.Verb() == Manage {
		return Value{}, refuse(BadRequest, "ceremony %v permits no use of a key", c.ID)
	}
	asked := *o.Use
	asked.By, asked.Workload, asked.Count, asked.Input = t.caller(), t.command.Workload, 0, &b.Input
	if err := asked.validate(); err != nil {
		return Value{}, err
	}
	if !o.Use.Covers(&asked) {
		return Value{}, refuse(NotAllowed, "ceremony %v is for another caller or input", c.ID)
	}
	if slices.Contains(c.Used, sum) {
		return Value{}, nil
	}
	next := *c
	next.Used = append(slices.Clone(c.Used), sum)
	t.putRow(&next)
	t.audit("key "+string(asked.Action), versionName(asked.Name, asked.N), fmt.Sprintf("%x, approved in ceremony %v", b.Input.Digest, c.ID),
		t.ceremonyAttrs(c.Open).with("approved_by", t.formatSigners(c.Approvals)...).with("used_digest", fmt.Sprintf("%x", b.Input.Digest)))
	if len(next.Used) == o.Use.Uses() {
		t.closeCeremony(&next, OutcomeSuccess, "")
	}
	return Value{}, nil
}

// Change returns what a caller must be permitted in order to enable or delete version n of the key,
// or with 0 all its versions.
func (k *Key) Change(action KeyAction, n uint64, after int64, by dkek.Fingerprint) *KeyUse {
	u := &KeyUse{Key: k.ID, Name: k.Name, N: n, Action: action, By: by, After: after}
	if n == 0 {
		u.Newest = k.Newest
	}
	return u
}

// consumeRuleApproval refuses to enable or delete a key whose rule demands approvals, unless a ceremony
// permits the caller just that. It ends that ceremony.
func (t *txn) consumeRuleApproval(asked *KeyUse) *Error {
	rule := t.Rule(asked.Name)
	if !rule.RequiresApproval() {
		return nil
	}
	asked.Workload = t.command.Workload
	for _, c := range t.listOpenCeremonies() {
		if o, err := parseCeremonyRequest(c.Open); err == nil && o.Use != nil && c.Live(t.now) && o.Use.Covers(asked) {
			t.closeCeremony(c, OutcomeSuccess, "")
			return nil
		}
	}
	t.unapprovedKeyUse = asked
	return refuse(Unapproved, "to %s key %s needs the approval of %s", asked.Action, asked.Name, rule.Rule)
}
