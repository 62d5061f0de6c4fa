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

// To prove a sharing, a node loads a threshold of its shares into a scratch device and compares the
// resulting check value (KCV) with the expected one. Some ceremonies need more evidence than that:
// they also restore keys, which means that they unwrap the cluster's wrapped keys in the scratch
// device and use them. This file contains those tests.
//
// The tests distinguish two kinds of failure. If the device rejects a key ([device.IsKeyRejected]), a
// retry would not help, and a test may make the ceremony fail with an [approval.AbortError]. If the
// device itself malfunctions, the test returns an ordinary error, and the step is retried a few times.
//
// Only live key versions are tested. A version is live until its destruction begins, even if it is
// disabled.

// A keyTest restores keys in a scratch device that has reported the expected check value. It returns
// a summary for the operators, which may be empty.
type keyTest func(ctx context.Context, d *scratchDevice, view *fsm.View) (string, error)

// restoreAnyKey is a [keyTest] that passes as soon as one key is restored, as evidence that the
// device has the right DKEK. It also passes if no live key version is wrapped under that DKEK.
//
// The test is needed if the shares may have been dealt from share files, the parts of a DKEK that people
// store outside the cluster. Whoever enters those files may know the DKEK. The check value has only 64
// bits, so that person could search for a different DKEK with the same check value, and enter that DKEK
// instead.
//
// A key that cannot be restored proves nothing, because a single malicious member can commit bogus
// keys. The test therefore continues with the next key, and aborts the ceremony only if none is restored.
func restoreAnyKey(ctx context.Context, d *scratchDevice, view *fsm.View) (string, error) {
	versions, err := d.testableVersions(view)
	if err != nil {
		return "", err
	}
	return "", d.manager.testUntilOnePasses(ctx, view, d.kcv, versions, func(version *fsm.Version) error {
		err := d.restoreVersion(ctx, view, version)
		if err != nil && !device.IsKeyRejected(err) {
			return d.deviceFaultError(err)
		}
		return err
	})
}

// testUntilOnePasses calls test, which checks a version against the DKEK under test, until it passes or fails for a
// reason other than the rejection of that key. It returns nil if there are no versions.
func (s *ScratchManager) testUntilOnePasses(
	ctx context.Context, view *fsm.View, kcv dkek.KCV, versions []fsm.VersionRef, test func(*fsm.Version) error,
) error {
	if len(versions) == 0 {
		return nil
	}

	// An attacker who has entered a different DKEK could also commit a bogus key that is wrapped under
	// it, and the scratch device would restore that key. A device with the real DKEK would reject it. So
	// if possible, each version is first loaded into the node's own device, and is skipped if that device
	// rejects it.
	//
	// That requires the node's own device to have a DKEK with this check value, and to support some of the
	// versions. If so, FilterHoldable returns only the supported versions, and true.
	versions, canCrossCheck := s.ownDevice.FilterHoldable(ctx, view, kcv, versions)
	var lastRejection error
	for version := range device.LookupVersions(view, versions) {
		if canCrossCheck {
			err := s.ownDevice.LoadAndProve(ctx, view, version)
			if device.IsKeyRejected(err) {
				lastRejection = err
				continue
			}
			if err != nil {
				return fmt.Errorf("node: the device of %s failed while checking which keys can be restored: %w",
					s.node.Name(), err)
			}
		}
		err := test(version)
		if !device.IsKeyRejected(err) {
			return err
		}
		lastRejection = err
	}
	return noKeyRestoredError(lastRejection)
}

// noKeyRestoredError returns the error that makes a ceremony fail because all tested keys were
// rejected. err is one of the rejections.
func noKeyRestoredError(err error) error {
	return &approval.AbortError{Detail: fmt.Sprintf(
		"no key could be restored with these shares, though their check value is right: nothing has changed: %v", err)}
}

// deviceFaultError wraps an error other than the rejection of a key, typically a fault of the device.
// The result does not make the ceremony fail, so the step is retried.
func (d *scratchDevice) deviceFaultError(err error) error {
	return &ScratchError{fmt.Errorf("node: scratch device %s failed while restoring a key: %w", d.name(), err)}
}

// sampleKeyTest returns a [keyTest] that restores up to sampleSize key versions, chosen at random.
// Its summary lists those that the device rejected. If mustRestoreAll is true, any rejection makes
// the ceremony fail.
func sampleKeyTest(sampleSize int, mustRestoreAll bool) keyTest {
	return sampleKeyTestExcept(sampleSize, mustRestoreAll, nil /* isExcused */)
}

