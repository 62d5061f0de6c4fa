package ceremony

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
)

// During a rekey, a host rewraps every key in software: it decrypts the wrapped key (the blob) and
// encrypts it again under the new DKEK. Each hardware device is then erased, and must accept those
// rewrapped keys. A rekey cannot be undone, so this is rehearsed first in a scratch device of the same
// kind. The rehearsal is called a trial. It uses throwaway keys and DKEKs, and needs no shares.

const (
	// rewrapTrialTimeout limits one request for a trial, which covers all key types.
	rewrapTrialTimeout = 100 * time.Second

	// rewrapTrialTTL is how long a success is cached for one device and key type. A trial that timed
	// out therefore resumes with the remaining types when it is requested again.
	rewrapTrialTTL = time.Hour
)

// rewrapTrialKey is the key of the cache of successful trials, [ScratchManager.trialPassedAt].
type rewrapTrialKey struct {
	deviceName string // kind and serial number
	keyType    hsm.KeyType
}

// requestRewrapTrial has a member run a trial in its scratch device. It returns messages for the
// operators: an obstacle to the rekey if the trial or the call failed, and a warning for each key type
// that the member reports as skipped.
func (m *Manager) requestRewrapTrial(ctx context.Context, member *fsm.Member) (obstacles, warnings []string) {
	ctx, cancel := context.WithTimeout(ctx, rewrapTrialTimeout)
	defer cancel()
	response := m.queryRekeyCheck(ctx, member, rekeyCheckRequest{RunTrial: true})

	deviceName := "the scratch device of " + member.Name
	if response.Obstacle != "" {
		if ctx.Err() != nil {
			response.Obstacle += "; run the command again to resume with the remaining key types"
		}
		obstacles = []string{fmt.Sprintf("a test of rewrapping keys in %s failed: %s", deviceName, response.Obstacle)}
	}
	// Iterate over the known types, so that arbitrary text from the member cannot reach the warnings.
	for _, keyType := range hsm.KeyTypes() {
		if slices.Contains(response.UntestedTypes, keyType) {
			warnings = append(warnings,
				fmt.Sprintf("rewrapping %s keys was not tested: %s does not support that type, "+
					"so it is unknown whether such keys will load after the rekey", keyType, deviceName))
		}
	}
	return obstacles, warnings
}

// runRewrapTrial runs a trial in this node's scratch device for each of the [rewrapTrialTypes] that has
// not passed recently, and stops at the first failure. It returns the types that it skipped because the
// device does not support them.
func (s *ScratchManager) runRewrapTrial(ctx context.Context, view *fsm.View) (untested []hsm.KeyType, err error) {
	scratch, err := s.lockAndOpen(ctx)
	if err != nil {
		return nil, err
	}
	defer func() {
		closeErr := scratch.eraseAndClose(ctx)
		err = errors.Join(err, closeErr)
	}()

	for _, keyType := range rewrapTrialTypes(view, scratch.info.Kind, scratch.Capabilities()) {
		if !scratch.Capabilities().Supports(keyType) {
			untested = append(untested, keyType)
			continue
		}
		cacheKey := rewrapTrialKey{deviceName: scratch.name(), keyType: keyType}
		if time.Since(s.trialPassedAt[cacheKey]) < rewrapTrialTTL { // false if there is no entry
			continue
		}
		if err := scratch.probeRewrap(ctx, keyType); err != nil {
			return untested, err
		}
		s.trialPassedAt[cacheKey] = time.Now()
	}
	return untested, nil
}

// rewrapTrialTypes returns, in sorted order, the key types to test in a scratch device with the given
// kind and capabilities. These are the types of the live (not destroyed) keys that the members' devices
// of that kind will have to load after the rekey.
//
// If there are no such keys, it returns a single fallback type, so that the trial still tests something.
// The fallback must be supported by one of those devices, and the scratch device must be able to
// generate it. Weak legacy types, such as RSA under 2048 bits, are excluded. If no type
// qualifies, the result is empty.
func rewrapTrialTypes(view *fsm.View, deviceKind string, scratch hsm.Capabilities) []hsm.KeyType {
	var inUse, fallbacks []hsm.KeyType
	for member := range view.Members() {
		if member.Device == nil || member.Device.Kind != deviceKind {
			continue
		}
		fallbacks = append(fallbacks, member.Device.Types...)
		// Census groups the key versions into classes with the same properties.
		for class := range view.Census() {
			if class.State.Live() && member.Device.CanHold(class.Type, class.BlobKind) {
				inUse = append(inUse, class.Type)
			}
		}
	}

	fallbacks = slices.DeleteFunc(fallbacks, func(keyType hsm.KeyType) bool {
		canGenerate := scratch.Makes(keyType)
		return !canGenerate || keyType.Legacy()
	})
	if inUse == nil && len(fallbacks) > 0 {
		return []hsm.KeyType{slices.Min(fallbacks)}
	}
	slices.Sort(inUse)
	return slices.Compact(inUse)
}

// probeRewrap generates a key of the given type, rewraps it under a second DKEK, and checks that it
// still works in the device. It erases the device in the process.
func (d *scratchDevice) probeRewrap(ctx context.Context, keyType hsm.KeyType) error {
	target := d.Device
	needDKEK := []*scratchDevice{d} // the devices that must receive each throwaway DKEK
	if shouldGenerateOnHost(d.Capabilities(), keyType) {
		// A software device generates the key instead, and passes it to d in wrapped form.
		generator := d.manager.newTemporaryDevice()
		defer generator.Token.Close()
		target = hostKeygenDevice{Device: d.Device, generator: generator.Device}
		needDKEK = append(needDKEK, generator)
	}

	// ProbeRewrap calls the function once for each of its two throwaway DKEKs.
	return enrol.ProbeRewrap(ctx, target, []hsm.KeyType{keyType}, func(testDKEK *hsm.Secret) error {
		for _, scratch := range needDKEK {
			const shareCount = 1 // the whole DKEK is imported as a single share
			if err := scratch.initialiseForShares(ctx, shareCount); err != nil {
				return err
			}
			if _, err := scratch.ImportShare(ctx, testDKEK); err != nil {
				return err
			}
		}
		return nil
	})
}

// shouldGenerateOnHost reports whether the host should generate the test key for a device, because the
// device must not generate keys of that type, or might take minutes to do so.
func shouldGenerateOnHost(caps hsm.Capabilities, keyType hsm.KeyType) bool {
	if !caps.Wraps() {
		return false // the device has no blob format in which it could receive the key
	}
	isSlow := keyType.Family() == hsm.FamilyRSA && keyType.Bits() > 2048
	canGenerate := caps.Makes(keyType)
	return !canGenerate || isSlow
}

// hostKeygenDevice wraps a device so that its keys are generated by a software device on the host.
type hostKeygenDevice struct {
	hsm.Device
	generator hsm.Device // must have the same DKEK as Device
}

// Generate generates a key in d.generator, and copies it to the same slot of d.Device by wrapping and
// unwrapping it.
func (d hostKeygenDevice) Generate(
	ctx context.Context, slot hsm.Slot, keyType hsm.KeyType, attrs hsm.Attributes,
) (hsm.Object, error) {
	generated, err := d.generator.Generate(ctx, slot, keyType, attrs)
	if err != nil {
		return generated, err
	}
	blob, err := d.generator.Wrap(ctx, slot, d.Capabilities().BlobKinds[0]) // the device's default blob format
	if err != nil {
		return generated, err
	}
	attrs.Type = keyType
	attrs.Expected = generated.Public
	_, err = d.Unwrap(ctx, slot, blob, attrs)
	return generated, err
}
