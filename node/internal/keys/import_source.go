package keys

import (
	"bytes"
	"context"
	"crypto"
	"crypto/sha256"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// An import must not add a key that the cluster has or had. Otherwise an old file could bring back a
// destroyed key, or give a key a second name to which its approval rule does not apply. This file records
// where an imported key came from, and recognises duplicates in three ways:
//
//   - By the public key or the blob (the wrapped key), before the key is unwrapped.
//   - By a MAC that the device computes with a symmetric key, after the key is unwrapped.
//   - By the ciphertext hash, which detects a relabelled blob.
//
// A PKCS #11 blob does not authenticate its key type. An operator who has imported a plaintext key could
// relabel its blob as an HMAC key and import the result. They would get a second key whose bytes they know,
// without the approvals that a plaintext import needs. Relabelling leaves the ciphertext in the blob
// unchanged, so a plaintext import stores the hash of that ciphertext in [fsm.Imported.Wrapped].
// [keyblob.ShortKeyHash] computes the hash. It returns nil unless the blob is a PKCS #11 blob whose key is
// short enough to pass as an HMAC key.

// An importSource is the origin of an imported key. A nil *importSource stands for a generated key.
type importSource struct {
	file *keyfile.Key
	hash dkek.Hash // identifies what was imported; becomes fsm.Imported.Source

	// A rebuild sets these two fields from the version's record in the backup.
	created     int64  // the original creation time, in Unix milliseconds
	wrappedHash []byte // the ciphertext hash, if the version had one

	// importMAC identifies a symmetric key: it is the key's MAC of a fixed message. It is set by
	// computeAndCheckImportMAC once the key is in the device, and is stored as fsm.Imported.Mark.
	importMAC []byte

	wasPlaintext    bool // the key arrived unwrapped, so an operator knows it
	underFormerDKEK bool // the key is being adopted from a device that still has the DKEK from before a rekey
}

// isUnderFormerDKEK reports whether the key is imported under the former DKEK. s may be nil.
func (s *importSource) isUnderFormerDKEK() bool { return s != nil && s.underFormerDKEK }

// newFileSource returns the source for a key that arrived already wrapped.
func newFileSource(file *keyfile.Key) *importSource {
	return &importSource{file: file, hash: sha256.Sum256(file.Blob)}
}

// importRecord returns the description of the source that is stored with the imported version.
func (s *importSource) importRecord(material fsm.Material) fsm.Imported {
	record := fsm.Imported{Source: s.hash, Mark: s.importMAC, Created: s.created}
	if s.wasPlaintext {
		record.Wrapped = keyblob.ShortKeyHash(material.Blob) // for findVersionByFile
	} else if len(s.wrappedHash) > 0 {
		// A rebuild is importing a version that once arrived in plaintext, and so needs a ciphertext hash.
		// Only a PKCS #11 blob yields one. Of these candidates, the last one that is available wins:
		//
		//  1. The hash that the backup recorded.
		//  2. The hash of the imported blob, which still exists in the backup.
		//  3. The hash of the blob that the device has just produced.
		record.Wrapped = s.wrappedHash
		for _, blob := range [][]byte{s.file.Blob, material.Blob} {
			if hash := keyblob.ShortKeyHash(blob); hash != nil {
				record.Wrapped = hash
			}
		}
	}
	return record
}

// matchesVersion reports whether version was imported from s. If s is nil, it reports whether version
// was generated rather than imported.
func (s *importSource) matchesVersion(version *fsm.Version) bool {
	if s == nil {
		return version.Imported == nil
	}
	return version.Imported != nil && version.Imported.Source == s.hash
}

// explainUnwrapError converts the device's error from unwrapping the source into an error for the
// caller. A bad blob and a wrong DKEK are reported as faults of the request, not of the device.
func (s *importSource) explainUnwrapError(err error) error {
	switch {
	case errors.Is(err, hsm.ErrBadBlob):
		return local.BadRequest("the device rejected the wrapped key in the file: %v", err)
	case errors.Is(err, hsm.ErrWrongDKEK):
		return &fsm.Error{Code: fsm.Conflict, Message: err.Error()}
	}
	return fmt.Errorf("unwrap: %w", err)
}

// checkMatchesObject checks that the unwrapped object has the expected type and, if the file specifies
// a public key, that public key.
func (s *importSource) checkMatchesObject(object hsm.Object, wantType hsm.KeyType) error {
	if expected, ok := s.file.Public.(interface{ Equal(crypto.PublicKey) bool }); ok && !expected.Equal(object.Public) {
		return local.BadRequest("the certificate in the file does not match the wrapped key")
	}
	if object.Type != wantType {
		return local.BadRequest("the file's key is of type %s, not %s", object.Type, wantType)
	}
	return nil
}

// checkImportable checks that the source is wrapped under the current DKEK, unless underFormerDKEK is
// set, and that it is not recognisable as a version in view, even a destroyed one.
func checkImportable(view *fsm.View, source *importSource) error {
	file := source.file
	proven, ok := view.ProvenSharing()
	if !ok {
		return local.NoDKEKError(view)
	}
	if source.wasPlaintext && view.IsFormer(dkek.KCV(file.KCV)) {
		// This node wrapped the key itself, under a DKEK that a rekey has replaced.
		return &fsm.Error{
			Code:    fsm.Conflict,
			Message: "the DKEK was replaced during the import: import the key again on a node that has the new DKEK",
		}
	}
	if kcv := dkek.KCV(file.KCV); kcv != proven.KCV && !source.underFormerDKEK {
		return &fsm.Error{
			Code: fsm.Conflict,
			Message: fmt.Sprintf("the key is wrapped under a DKEK with check value %v, but the cluster's is %v: "+
				"only a device that has the other DKEK can unwrap it", kcv, proven.KCV),
		}
	}
	duplicate, ok := findVersionByFile(view, file)
	if !ok {
		return nil
	}
	return duplicateKeyError(view, duplicate)
}

// findVersionByFile returns a version that is the same key as the one in file, as far as that can be
// determined without unwrapping it. It compares public keys if the file has one, and blobs otherwise.
func findVersionByFile(view *fsm.View, file *keyfile.Key) (*fsm.Version, bool) {
	// First, detect a relabelled blob by its ciphertext hash.
	if ciphertextHash := keyblob.ShortKeyHash(file.Blob); ciphertextHash != nil {
		// ImportedWith searches an index of imported versions by any identifying value. It may also yield
		// unrelated versions, so each result is checked.
		for version := range view.ImportedWith(ciphertextHash) {
			if bytes.Equal(version.Imported.Wrapped, ciphertextHash) {
				return version, true
			}
		}
	}

	if der, err := device.MarshalPublicKey(file.Public); err == nil && der != nil {
		return view.KnownKey(der) // the version with this public key
	}
	// FindVersion uses its second argument to narrow the search, and hasSameBlob decides.
	hasSameBlob := func(v *fsm.Version) bool { return bytes.Equal(v.BlobUnder(dkek.KCV(file.KCV)), file.Blob) }
	return view.FindVersion(hasSameBlob, file.Blob)
}

// computeAndCheckImportMAC sets plan.source.importMAC for the symmetric key that was unwrapped into
// slot, and returns an error if the cluster has or had the same key. It does nothing for a key pair.
//
// A symmetric key has no public key, and the same key can be wrapped into different blobs. The state
// therefore stores a MAC made with each symmetric version, and retains it even after the version is
// destroyed. If the new key yields the same MAC for the same message, it is the same key. The device
// computes these MACs in ComputeCheckValue. They are unrelated to the check value of the DKEK.
//
// plan describes the version to be imported. A version with the same request ID comes from another attempt
// of the same import, and does not count as a duplicate.
func (k *Keys) computeAndCheckImportMAC(ctx context.Context, plan *versionPlan, slot hsm.Slot) (err error) {
	if !plan.key.Type.Symmetric() {
		return nil
	}

	// Compare with the imported versions. Their MACs (Imported.Mark) are all of the same fixed message,
	// so the device has to compute only one. ImportedWith yields candidates, which must be checked.
	plan.source.importMAC, err = k.device.ComputeCheckValue(ctx, slot, plan.key.Type, fsm.ImportCheckMessage())
	if err != nil {
		return fmt.Errorf("compare with the imported keys: %w", err)
	}
	view := k.node.View()
	for version := range view.ImportedWith(plan.source.importMAC) {
		if version.Request != plan.requestID && bytes.Equal(version.Imported.Mark, plan.source.importMAC) {
			return duplicateKeyError(view, version)
		}
	}

	// Compare with the generated versions. Each has a MAC (Material.Check) of a different message, so the
	// device has to compute one for each version. A key pair has no such MAC.
	for version := range view.GeneratedVersions() {
		if len(version.Material.Check) == 0 || version.Request == plan.requestID {
			continue
		}
		mac, err := k.device.ComputeCheckValue(ctx, slot, plan.key.Type, fsm.KeyCheckMessage(version.Request))
		if err != nil {
			return fmt.Errorf("compare with %v@%d: %w", version.Key, version.N, err)
		}
		if bytes.Equal(mac, version.Material.Check) {
			return duplicateKeyError(view, version)
		}
	}
	return nil
}

// duplicateKeyError returns the error for an attempt to import the same key as an existing version.
func duplicateKeyError(view *fsm.View, existing *fsm.Version) error {
	name := existing.Key.String()
	if key, ok := view.KeyByID(existing.Key); ok {
		name = key.Name
	}
	return &fsm.Error{
		Code: fsm.Exists,
		Message: fmt.Sprintf(
			"this key already exists as %s@%d, which is %s: a key cannot be added twice, even after it is destroyed",
			name, existing.N, existing.State),
	}
}
