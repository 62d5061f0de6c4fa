package device

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// This file stores [RejectedPINs] on disk, and seals its HMAC key.

// rejectedPINsFile is the name of the file in the node's data directory.
const rejectedPINsFile = "pin-rejected"

// rejectedPINsRecord is the JSON content of rejectedPINsFile. If there are no attempts, the file
// does not exist.
type rejectedPINsRecord struct {
	Format int `json:"format"` // version of the file format; must be 1

	// SealedKey is the 32-byte HMAC key. It is encrypted under a key that is derived from the seal
	// secret and rejectedPINsPurpose, and is bound to this node by sealContext.
	SealedKey []byte       `json:"sealed_key"`
	Attempts  []pinAttempt `json:"marks"`
}

// rejectedPINsPurpose is the label with which the sealing key is derived from the seal secret.
const rejectedPINsPurpose = "rejected PINs"

// sealContext returns the context that binds the sealed HMAC key to this node.
func (r *RejectedPINs) sealContext() []byte {
	id := r.node.ID()
	return id[:]
}

// ensureKeyLocked generates the HMAC key if there is none. The key is written to disk with the first
// attempt. It is not derived from the seal secret, or the node would resend a rejected PIN after a reseal.
func (r *RejectedPINs) ensureKeyLocked() error {
	if r.hmacKey != nil {
		return nil
	}
	box, err := r.node.DeriveBox(rejectedPINsPurpose)
	if err != nil {
		return err
	}
	key := secret.Random(secret.KeySize)
	key.With(func(p []byte) { r.sealedKey = box.Seal(p, r.sealContext()) })
	r.hmacKey = key
	return nil
}

// saveLocked writes the file, or removes it if there are no attempts.
func (r *RejectedPINs) saveLocked() error {
	if len(r.attempts) == 0 {
		return r.node.Files().Remove(rejectedPINsFile)
	}
	record := rejectedPINsRecord{Format: 1, SealedKey: r.sealedKey, Attempts: r.attempts}
	content, err := json.MarshalIndent(record, "", "  ")
	if err != nil {
		return err
	}
	return r.node.Files().Write(rejectedPINsFile, append(content, '\n'))
}

// loadLocked reads the file, unless it has already been read.
func (r *RejectedPINs) loadLocked() error {
	if r.loaded {
		return nil
	}
	if err := r.readFileLocked(); err != nil {
		return fmt.Errorf(
			"node: the file %q cannot be read (%w): it records rejected PINs, so no PIN is sent to the device; "+
				"restore the file, or check that the configured PIN is correct and then remove the file",
			rejectedPINsFile, err)
	}
	r.loaded = true
	return nil
}

// readFileLocked sets the HMAC key and the attempts from the file. A missing file means that there are
// no attempts. On failure, it leaves r unchanged.
func (r *RejectedPINs) readFileLocked() error {
	content, err := r.node.Files().Read(rejectedPINsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	record, err := parseRejectedPINs(content)
	if err != nil {
		return err
	}
	box, err := r.node.DeriveBox(rejectedPINsPurpose)
	if err != nil {
		return err
	}
	key, err := box.Open(record.SealedKey, r.sealContext())
	if err != nil {
		return err
	}
	r.hmacKey = secret.Take(key)
	r.sealedKey = record.SealedKey
	r.attempts = record.Attempts
	return nil
}

// Reseal is called when the node's seal secret is replaced. It seals the HMAC key under the new secret,
// both on disk and in memory. If the file cannot be read, Reseal logs the error and leaves the file
// unchanged.
func (r *RejectedPINs) Reseal(resealer *local.Resealer) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.loadLocked(); err != nil {
		r.node.Logger().Error("device: cannot re-encrypt the record of rejected PINs with the new seal secret",
			"reason", err)
		return nil
	}
	// Generate the key now if there is none, so that it is sealed under the new secret below. A key that a
	// login generated later during the reseal would remain sealed under the old secret.
	if err := r.ensureKeyLocked(); err != nil {
		return err
	}
	if err := ResealRejectedPINs(resealer); err != nil {
		return err
	}
	box, err := secret.NewBox(resealer.NewSecret, rejectedPINsPurpose)
	if err != nil {
		return err
	}
	r.hmacKey.With(func(p []byte) { r.sealedKey = box.Seal(p, r.sealContext()) })
	return nil
}

// parseRejectedPINs decodes and validates the content of the file. It is strict, because a rejected
// PIN would be sent again if its record were silently lost.
func parseRejectedPINs(content []byte) (rejectedPINsRecord, error) {
	var record rejectedPINsRecord
	if err := json.Unmarshal(content, &record); err != nil {
		return rejectedPINsRecord{}, err
	}
	if record.Format != 1 {
		return rejectedPINsRecord{}, fmt.Errorf("unsupported file format %d, expected 1", record.Format)
	}
	if len(record.Attempts) == 0 {
		return rejectedPINsRecord{}, errors.New("corrupt file: no PIN attempts are recorded")
	}
	for _, attempt := range record.Attempts {
		hash, err := hex.DecodeString(attempt.Hash)
		validHash := err == nil && len(hash) == sha256.Size
		validKind := attempt.Kind == UserPINKind || attempt.Kind == SOPINKind
		if !validHash || !validKind {
			return rejectedPINsRecord{}, errors.New("corrupt file: invalid record of a PIN attempt")
		}
	}
	return record, nil
}

// ResealRejectedPINs seals the HMAC key in the file under the new seal secret. Unlike
// [RejectedPINs.Reseal], it changes only the file, so it can finish an interrupted reseal at startup.
func ResealRejectedPINs(resealer *local.Resealer) error {
	return resealer.ResealFile(rejectedPINsFile, rejectedPINsPurpose,
		func(content []byte, oldBox, newBox *secret.Box) ([]byte, error) {
			record, err := parseRejectedPINs(content)
			if err != nil {
				return nil, local.ErrNeitherSecretOpens // ResealFile logs this and skips the damaged file
			}
			sealed, err := local.ResealData(record.SealedKey, resealer.NodeID[:], oldBox, newBox)
			if sealed == nil {
				return nil, err // err is nil if the key is already sealed under the new secret
			}
			record.SealedKey = sealed
			newContent, err := json.MarshalIndent(record, "", "  ")
			return append(newContent, '\n'), err
		})
}
