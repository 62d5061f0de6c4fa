package ceremony

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/device"
)

// This file proves new shares at a node that has a hardware device and the setting "scratch: memory". The node
// combines the shares in locked memory and compares the check value. It decrypts keys there only in a rekey: before it
// erases its device, and before it erases its share of the former DKEK. A drill of the current shares is refused.

// describeDeviceNeeded explains why the named node, which checks shares in memory, cannot run a test.
func describeDeviceNeeded(nodeName, test string) string {
	return fmt.Sprintf("%s must unwrap keys, which needs a scratch device, but %s has scratch: memory: "+
		"plug in a spare there, run nodectl device enroll --blank=scratch --config FILE, and restart the node "+
		"(docs/tasks/smartcard-hsm.md#the-scratch-device)", test, nodeName)
}

// provesInMemory reports whether this node is configured to check shares in memory, and req, which the operators have
// approved, states that it does.
func (r *runner) provesInMemory(req *fsm.CeremonyRequest) bool {
	entry, err := req.Recipient(r.node.ID())
	return err == nil && r.manager.scratch.inMemory && entry.DeviceKind == hostDeviceInfo.Kind
}

// proveInMemory gathers the given quorum of a new sharing, checks it in memory, and commits a report. For a drill
// of the current sharing, it returns an [approval.AbortError] before any share is requested.
func (r *runner) proveInMemory(
	ctx context.Context, view *fsm.View, verified *approval.VerifiedCeremony, sharingRow *fsm.SharingRow,
	quorum []dkek.NodeID,
) error {
	dealt := verified
	if verified.Request.Kind == fsm.CeremonyDrill {
		if sharingRow.Status != fsm.SharingStaged {
			return &approval.AbortError{Detail: describeDeviceNeeded(r.node.Name(), "a drill")}
		}
		var err error
		if dealt, err = r.manager.pinnedOperators.VerifyPastApproval(view, sharingRow.Ceremony); err != nil {
			return err
		}
		if dealt.Request.Plan == nil || dealt.Request.Plan.Hash() != sharingRow.Plan.Hash() {
			return &approval.AbortError{Detail: "its sharing is not the one that was approved"}
		}
	}
	retirementTests, err := r.retirementKeyTests(view, sharingRow)
	if err != nil {
		return err
	}

	quorum, err = r.gatherShares(ctx, view, verified, new(sharingRow.Sharing()), quorum)
	if err != nil {
		return err
	}
	if err := r.node.Failpoint(ctx, "gathered"); err != nil {
		return err
	}
	var keys *keyblob.Keys
	deriveKeys := func(combined *dkek.Secret) (err error) {
		keys, err = keyblob.NewKeys(combined)
		return err
	}
	if err := feedQuorum(r.gathered, quorum, true /* combine */, dkek.KCV{} /* unchecked */, deriveKeys); err != nil {
		return err
	}
	kcv := dkek.KCV(keys.KCV())
	err = r.checkKCV(sharingRow, kcv)
	if err == nil && len(dealt.Request.Files) > 0 {
		err = r.manager.scratch.authenticateAnyKey(ctx, r.node.View(), keys)
	}
	keys.Wipe()
	if err != nil {
		return err
	}
	for _, test := range retirementTests {
		if err := r.testKeysInMemory(ctx, quorum, kcv, test); err != nil {
			return err
		}
	}
	return r.commitReport(ctx, sharingRow, quorum, kcv, hostDeviceInfo, true /* isScratch */)
}

// testKeysBeforeErase restores every key in memory under the new DKEK, if request is about to erase the former DKEK
// from the device of a node with "scratch: memory". Such a rekey was not rehearsed in a spare, and the device may be
// the only one that has the former DKEK.
func (r *runner) testKeysBeforeErase(ctx context.Context, request *fsm.CeremonyRequest, quorum []dkek.NodeID) error {
	former, rekeying := r.node.View().FormerSharing()
	if !r.manager.scratch.inMemory || !rekeying || r.ownDevice.keysTested {
		return nil
	}
	if !r.ownDeviceHasFormerDKEK(ctx, former.KCV) {
		return nil
	}
	err := r.testKeysInMemory(ctx, quorum, request.Source.KCV, testRewrappedKeys)
	r.ownDevice.keysTested = err == nil
	return err
}

// testKeysInMemory combines the gathered quorum, which must yield kcv, and runs test in a temporary software device.
func (r *runner) testKeysInMemory(ctx context.Context, quorum []dkek.NodeID, kcv dkek.KCV, test keyTest) error {
	r.setActivity("testing the keys in memory")
	return withCombinedDKEK(r.gathered, quorum, kcv, func(combined *dkek.Secret) error {
		return r.manager.scratch.runInTemporaryDevice(ctx, combined, test)
	})
}

// authenticateAnyKey gives the same evidence as [restoreAnyKey] that keys derive from the real DKEK, but verifies the
// MAC of a wrapped key instead of unwrapping it. Only the format of a card has such a MAC.
func (s *ScratchManager) authenticateAnyKey(ctx context.Context, view *fsm.View, keys *keyblob.Keys) error {
	deviceNeeded := describeDeviceNeeded(s.node.Name(), "a test of shares that come from files")
	kcv, capabilities := dkek.KCV(keys.KCV()), s.ownDevice.Capabilities()
	versions := device.ShuffledLoadableVersions(view, capabilities, kcv)
	if len(versions) == 0 && len(device.UnsupportedKeyTypes(view, capabilities, kcv)) > 0 {
		return &approval.AbortError{Detail: deviceNeeded}
	}
	return s.testUntilOnePasses(ctx, view, kcv, versions, func(version *fsm.Version) error {
		err := keys.Authenticate(version.BlobUnder(kcv))
		switch {
		case err == nil:
			return nil
		case errors.Is(err, keyblob.ErrUnsupported):
			return fmt.Errorf("%w: %s", hsm.ErrUnsupported, deviceNeeded)
		}
		return fmt.Errorf("%w: %w", hsm.ErrBadBlob, err)
	})
}
