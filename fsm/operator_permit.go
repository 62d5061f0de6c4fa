package fsm

import (
	"bytes"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Permit is the one change that a ceremony of kind [CeremonyPermit] permits, once, until the
// ceremony expires. Exactly one of Client, Token, Delete, Device and Remove is set.
type Permit struct {
	// By is the fingerprint of the only caller who may make the change: the one who asked.
	By dkek.Fingerprint `cbor:"1,keyasint"`
	// Client is a client as it is after the change. Before is what it has now, and nil if it is new.
	Client *ClientPermissions `cbor:"2,keyasint,omitempty"`
	Before *ClientPermissions `cbor:"3,keyasint,omitempty"`
	Token  *TokenTerms        `cbor:"4,keyasint,omitempty"`
	// Delete is a deletion sooner than the policy's wait, as [Key.Change] returns it.
	Delete *KeyUse      `cbor:"5,keyasint,omitempty"`
	Device *DeviceTerms `cbor:"6,keyasint,omitempty"`
	Remove *RemoveTerms `cbor:"7,keyasint,omitempty"` // since version 11
}

// RemoveTerms name the member of a [MemberRemove] that accepts the loss of a needed share.
type RemoveTerms struct {
	Node dkek.NodeID `cbor:"1,keyasint"`
	Name string      `cbor:"2,keyasint"`
}

// TokenTerms describe a join token. They leave out its fingerprint, so that the caller need not keep a
// secret while the operators decide.
type TokenTerms struct {
	Name    string `cbor:"1,keyasint,omitempty"` // empty: [DefaultTokenName] of its fingerprint
	Seconds int64  `cbor:"2,keyasint"`           // for which it works, give or take tokenTTLTolerance
}

// tokenTTLTolerance allows for the time between a request and its stamp.
const tokenTTLTolerance = time.Minute

// DefaultTokenName is the name of a token that was given none.
func DefaultTokenName(f dkek.Fingerprint) string { return "token-" + f.String()[:8] }

// DeviceTerms are those fields of a [DeviceStatement] that say what is destroyed.
type DeviceTerms struct {
	Node   dkek.NodeID `cbor:"1,keyasint"`
	Kind   string      `cbor:"2,keyasint"`
	Serial string      `cbor:"3,keyasint"`
	Act    DeviceAct   `cbor:"4,keyasint"` // ActWipe or ActDelete
	Slot   uint32      `cbor:"5,keyasint,omitempty"`
}

// Permit returns what an operator's order needs under dual control, or nil if it destroys nothing.
func (s *DeviceStatement) Permit(by dkek.Fingerprint) *Permit {
	if s.Act == ActAdopt {
		return nil
	}
	return &Permit{By: by, Device: &DeviceTerms{Node: s.Node, Kind: s.DeviceKind, Serial: s.DeviceSerial, Act: s.Act, Slot: s.Slot}}
}

// Covers reports whether an approval of p permits what is asked for. A nil p permits nothing.
func (p *Permit) Covers(asked *Permit) bool {
	if p == nil {
		return false
	}
	same := *asked
	if p.Token != nil && asked.Token != nil && (time.Duration(p.Token.Seconds-asked.Token.Seconds)*time.Second).Abs() <= tokenTTLTolerance {
		same.Token = &TokenTerms{Name: asked.Token.Name, Seconds: p.Token.Seconds}
	}
	if p.Delete != nil && asked.Delete != nil && p.Delete.Workload.covers(asked.Delete.Workload) {
		deletion := *asked.Delete
		deletion.Workload = p.Delete.Workload
		same.Delete = &deletion
	}
	x, _ := marshalCanonical(p) // none of its fields can fail to encode
	y, _ := marshalCanonical(&same)
	return bytes.Equal(x, y)
}

// String names the change in a few words, such as "add client ci".
func (p *Permit) String() string {
	switch {
	case p.Client != nil && p.Before == nil:
		return "add client " + p.Client.Name
	case p.Client != nil && (p.Client.hasChangedLogin() || p.Before.hasChangedLogin()) &&
		!p.Client.Login.Equal(p.Before.Login):
		return "change login " + p.Client.Name
	case p.Client != nil:
		return "give client " + p.Client.Name + " more rights"
	case p.Token != nil:
		return "make a join token"
	case p.Delete != nil:
		return "delete key " + p.Delete.Ref() + " sooner than the policy's wait"
	case p.Remove != nil:
		return "remove member " + p.Remove.Name + " even if too few good shares remain"
	case p.Device == nil:
		return "change nothing"
	case p.Device.Act == ActWipe:
		return "wipe device " + p.Device.Serial
	}
	return fmt.Sprintf("delete the object in slot %d of device %s", p.Device.Slot, p.Device.Serial)
}

func (p *Permit) validate(version uint64) *Error {
	changes := 0
	for _, set := range []bool{p.Client != nil, p.Token != nil, p.Delete != nil, p.Device != nil, p.Remove != nil} {
		if set {
			changes++
		}
	}
	switch {
	case changes != 1 || p.Before != nil && p.Client == nil:
		return refuse(BadRequest, "a ceremony permits one change")
	case p.Client != nil:
		if err := p.Before.validate(version, false); err != nil {
			return err
		}
		return p.Client.validate(version, p.Before == nil)
	case p.Token != nil:
		if p.Token.Seconds < 0 || p.Token.Seconds > int64(MaxJoinTokenTTL/time.Second) {
			return refuse(BadRequest, "a token lives %v at most", words.Duration(MaxJoinTokenTTL))
		}
		return validateText("token", p.Token.Name, MaxShortNameLen)
	case p.Delete != nil:
		if p.Delete.Action != ActionDelete || p.Delete.By != p.By {
			return refuse(BadRequest, "want a deletion by the caller who asks")
		}
		if err := validateKeyName(version, p.Delete.Name); err != nil {
			return err
		}
		return p.Delete.validate()
	case p.Remove != nil:
		return validateText("member", p.Remove.Name, MaxShortNameLen)
	case p.Device.Act != ActWipe && p.Device.Act != ActDelete:
		return refuse(BadRequest, "device: want %s or %s", ActWipe, ActDelete)
	}
	return validateText("device", p.Device.Kind+p.Device.Serial, 2*MaxShortTextLen)
}
