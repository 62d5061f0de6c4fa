package enrol

import (
	"bytes"
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

var (
	errNotApplicable       = errors.New("the test does not apply to this key type")
	errMemoryNotReduced    = errors.New("the card's free memory is unknown or did not decrease")
	errNoAttestation       = errors.New("the card did not return a complete attestation")
	errDamagedBlobAccepted = errors.New("the device accepted a damaged wrapped key")
)

// sample is a temporary key with which a device is tested for a [Report]. It is in slot 1 of an otherwise empty device,
// and its copies are unwrapped into slot 2.
//
// A report answers yes-or-no questions about the device, such as whether it rejects a damaged blob (wrapped key). Each
// test method answers one question. It returns nil for yes, and errNotApplicable if the key is unsuitable for the test.
type sample struct {
	probe                    // the key's state, and the steps that generate, use, wrap, unwrap and remove it
	device     hsm.Device    // probe.device, with all its methods
	dkek       *keyblob.Keys // the device's throw-away DKEK, with which the host can decrypt the wrapped key
	freeBefore int           // the device's free memory in bytes before the key was generated
}

// create generates, uses and wraps the key.
func (s *sample) create(ctx context.Context) error {
	info, err := s.device.Info(ctx)
	s.freeBefore = info.FreeBytes
	if err != nil {
		return err
	}
	for _, step := range []func(context.Context) error{s.generate, s.use, s.wrap} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return nil
}

// testAttestation verifies the attestation, which is the statement that the card signed when it generated the key.
func (s *sample) testAttestation(context.Context) error {
	switch {
	case s.keyType.Symmetric():
		return errNotApplicable
	case s.attestation == nil:
		return errNoAttestation
	}
	statement, err := cvc.CheckStatement(s.attestation.Statement, s.attestation.Chain)
	if err == nil && !keytype.PublicKeysEqual(statement.Public, s.public) {
		return errKeyMismatch
	}
	return err
}

// testMemoryUse checks that generating the key reduced the free memory. FreeBytes is negative if it is unknown.
func (s *sample) testMemoryUse(ctx context.Context) error {
	info, err := s.device.Info(ctx)
	if err == nil && (info.FreeBytes < 0 || info.FreeBytes >= s.freeBefore) {
		return errMemoryNotReduced
	}
	return err
}

// tryUnwrapCopy unwraps blob into slot 2, checks that the result is the same key, and deletes it. accepted reports
// whether the device unwrapped the blob, even if a later step failed.
func (s *sample) tryUnwrapCopy(ctx context.Context, blob []byte) (accepted bool, err error) {
	second := s.probe
	second.slot, second.keyExists = 2, false // unwrap sets keyExists once the device accepts the blob
	second.blob, second.tag = blob, randomBytes()
	if err = second.unwrap(ctx); err == nil {
		err = second.use(ctx)
	}
	if !second.keyExists {
		return false, err
	}
	removeErr := second.remove(context.WithoutCancel(ctx))
	return true, errors.Join(err, removeErr)
}

// testRestoreCopy checks that the blob can be unwrapped while the original key is still in the device, as a node does
// with a new key. It then checks the original too, because the YubiHSM driver implements the copy by deleting and
// restoring the original.
func (s *sample) testRestoreCopy(ctx context.Context) error {
	if _, err := s.tryUnwrapCopy(ctx, s.blob); err != nil {
		return err
	}
	return s.use(ctx)
}

// testLongInput checks that an AES key works with the longest inputs that the device's capabilities allow.
func (s *sample) testLongInput(ctx context.Context) error {
	if s.keyType.Family() != hsm.FamilyAES {
		return errNotApplicable
	}
	limits := s.device.Capabilities()
	if _, err := s.device.CMAC(ctx, s.slot, make([]byte, limits.MaxCMAC)); err != nil {
		return err
	}
	sealed, err := s.device.Seal(ctx, s.slot, make([]byte, limits.MaxSeal), nil)
	if err != nil {
		return err
	}
	_, err = s.device.Open(ctx, s.slot, sealed, nil)
	return err
}

// testChaining unwraps an EC key whose blob is too long for one short card command. It makes the driver split the
// command into several short ones (ISO 7816 command chaining).
func (s *sample) testChaining(ctx context.Context) error {
	if s.keyType.Family() != hsm.FamilyEC || len(s.blob) <= smartcard.ShortCommand {
		return errNotApplicable
	}
	_, err := s.tryUnwrapCopy(smartcard.WithChains(ctx), s.blob)
	return err
}

// testReencodedBlob checks that the device accepts the key after the host has unwrapped it and wrapped it again, as
// if the key had moved to a software device and back.
func (s *sample) testReencodedBlob(ctx context.Context) error {
	key, err := s.dkek.Unwrap(s.blob)
	if err != nil {
		return err
	}
	defer key.Wipe()
	wrap := s.dkek.Wrap
	if keyblob.IsTokenBlob(s.blob) { // PKCS #11 tokens have their own blob format
		wrap = s.dkek.WrapForToken
	}
	blob, err := wrap(key)
	if err != nil {
		return err
	}
	_, err = s.tryUnwrapCopy(ctx, blob)
	return err
}

// testDamagedBlob checks that the device rejects a blob in which one bit is flipped.
func (s *sample) testDamagedBlob(ctx context.Context) error {
	damaged := bytes.Clone(s.blob)
	damaged[len(damaged)-1] ^= 1
	accepted, err := s.tryUnwrapCopy(ctx, damaged)
	switch {
	case accepted:
		return errDamagedBlobAccepted
	case errors.Is(err, hsm.ErrBadBlob):
		return nil
	}
	return err
}
