package keys

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A cluster can have several kinds of device, which differ in the key types that they support and in
// the formats of wrapped key (blob kinds) that they read. A device is eligible for a key version if it
// supports both the key's type and the version's blob kind. The node that creates a version chooses
// the blob kind, and it never changes afterwards.
//
// This file checks, before a version is created, that enough devices will be able to hold it.

// chooseBlobKind sets plan.blobKind to the kind, among those that this node's device writes, for which
// the most devices are eligible. It returns an error if several copies are required and too few devices
// are eligible, or if [checkEnoughReprovisioned] fails.
func (k *Keys) chooseBlobKind(view *fsm.View, plan *versionPlan) error {
	var eligible []dkek.NodeID
	plan.blobKind, eligible = device.BestBlobKind(view, plan.key.Type, k.device.Capabilities().BlobKinds)
	copies := device.RequiredCopies(view, &plan.key)
	// If one copy is enough, this node's device provides it.
	if copies <= 1 || len(eligible) >= copies {
		return checkEnoughReprovisioned(view, plan, eligible, copies)
	}

	err := &fsm.Error{
		Code: fsm.WrongState,
		Message: fmt.Sprintf("%d copies are required, but a key of type %s created on %s, wrapped as %q, "+
			"can be loaded by %s: %s",
			copies, plan.key.Type, k.node.Name(), plan.blobKind, words.Count(len(eligible), "device"),
			device.DescribeEligibility(view, plan.key.Type, plan.blobKind)),
	}
	if alternatives := device.MembersThatCanGenerate(view, plan.key.Type, copies); len(alternatives) > 0 {
		return cause.WrongNodeForKey.Wrap(err, strings.Join(alternatives, " or "))
	}
	return withCopiesCause(err, view, plan, max(1, len(eligible)))
}

// withCopiesCause adds a cause to err that identifies the setting which requires more than copies copies of the
// planned version. A key whose Policy.Copies is 0 follows the cluster's policy.
func withCopiesCause(err error, view *fsm.View, plan *versionPlan, copies int) error {
	_, keyExists := view.Key(plan.key.Name)
	switch {
	case keyExists && plan.key.Policy.Copies == 0:
		return cause.PolicyCopies.Wrap(err, copies)
	case keyExists:
		return cause.KeyCopies.Wrap(err, plan.key.Name, copies)
	case plan.source == nil: // the key is generated, not imported
		return cause.NewKeyCopies.Wrap(err, copies)
	case plan.key.Policy.Copies == 0:
		// This may be an adoption or an import from a backup, which have no --copies flag.
		return cause.PolicyCopies.Wrap(err, copies)
	}
	return cause.ImportCopies.Wrap(err, copies)
}

// suggestOtherDevices adds to err, the error from creating the planned version, the names of the other
// members whose devices are ready, have the current DKEK and support the key's type. It returns err
// unchanged if there are none, if the version is imported, or if this node's device is not the cause.
func (k *Keys) suggestOtherDevices(plan *versionPlan, err error) error {
	if plan.source != nil {
		return err // the version is imported
	}
	deviceIsCause := k.device.CheckUsable() != nil || device.IsDeviceError(err) || k.device.HasFormerDKEK(k.node.View())
	if !deviceIsCause {
		return err
	}

	view := k.node.View()
	proven, _ := view.ProvenSharing()
	if proven == nil {
		return err // the cluster has no DKEK
	}
	var names []string
	for _, member := range local.SortedMembers(view) {
		dev := member.Device
		if member.ID == k.node.ID() || dev == nil {
			continue
		}
		if dev.State == string(hsm.Ready) && dev.KCV == proven.KCV && slices.Contains(dev.Types, plan.key.Type) {
			names = append(names, member.Name)
		}
	}
	if len(names) == 0 {
		return err
	}
	return fmt.Errorf("create the key on another node (%s), because the device of %s cannot generate it: %w",
		strings.Join(names, ", "), k.node.Name(), err)
}

// checkEnoughReprovisioned returns a [device.ErrRekey] if a rekey is in progress, and too few of the
// eligible devices have been provisioned with the new DKEK. A device that still has the former DKEK
// cannot load a version that is wrapped under the new one. An import under the former DKEK is exempt.
//
// Normally it is enough if as many devices have the new DKEK as copies are required. A node whose
// device cannot load the version forwards its operations to another node.
//
// That does not work for a key that is restricted to specific clients or has an approval rule, because
// other nodes refuse such forwarded operations. A new version of such a key is therefore generated only
// once all eligible devices have the new DKEK.
func checkEnoughReprovisioned(view *fsm.View, plan *versionPlan, eligible []dkek.NodeID, copies int) error {
	// The state has a sharing of the former DKEK only during a rekey. plan.source is nil for a
	// generated key, for which isUnderFormerDKEK returns false.
	if _, rekeying := view.FormerSharing(); !rekeying || plan.source.isUnderFormerDKEK() {
		return nil
	}

	reprovisioned := len(eligible)
	for _, member := range view.MembersWithFormerDKEK() {
		if !slices.Contains(eligible, member.ID) {
			continue
		}
		reprovisioned--
		unforwardable := isRestrictedToClients(&plan.key) || view.Rule(plan.key.Name).RequiresApproval()
		if plan.source == nil && unforwardable {
			return fmt.Errorf("%w, and operations with this key cannot be forwarded, so %s needs the new DKEK first",
				device.ErrRekey, member.Name)
		}
	}
	if copies > 1 && reprovisioned < copies {
		return fmt.Errorf("%w: %d copies are required, but %s the new DKEK",
			device.ErrRekey, copies, words.Count(reprovisioned, "device has", "devices have"))
	}
	return nil
}
