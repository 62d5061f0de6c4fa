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
	version, err := v.findExportVersion(e)
	if err != nil {
		return nil, err
	}
	return version, nil
}

func (v *View) findExportVersion(e *KeyExport) (*Version, *Error) {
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

// checkKeyExportRequest checks that the version exists as the export names it, and that the
// receiver may have it.
func (t *txn) checkKeyExportRequest(o *CeremonyRequest, _ *Ceremony) *Error {
	if _, ok := t.Operator(o.Export.To); !ok && o.Export.To != o.Opener.Fingerprint {
		return refuse(NotAllowed, "a wrapped key goes to an operator, or to the node that opens its export")
	}
	_, err := t.findExportVersion(o.Export)
	return err
}

// checkKeyExportReady checks that a key export is approved, and that the state still has its version.
func (t *txn) checkKeyExportReady(c *Ceremony) *Error {
	if c.Approved == 0 {
		return refuse(WrongState, "ceremony %v is not approved", c.ID)
	}
	o, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	if _, err := t.findExportVersion(o.Export); err != nil {
		return err
	}
	return nil
}

// auditKeyExport adds an audit record. It is called each time that a wrapped key is handed out.
func (t *txn) auditKeyExport(c *Ceremony, detail string) {
	if o, err := parseCeremonyRequest(c.Open); err == nil {
		t.audit("key export", versionName(o.Export.Name, o.Export.N), detail,
			t.ceremonyAttrs(c.Open).with("approved_by", t.formatSigners(c.Approvals)...))
	}
}
