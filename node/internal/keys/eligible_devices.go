package keys

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A key's homes are the members whose devices could hold it: they support its type and read the
// kind of blob in which it is wrapped. Its maker chooses that kind, which never changes.

// chooseBlobKind decides how a new key is wrapped. It refuses a key that fewer devices could hold
// than its policy wants.
func (k *Keys) chooseBlobKind(view *fsm.View, m *versionPlan) error {
	var homes []dkek.NodeID
	m.blobKind, homes = device.BestBlobKind(view, m.key.Type, k.device.Capabilities().BlobKinds)
	copies := device.RequiredCopies(view, &m.key)
	if copies <= 1 || len(homes) >= copies {
		return checkEnoughReprovisioned(view, m, homes, copies)
	}
	hint := "add a node, or ask for fewer copies: " + fewerCopiesCommand(view, m, max(1, len(homes)))
	if makers := device.MembersThatCanGenerate(view, m.key.Type, copies); len(makers) > 0 {
		hint = "make it at " + strings.Join(makers, " or ") + ": nodectl --addr"
	}
	return &fsm.Error{Code: fsm.WrongState,
		Message: fmt.Sprintf("%d copies are wanted, and a key of type %s that %s makes, wrapped as %q, can live in %s: %s; %s",
			copies, m.key.Type, k.node.Name(), m.blobKind, words.Count(len(homes), "device"), device.DescribeEligibility(view, m.key.Type, m.blobKind), hint)}
}

// fewerCopiesCommand returns the command that lowers the copies of a key to this number.
func fewerCopiesCommand(view *fsm.View, m *versionPlan, copies int) string {
	switch _, exists := view.Key(m.key.Name); {
	case exists && m.key.Policy.Copies == 0:
		return fmt.Sprintf("nodectl operator policy --copies %d", copies)
	case exists:
		return fmt.Sprintf("nodectl key set %s --copies %d", m.key.Name, copies)
	case m.source == nil:
		return fmt.Sprintf("nodectl key create --copies %d", copies)
	case m.key.Policy.Copies == 0: // an adoption and the import of a backup have no such flag
		return fmt.Sprintf("nodectl operator policy --copies %d", copies)
	}
	return fmt.Sprintf("nodectl key import --copies %d", copies)
}

// suggestOtherDevices adds to an error of this node's device which members' devices could make the key.
func (k *Keys) suggestOtherDevices(m *versionPlan, err error) error {
	if m.source != nil || k.device.CheckUsable() == nil && !device.IsDeviceError(err) && !k.device.HasFormerDKEK(k.node.View()) {
		return err
	}
	view := k.node.View()
	proven, _ := view.ProvenSharing()
	var able []string
	for _, other := range local.SortedMembers(view) {
		d := other.Device
		if other.ID != k.node.ID() && d != nil && d.State == string(hsm.Ready) && proven != nil && d.KCV == proven.KCV && slices.Contains(d.Types, m.key.Type) {
			able = append(able, other.Name)
		}
	}
	if len(able) == 0 {
		return err
	}
	return fmt.Errorf("the devices of %s can make it, so make it there; that of %s cannot: %w", strings.Join(able, ", "), k.node.Name(), err)
}

// checkEnoughReprovisioned refuses a key for now if too many of its homes have the former DKEK. One is too many if the key names its
// clients or has a rule: that node could neither use the key nor pass a use on.
func checkEnoughReprovisioned(view *fsm.View, m *versionPlan, homes []dkek.NodeID, copies int) error {
	if _, replaced := view.FormerSharing(); !replaced || m.source.isUnderFormerDKEK() {
		return nil
	}
	able := len(homes)
	for _, member := range view.MembersWithFormerDKEK() {
		if !slices.Contains(homes, member.ID) {
			continue
		}
		if able--; m.source == nil && (isRestrictedToClients(&m.key) || view.Rule(m.key.Name).RequiresApproval()) {
			return fmt.Errorf("%w, and this key is used only at the node that is asked: %s needs the new one first", device.ErrRekey, member.Name)
		}
	}
	if copies > 1 && able < copies {
		return fmt.Errorf("%w: %d copies are wanted, and %s the new one", device.ErrRekey, copies, words.Count(able, "device has", "devices have"))
	}
	return nil
}

// awaitsNewDKEK reports whether a member's device has the former DKEK, under which a version is not wrapped.
func awaitsNewDKEK(view *fsm.View, id dkek.NodeID, v *fsm.Version) bool {
	if _, replaced := view.FormerSharing(); !replaced {
		return false
	}
	m, ok := view.Member(id)
	return ok && m.Device != nil && view.IsFormer(m.Device.KCV) && v.BlobUnder(m.Device.KCV) == nil
}
