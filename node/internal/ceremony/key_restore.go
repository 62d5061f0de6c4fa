package ceremony

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// A keyTest restores keys in a scratch device that gave the right check value. It returns the
// result in words.
type keyTest func(ctx context.Context, s *scratchDevice, view *fsm.View) (string, error)

// restoreAnyKey restores one key, to prove that the device has the DKEK. The check value is not proof
// enough: it has only 64 bits, and a person who typed shares in may know the DKEK, and search
// for another one with the same value. A key that cannot be restored decides nothing, since one
// member can make up keys. If this node's own device has the DKEK, keys that it refuses decide
// nothing either. If there is no key, there is nothing to try.
func restoreAnyKey(ctx context.Context, s *scratchDevice, view *fsm.View) (string, error) {
	versions, err := s.testableVersions(view)
	if err != nil || len(versions) == 0 {
		return "", err
	}
	versions, known := s.manager.ownDevice.FilterHoldable(ctx, view, s.kcv, versions)
	for version := range device.LookupVersions(view, versions) {
		if known {
			if err = s.manager.ownDevice.LoadAndProve(ctx, view, version); device.IsKeyRejected(err) {
				continue
			}
			if err != nil {
				return "", fmt.Errorf("node: the device of %s failed when it had to show which keys are good: %w", s.manager.node.Name(), err)
			}
		}
		if err = s.restoreVersion(ctx, view, version); err == nil {
			return "", nil
		}
		if !device.IsKeyRejected(err) {
			return "", s.deviceFaultError(err)
		}
	}
	return "", noKeyRestoredError(err)
}

func noKeyRestoredError(err error) error {
	return &approval.AbortError{Detail: fmt.Sprintf("no key comes back under these shares, though their check value is right: nothing has changed: %v", err)}
}

// deviceFaultError is a failure that says nothing about the shares, so the device is tried again.
func (s *scratchDevice) deviceFaultError(err error) error {
	return fmt.Errorf("node: scratch device %s failed while a key was restored in it: %w", s.name(), err)
}

// sampleKeyTest returns a trial of count keys, drawn at random. It names the keys that are not
// restored. If all must be, such a key ends the ceremony as failed.
func sampleKeyTest(count int, all bool) keyTest { return sampleKeyTestExcept(count, all, nil) }

// sampleKeyTestExcept is sampled with a function, or nil, that says which refusals of a key are no failure.
func sampleKeyTestExcept(count int, all bool, excused func(*scratchDevice, *fsm.View, *fsm.Version, error) bool) keyTest {
	return func(ctx context.Context, s *scratchDevice, view *fsm.View) (string, error) {
		versions, err := s.testableVersions(view)
		if err != nil {
			return "", err
		}
		versions = versions[:min(count, len(versions))]
		var missing []string
		var first error
		tried := len(versions)
		for version := range device.LookupVersions(view, versions) {
			err := s.restoreVersion(ctx, view, version)
			if err != nil && excused != nil && excused(s, view, version, err) {
				tried--
				continue
			}
			if err != nil && !device.IsKeyRejected(err) {
				return "", s.deviceFaultError(err)
			}
			if err != nil {
				key, _ := view.KeyByID(version.Key)
				missing = append(missing, fmt.Sprintf("%s@%d", key.Name, version.N))
				first = cmp.Or(first, err)
			}
		}
		text := fmt.Sprintf("%d of %d sampled keys proven", tried-len(missing), tried)
		_, unable := device.CountLiveVersions(view, s.Capabilities(), s.kcv)
		if elsewhere := countNotWrappedUnder(view, s.kcv); elsewhere > 0 {
			unable -= elsewhere
			text += fmt.Sprintf(", %d versions are not wrapped under this DKEK yet", elsewhere)
		}
		if unable > 0 {
			text += fmt.Sprintf(", %d versions are of types, or wrapped in ways, that this device does not do", unable)
		}
		if len(missing) > 0 {
			text += fmt.Sprintf("; what does not come back: %s: %v", strings.Join(missing, ", "), first)
		}
		switch {
		case all && len(missing) > 0 && len(missing) == tried:
			return "", noKeyRestoredError(first)
		case all && len(missing) > 0:
			return "", &approval.AbortError{Detail: text}
		}
		return text, nil
	}
}

// testableVersions returns the versions that this device can hold. It fails if there are versions and the
// device can hold none of them: nothing would then show whether it has the DKEK.
func (s *scratchDevice) testableVersions(view *fsm.View) ([]fsm.VersionRef, error) {
	versions, unable := device.ShuffledLoadableVersions(view, s.Capabilities(), s.kcv), device.UnsupportedKeyTypes(view, s.Capabilities(), s.kcv)
	if len(versions) == 0 && len(unable) > 0 {
		return nil, &approval.AbortError{Detail: fmt.Sprintf("the scratch device of %s, %s, "+
			"can hold none of the keys that there are (%s), so nothing shows that these shares are the DKEK: "+
			"configure one there that can hold one of these (scratch), and open this again after a restart of that node; "+
			"docs/reference/devices.md says which devices can", s.manager.node.Name(), s.name(), strings.Join(unable, ", "))}
	}
	return versions, nil
}

func (s *scratchDevice) restoreVersion(ctx context.Context, view *fsm.View, version *fsm.Version) error {
	key, ok := view.KeyByID(version.Key)
	if !ok {
		return fmt.Errorf("node: version %d of key %v has no key", version.N, version.Key)
	}
	public, err := device.ParsePublicKey(version.Material.Public)
	if err != nil {
		return err
	}
	return s.manager.ownDevice.ProveInScratch(ctx, s.Token, s.kcv, key, version, public)
}

// countNotWrappedUnder counts the live versions that have no blob under a DKEK.
func countNotWrappedUnder(view *fsm.View, kcv dkek.KCV) (count int) {
	for class, n := range view.Census() {
		if class.State.Live() && !class.Under(kcv) {
			count += n
		}
	}
	return count
}
