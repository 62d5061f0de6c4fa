package device

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// EligibleMembers returns the members whose devices can hold such a key, in the order of their names.
func EligibleMembers(view *fsm.View, keyType hsm.KeyType, kind string) []dkek.NodeID {
	var homes []dkek.NodeID
	for _, m := range local.SortedMembers(view) {
		if m.Device.CanHold(keyType, kind) {
			homes = append(homes, m.ID)
		}
	}
	return homes
}

// CountEligibleDevices counts the devices of EligibleMembers. A device that several members have counts once.
func CountEligibleDevices(view *fsm.View, keyType hsm.KeyType, kind string) (count int) {
	for _, id := range EligibleMembers(view, keyType, kind) {
		m, _ := view.Member(id)
		if all := membersWithDevice(view, m.Device.Kind, m.Device.Serial); len(all) == 0 || all[0].ID == id {
			count++
		}
	}
	return count
}

// MemberNames returns the names of nodes, as [local.MemberName] does.
func MemberNames(view *fsm.View, nodes []dkek.NodeID) []string {
	names := make([]string, 0, len(nodes))
	for _, id := range nodes {
		names = append(names, local.MemberName(view, id))
	}
	return names
}

// BestBlobKind returns the kind of blob that gives a key the most homes, and these homes. In a tie it
// is the first kind.
func BestBlobKind(view *fsm.View, keyType hsm.KeyType, kinds []string) (best string, homes []dkek.NodeID) {
	for _, kind := range kinds {
		if found := EligibleMembers(view, keyType, kind); best == "" || len(found) > len(homes) {
			best, homes = kind, found
		}
	}
	return best, homes
}

// BlobKindForPlaintext returns the first of a device's kinds of blob that a host with the DKEK can write, or "".
func BlobKindForPlaintext(kinds []string) string {
	for _, kind := range kinds {
		if kind == hsm.BlobSmartCardHSM || kind == hsm.BlobPKCS11 {
			return kind
		}
	}
	return ""
}

// membersSupportingType names the members whose devices make keys of a type.
func membersSupportingType(view *fsm.View, keyType hsm.KeyType) []string {
	return MembersThatCanGenerate(view, keyType, 1)
}

// MembersThatCanGenerate names the members whose devices can make keys of a type that at least this number of
// devices can hold.
func MembersThatCanGenerate(view *fsm.View, keyType hsm.KeyType, copies int) []string {
	var names []string
	for _, m := range local.SortedMembers(view) {
		if m.Device == nil || !slices.Contains(m.Device.Types, keyType) {
			continue
		}
		if _, homes := BestBlobKind(view, keyType, m.Device.BlobKinds); len(homes) >= copies {
			names = append(names, m.Name)
		}
	}
	return names
}

// DescribeEligibility lists the members whose devices can hold such a key, and the other members with the
// reason why theirs cannot.
func DescribeEligibility(view *fsm.View, keyType hsm.KeyType, kind string) string {
	able, unable := "of "+strings.Join(MemberNames(view, EligibleMembers(view, keyType, kind)), ", "), []string(nil)
	for _, m := range local.SortedMembers(view) {
		switch {
		case m.Device == nil:
			unable = append(unable, m.Name+" (has reported none)")
		case !slices.Contains(m.Device.Types, keyType):
			unable = append(unable, fmt.Sprintf("%s (no %s)", m.Name, keyType))
		case !slices.Contains(m.Device.BlobKinds, kind):
			unable = append(unable, fmt.Sprintf("%s (reads %q)", m.Name, m.Device.BlobKinds))
		}
	}
	if len(unable) == 0 {
		return able
	}
	return able + ", not of " + strings.Join(unable, ", ")
}

// RequiredCopies returns how many devices should hold each version of a key.
func RequiredCopies(view *fsm.View, key *fsm.Key) int {
	if key.Policy.Copies > 0 {
		return key.Policy.Copies
	}
	if cluster, ok := view.Cluster(); ok {
		return cluster.Policy.CopiesOrDefault()
	}
	return fsm.DefaultCopies
}
