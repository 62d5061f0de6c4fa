package fsm

import (
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// KeyExport is the part of a ceremony request that specifies which key version a
// [CeremonyKeyExport] exports, and to whom. The operators approve one specific blob (wrapped key).
// No share of the DKEK is released, so the recipient can unwrap the blob only if it has the DKEK
// from elsewhere.
//
// Once the ceremony is approved, the recipient can fetch the blob from a node, repeatedly, until the
// ceremony expires. Every fetch must be audited, so each time the node proposes a [CeremonyClose] with
// the outcome success. The first such command closes the ceremony and adds an audit record. The later
// ones only add an audit record.
type KeyExport struct {
	Key  KeyID       `cbor:"1,keyasint"`
	Name string      `cbor:"2,keyasint"` // name of the key
	N    uint64      `cbor:"3,keyasint"` // version number
	Type hsm.KeyType `cbor:"4,keyasint"`
	Blob dkek.Hash   `cbor:"5,keyasint"` // SHA-256 of the blob

	// To is the fingerprint of the only caller that may fetch the blob: the operator who requested the
	// export or, if a host program requested it, the embedded node that opened the ceremony.
	To dkek.Fingerprint `cbor:"6,keyasint"`
}

// Exported returns the version that is to be exported. It does not check that the export is approved.
//
// It returns an error if the state does not have exactly that version and blob, for example because the
// version has been destroyed or the export is from another cluster. It also fails while the version
// awaits the completion of a rewrap: the step of a rekey that wraps the keys under the new DKEK.
func (v *View) Exported(export *KeyExport) (*Version, error) {
	version, err := v.findExportVersion(export)
	if err != nil {
		return nil, err
	}
	return version, nil // not err: a nil *Error would be a non-nil error
}

// findExportVersion implements [View.Exported], with the concrete error type that commands return.
func (v *View) findExportVersion(export *KeyExport) (*Version, *Error) {
	key, ok := v.Key(export.Name)
	if !ok || key.ID != export.Key || key.Type != export.Type {
		return nil, refuse(NotFound,
			"the key that the export specifies (%.128s, type %.40s) does not exist: "+
				"check the name, then request the export again", export.Name, export.Type)
	}

	version, ok := v.Version(key.ID, export.N)
	if !ok {
		return nil, refuse(NotFound, "key %s has no version %d: the newest is %d", export.Name, export.N, key.Newest)
	}
	switch {
	case !version.State.Live(): // destroyed
		return nil, refuse(WrongState, "%s is %s", versionName(export.Name, export.N), version.State)
	case v.awaitsRewrapCompletion(version):
		return nil, refuse(WrongState, "the DKEK is being replaced, and %s is not rewrapped yet",
			versionName(export.Name, export.N)).WithCause(cause.RekeyDue)
	case sha256.Sum256(version.Material.Blob) != export.Blob:
		return nil, refuse(Conflict,
			"the wrapped key of %s differs from the one in the export request: request the export again",
			versionName(export.Name, export.N))
	}
	return version, nil
}

// awaitsRewrapCompletion reports whether a rewrap is unfinished and the blob of version is not final. Either the
// blob is still wrapped under the former DKEK, or it has been replaced by a new one that may still be unchecked.
func (v *View) awaitsRewrapCompletion(version *Version) bool {
	if !v.RewrapDue() {
		return false
	}
	retainsOldBlob := version.Former != nil // a rewrap moves the previous blob to Former
	wrappedUnderFormerDKEK := v.IsFormer(version.Material.KCV)
	return retainsOldBlob || wrappedUnderFormerDKEK
}

// checkKeyExportRequest checks a request to open a key export ceremony. The recipient must be an
// operator or the node that opens the ceremony, and the version must exist as specified.
func (t *txn) checkKeyExportRequest(request *CeremonyRequest, _ *Ceremony) *Error {
	_, toOperator := t.Operator(request.Export.To)
	toOpener := request.Export.To == request.Opener.Fingerprint
	if !toOperator && !toOpener {
		return refuse(NotAllowed,
			"a wrapped key can be exported only to an operator, or to the node that requests the export")
	}
	_, err := t.findExportVersion(request.Export)
	return err
}

// checkKeyExportReady checks that a node may close a key export as a success, and so hand out the
// blob. The ceremony must be approved, and the state must still have the approved blob.
func (t *txn) checkKeyExportReady(ceremony *Ceremony) *Error {
	if ceremony.Approved == 0 { // Approved is the log index of the approval, or 0 before it
		return refuse(WrongState, "ceremony %v is not approved", ceremony.ID)
	}
	request, err := parseCeremonyRequest(ceremony.Open) // Open is the encoded request
	if err != nil {
		return err
	}
	if _, err := t.findExportVersion(request.Export); err != nil {
		return err
	}
	return nil
}

// auditKeyExport adds the audit record for one fetch of the exported blob.
func (t *txn) auditKeyExport(ceremony *Ceremony, detail string) {
	request, err := parseCeremonyRequest(ceremony.Open)
	if err != nil {
		return // not expected: the request was parsed when the ceremony was opened
	}
	t.audit("key export", versionName(request.Export.Name, request.Export.N), detail,
		t.ceremonyAttrs(ceremony.Open).with("approved_by", t.formatSigners(ceremony.Approvals)...))
}
