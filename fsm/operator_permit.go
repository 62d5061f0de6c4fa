package fsm

import (
	"bytes"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Permit describes a change that operators must approve under dual control. It is the content of a
// ceremony of kind [CeremonyPermit]. Once that ceremony is approved, the requester may make the change
// one time, before the ceremony expires.
//
// Exactly one of Client, Token, Delete, Device, Remove, Import and Rotate is set.
type Permit struct {
	// By is the fingerprint of the requester, who is the only caller that may make the change.
	By dkek.Fingerprint `cbor:"1,keyasint"`

	// Client permits adding a client or extending its access. It holds the permissions after the
	// change. Before holds the current permissions, and is nil for a new client. If those are changed
	// in the meantime, the permit no longer applies.
	Client *ClientPermissions `cbor:"2,keyasint,omitempty"`
	Before *ClientPermissions `cbor:"3,keyasint,omitempty"`

	// Token permits creating a join token.
	Token *TokenTerms `cbor:"4,keyasint,omitempty"`

	// Delete permits deleting a key. It is a [KeyUse] with [ActionDelete], because approval rules describe
	// a deletion in the same way. Its waiting period is shorter than the cluster policy's, unless FullWait is set.
	Delete *KeyUse `cbor:"5,keyasint,omitempty"`

	// Device permits wiping a device, or deleting a quarantined object from it.
	Device *DeviceTerms `cbor:"6,keyasint,omitempty"`

	// Remove permits removing a member even if fewer holders than the threshold could then still
	// read their shares of the DKEK. It requires command version 11.
	Remove *RemoveTerms `cbor:"7,keyasint,omitempty"`

	// Import permits adding a version from outside the cluster to an existing key. If the key has an
	// approval rule, its approvers must approve as well, and the permit is needed even without dual
	// control. It requires command version 14.
	Import *VersionTerms `cbor:"8,keyasint,omitempty"`

	// FullWait marks a Delete with at least the policy's waiting period. It requires command version 15.
	FullWait bool `cbor:"9,keyasint,omitempty"`

	// Rotate permits rotating a key that has an approval rule, or giving it a schedule. The rule's approvers
	// must approve as well, and the permit is needed even without dual control. It requires command version 15.
	Rotate *RotationTerms `cbor:"10,keyasint,omitempty"`
}

// RemoveTerms identifies the member that a [MemberRemove] command with AcceptLoss may remove.
type RemoveTerms struct {
	Node dkek.NodeID `cbor:"1,keyasint"`
	Name string      `cbor:"2,keyasint"`
}

// TokenTerms describes the join token that a permit allows. It omits the token's fingerprint, so that
// the requester need not store the token's secret while the operators decide.
type TokenTerms struct {
	// Name is the token's name, or empty if the token has its [DefaultTokenName].
	Name string `cbor:"1,keyasint,omitempty"`
	// Seconds is the token's lifetime. The actual lifetime may differ by up to tokenTTLTolerance.
	Seconds int64 `cbor:"2,keyasint"`
}

// tokenTTLTolerance is how much a join token's lifetime may differ from the approved one. A command
// specifies an absolute expiry, so the lifetime depends on how long the command takes to reach the
// leader, which assigns its time.
const tokenTTLTolerance = time.Minute

// DefaultTokenName returns the name of a join token whose creator did not choose one.
func DefaultTokenName(fingerprint dkek.Fingerprint) string {
	return "token-" + fingerprint.String()[:8]
}

// DeviceTerms holds the fields of a signed device command ([DeviceStatement]) that specify what the
// command destroys.
type DeviceTerms struct {
	Node   dkek.NodeID `cbor:"1,keyasint"`           // the node that owns the device
	Kind   string      `cbor:"2,keyasint"`           // the kind of device
	Serial string      `cbor:"3,keyasint"`           // the device's serial number
	Act    DeviceAct   `cbor:"4,keyasint"`           // the action: ActWipe or ActDelete
	Slot   uint32      `cbor:"5,keyasint,omitempty"` // for ActDelete, the slot of the object
}

// Permit returns the permit that the given operator needs for this device command under dual control.
// It returns nil for [ActAdopt], which imports a quarantined object as a key and so loses nothing.
func (s *DeviceStatement) Permit(operator dkek.Fingerprint) *Permit {
	if s.Act == ActAdopt {
		return nil
	}
	return &Permit{
		By:     operator,
		Device: &DeviceTerms{Node: s.Node, Kind: s.DeviceKind, Serial: s.DeviceSerial, Act: s.Act, Slot: s.Slot},
	}
}

// Covers reports whether an approval of p allows the requested change. It returns false if p is nil.
//
// The two permits must be identical, with two exceptions:
//
//   - The approved and the requested lifetime of a join token may differ by up to a minute.
//   - If a login requests a deletion, the permit names the [Workload], that is, which of the programs
//     that share the login made the request. Only the workloads' IDs are compared, and an approved
//     permit that names no workload is valid for all of them.
func (p *Permit) Covers(requested *Permit) bool {
	if p == nil {
		return false
	}

	// Remove the allowed differences from a copy of requested, and then compare the encodings.
	normalised := *requested
	if p.Token != nil && requested.Token != nil {
		difference := time.Duration(p.Token.Seconds-requested.Token.Seconds) * time.Second
		if difference.Abs() <= tokenTTLTolerance {
			normalised.Token = &TokenTerms{Name: requested.Token.Name, Seconds: p.Token.Seconds}
		}
	}
	if p.Delete != nil && requested.Delete != nil && p.Delete.Workload.covers(requested.Delete.Workload) {
		deletion := *requested.Delete
		deletion.Workload = p.Delete.Workload
		normalised.Delete = &deletion
	}
	approvedBytes, _ := marshalCanonical(p) // encoding this type cannot fail
	requestedBytes, _ := marshalCanonical(&normalised)
	return bytes.Equal(approvedBytes, requestedBytes)
}

// String describes the change as a short verb phrase, such as "add client ci". The text is stored in
// the replicated state, for example in audit records, so it must not change.
func (p *Permit) String() string {
	switch {
	case p.Client != nil && p.Before == nil:
		return "add client " + p.Client.Name
	case p.Client != nil && p.changesLogin():
		return "change login " + p.Client.Name
	case p.Client != nil:
		return "give client " + p.Client.Name + " more rights"
	case p.Token != nil:
		return "make a join token"
	case p.Delete != nil && p.FullWait:
		return "delete key " + p.Delete.Ref()
	case p.Delete != nil:
		return "delete key " + p.Delete.Ref() + " sooner than the policy's wait"
	case p.Remove != nil:
		return "remove member " + p.Remove.Name + " even if too few good shares remain"
	case p.Import != nil:
		return "import " + versionName(p.Import.Name, p.Import.Version)
	case p.Rotate != nil:
		return p.Rotate.describe()
	case p.Device == nil: // no change is set, so the permit is invalid
		return "change nothing"
	case p.Device.Act == ActWipe:
		return "wipe device " + p.Device.Serial
	}
	return fmt.Sprintf("delete the object in slot %d of device %s", p.Device.Slot, p.Device.Serial)
}

// RuleKeyName returns the name of the key whose approval rule applies to the permit, or "" if there is none.
func (p *Permit) RuleKeyName() string {
	switch {
	case p.Import != nil:
		return p.Import.Name
	case p.Rotate != nil:
		return p.Rotate.Name
	}
	return ""
}

// changesLogin reports whether the permit changes an existing client's [LoginBinding], which specifies
// the JWTs that can log in as that client. p.Client and p.Before must not be nil.
func (p *Permit) changesLogin() bool {
	// If a binding is changed, the old or the new one must differ from the binding with which the client
	// was added. hasChangedLogin tests for that difference.
	if !p.Client.hasChangedLogin() && !p.Before.hasChangedLogin() {
		// The bindings can still be unequal in an inconsistent permit, for example if Client has the
		// original binding and Before has none. Builds from before [loginOptionsSince] accept such a
		// permit and do not describe it as a change of login. String must return the same text as those
		// builds, because the text is stored in the replicated state.
		return false
	}
	return !p.Client.Login.Equal(p.Before.Login)
}

// validate checks that the permit describes exactly one change, and that the change is well formed at
// the given command version. Whether that version supports each field is checked elsewhere, for the
// ceremony request as a whole.
func (p *Permit) validate(version uint64) *Error {
	changeCount := 0
	for _, isSet := range []bool{
		p.Client != nil, p.Token != nil, p.Delete != nil, p.Device != nil, p.Remove != nil, p.Import != nil,
		p.Rotate != nil,
	} {
		if isSet {
			changeCount++
		}
	}
	hasStrayField := (p.Before != nil && p.Client == nil) || (p.FullWait && p.Delete == nil)
	if changeCount != 1 || hasStrayField {
		return refuse(BadRequest, "malformed request: a dual control request must describe exactly one change")
	}

	switch {
	case p.Client != nil:
		// For a new client, Before is nil, which validate accepts.
		if err := p.Before.validate(version, false /* isNew */); err != nil {
			return err
		}
		isNew := p.Before == nil
		return p.Client.validate(version, isNew)
	case p.Token != nil:
		if p.Token.Seconds < 0 || p.Token.Seconds > int64(MaxJoinTokenTTL/time.Second) {
			return refuse(BadRequest, "a join token can be valid for at most %v", words.Duration(MaxJoinTokenTTL))
		}
		return validateText("token", p.Token.Name, MaxShortNameLen)
	case p.Delete != nil:
		if p.Delete.Action != ActionDelete || p.Delete.By != p.By {
			return refuse(BadRequest,
				"malformed dual control request: the key action must be a deletion by the requester")
		}
		if err := validateKeyName(version, p.Delete.Name); err != nil {
			return err
		}
		return p.Delete.validate()
	case p.Remove != nil:
		return validateText("member", p.Remove.Name, MaxShortNameLen)
	case p.Import != nil:
		return p.Import.validate(version)
	case p.Rotate != nil:
		return p.Rotate.validate(version)
	default: // p.Device is set
		if p.Device.Act != ActWipe && p.Device.Act != ActDelete {
			return refuse(BadRequest, "malformed dual control request: the device action must be %s or %s",
				ActWipe, ActDelete)
		}
		// The two texts are checked as one, so only their total length is limited.
		return validateText("device", p.Device.Kind+p.Device.Serial, 2*MaxShortTextLen)
	}
}