// sampleKeyTestExcept is like [sampleKeyTest], but drops a version from the sample if it cannot be
// restored and isExcused returns true for the error. A rekey uses this to skip the versions that are
// meant for another kind of device. isExcused may be nil.
func sampleKeyTestExcept(
	sampleSize int, mustRestoreAll bool, isExcused func(*scratchDevice, *fsm.View, *fsm.Version, error) bool,
) keyTest {
	return func(ctx context.Context, d *scratchDevice, view *fsm.View) (string, error) {
		versions, err := d.testableVersions(view)
		if err != nil {
			return "", err
		}
		versions = versions[:min(sampleSize, len(versions))]

		var rejected []string
		var firstErr error
		tested := len(versions)
		for version := range device.LookupVersions(view, versions) {
			err := d.restoreVersion(ctx, view, version)
			if err == nil {
				continue
			}
			if isExcused != nil && isExcused(d, view, version, err) {
				tested--
				continue
			}
			if !device.IsKeyRejected(err) {
				return "", d.deviceFaultError(err)
			}
			key, _ := view.KeyByID(version.Key)
			rejected = append(rejected, fmt.Sprintf("%s@%d", key.Name, version.N))
			firstErr = cmp.Or(firstErr, err)
		}

		summary := fmt.Sprintf("%d of %d sampled keys proven", tested-len(rejected), tested)
		summary += d.describeUntestableVersions(view)
		if len(rejected) == 0 {
			return summary, nil
		}
		summary += fmt.Sprintf("; what does not come back: %s: %v", strings.Join(rejected, ", "), firstErr)
		if !mustRestoreAll {
			return summary, nil
		}
		if len(rejected) == tested {
			return "", noKeyRestoredError(firstErr)
		}
		return "", &approval.AbortError{Detail: summary}
	}
}

// describeUntestableVersions returns a suffix for a test's summary that counts the live key versions
// which the device cannot load. It is empty if there are none.
func (d *scratchDevice) describeUntestableVersions(view *fsm.View) (suffix string) {
	_, unloadable := device.CountLiveVersions(view, d.Capabilities(), d.kcv)
	underOtherDKEK := countNotWrappedUnder(view, d.kcv)
	if underOtherDKEK > 0 {
		suffix += fmt.Sprintf(", %d versions are not wrapped under this DKEK yet", underOtherDKEK)
	}
	// unloadable includes the versions under another DKEK. The rest are those that the device does not
	// support.
	if unsupported := unloadable - underOtherDKEK; unsupported > 0 {
		suffix += fmt.Sprintf(
			", %d versions are of types, or wrapped in ways, that this device does not do", unsupported)
	}
	return suffix
}

// testableVersions returns, in random order, the live key versions that are wrapped under the
// device's DKEK and that the device supports. If there are versions under that DKEK but the device
// supports none, it returns an [approval.AbortError], because no test could then confirm the DKEK.
func (d *scratchDevice) testableVersions(view *fsm.View) ([]fsm.VersionRef, error) {
	versions := device.ShuffledLoadableVersions(view, d.Capabilities(), d.kcv)
	unsupportedTypes := device.UnsupportedKeyTypes(view, d.Capabilities(), d.kcv)
	if len(versions) == 0 && len(unsupportedTypes) > 0 {
		return nil, &approval.AbortError{Detail: fmt.Sprintf("the scratch device of %s, %s, "+
			"can hold none of the keys that there are (%s), so nothing shows that these shares are the DKEK: "+
			"configure one there that can hold one of these (scratch), "+
			"and open this again after a restart of that node; docs/reference/devices.md says which devices can",
			d.manager.node.Name(), d.name(), strings.Join(unsupportedTypes, ", "))}
	}
	return versions, nil
}

// restoreVersion unwraps a key version in the scratch device, checks that it works, and deletes it
// from the device again.
func (d *scratchDevice) restoreVersion(ctx context.Context, view *fsm.View, version *fsm.Version) error {
	key, ok := view.KeyByID(version.Key)
	if !ok {
		return fmt.Errorf("node: internal error: version %d belongs to unknown key %v", version.N, version.Key)
	}
	public, err := device.ParsePublicKey(version.Material.Public)
	if err != nil {
		return err
	}
	// d.Token is the scratch device, into which the key is loaded. The call goes through ownDevice only
	// because ownDevice records which PINs have been rejected.
	return d.manager.ownDevice.ProveInScratch(ctx, d.Token, d.kcv, key, version, public)
}

// countNotWrappedUnder returns the number of live key versions that have no blob under the DKEK with
// the given check value.
func countNotWrappedUnder(view *fsm.View, kcv dkek.KCV) (count int) {
	// Census groups the versions into classes with the same properties, and yields the size of each.
	for class, n := range view.Census() {
		if class.State.Live() && !class.Under(kcv) {
			count += n
		}
	}
	return count
}
