package fsm

import (
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// KeyExport is the one version that a ceremony of kind [CeremonyKeyExport] hands out.
// It stays wrapped: only a person who also has the DKEK then has the key. The
// operators approve exactly this blob, and no share.
type KeyExport struct {
	Key  KeyID       `cbor:"1,keyasint"`
	Name string      `cbor:"2,keyasint"`
	N    uint64      `cbor:"3,keyasint"` // the version
	Type hsm.KeyType `cbor:"4,keyasint"`
	Blob dkek.Hash   `cbor:"5,keyasint"` // SHA-256 of the wrapped key
	// To is the fingerprint of the only key that may fetch it: the key of the operator
	// who asked for it, or the opener's own, for the program that the opener runs in.
	To dkek.Fingerprint `cbor:"6,keyasint"`
}

// Exported returns the version that an approved export hands out. It fails if the
// state does not have the version that was approved: the version was destroyed, or
// this is another cluster's state.
func (v *View) Exported(e *KeyExport) (*Version, error) {
	version, err := v.exported(e)
	if err != nil {
		return nil, err
	}
	return version, nil
}

func (v *View) exported(e *KeyExport) (*Version, *Error) {
	key, ok := v.Key(e.Name)
	if !ok || key.ID != e.Key || key.Type != e.Type {
		return nil, refuse(NotFound, "no key %.128s of type %.40s as the export names it", e.Name, e.Type)
	}
	version, ok := v.Version(key.ID, e.N)
	switch {
	case !ok:
		return nil, refuse(NotFound, "key %s has no version %d: the newest is %d", e.Name, e.N, key.Newest)
	case !version.State.Live():
		return nil, refuse(WrongState, "%s is %s", versionName(e.Name, e.N), version.State)
	case v.RewrapDue() && (version.Former != nil || v.IsFormer(version.Material.KCV)):
		return nil, refuse(WrongState, "the DKEK is being replaced, and %s is not rewrapped yet: nodectl dkek rekey", versionName(e.Name, e.N))
	case sha256.Sum256(version.Material.Blob) != e.Blob:
		return nil, refuse(Conflict, "%s has another blob than the export names", versionName(e.Name, e.N))
	}
	return version, nil
}

// openKeyExport checks that the version exists as the export names it, and that the
// receiver may have it.
func (t *txn) openKeyExport(o *Open) *Error {
	if _, ok := t.Operator(o.Export.To); !ok && o.Export.To != o.Opener.Fingerprint {
		return refuse(NotAllowed, "a wrapped key goes to an operator, or to the node that opens its export")
	}
	_, err := t.exported(o.Export)
	return err
}

// handedOut adds an audit record. It is called each time that a wrapped key is handed out.
func (t *txn) handedOut(c *Ceremony, detail string) {
	if o, err := parseOpen(c.Open); err == nil {
		t.audit("key export", versionName(o.Export.Name, o.Export.N), detail,
			t.ceremonyFacts(c.Open).and("approved_by", t.signers(c.Approvals)...))
	}
}

// since returns the first command version that allows what an Open holds.
func (o *Open) since() uint64 {
	if o.Kind == CeremonyKeyPolicy || o.KeyPolicy != nil {
		return KeyPolicySince
	}
	if o.Permit != nil && o.Permit.Remove != nil {
		return AcceptLossSince
	}
	former := o.Plan != nil && o.Plan.Former != nil || o.Escrow != nil && o.Escrow.Plan.Former != nil
	if former || o.Kind == CeremonyRewrap || o.Rewrap != nil || o.Retire != (dkek.KCV{}) {
		return RekeySince
	}
	if o.Kind == CeremonyKeyImport || o.Import != nil {
		return PrivateImportSince
	}
	if o.Change != nil && o.Change.Rule.since() == ApproversSince {
		return ApproversSince
	}
	if o.Kind == CeremonyChange || o.Permit != nil || o.Proposal != nil && (o.Proposal.Policy.DualControl || o.Proposal.EndsDualControl) {
		return dualControlSince
	}
	if o.Kind == CeremonyKeyUse || o.Kind == CeremonyKeyRule || o.Rule != nil || o.Use != nil || o.Change != nil {
		return rulesSince
	}
	if o.Kind == CeremonyKeyExport || o.Export != nil {
		return 2
	}
	if o.Kind == CeremonyEscrow || o.Escrow != nil {
		return 2
	}
	if o.Kind == CeremonyExport || len(o.Quorum) > 0 || len(o.Files) > 0 {
		return 2
	}
	return 1
}
