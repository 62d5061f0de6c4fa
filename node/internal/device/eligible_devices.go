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

// The members of a cluster can have different kinds of device, and not every device can hold every
// key. A device is eligible for a key if it supports both the key's type and its blob kind, which
// is the format in which the key is wrapped. The functions in this file decide that from what each
// member has reported about its device in the replicated state.

// EligibleMembers returns the members whose devices are eligible for a key of the given type and blob
// kind, sorted by name.
func EligibleMembers(view *fsm.View, keyType hsm.KeyType, blobKind string) []dkek.NodeID {
	var eligible []dkek.NodeID
	for _, m := range local.SortedMembers(view) {
		if m.Device.CanHold(keyType, blobKind) { // false for a nil Device
			eligible = append(eligible, m.ID)
		}
	}
	return eligible
}

// CountEligibleDevices returns the number of devices that are eligible for a key of the given type
// and blob kind. A device that several members share, such as a partition of a network HSM, counts
// once.
func CountEligibleDevices(view *fsm.View, keyType hsm.KeyType, blobKind string) (count int) {
	for _, id := range EligibleMembers(view, keyType, blobKind) {
		m, _ := view.Member(id)
		// Count a shared device only for the first of its owners. owners is empty if the device is
		// unplugged or has no unique serial number. Such a device is assumed not to be shared.
		if owners := membersWithDevice(view, m.Device.Kind, m.Device.Serial); len(owners) == 0 || owners[0].ID == id {
			count++
		}
	}
	return count
}

// MemberNames returns the [local.MemberName] of each node.
func MemberNames(view *fsm.View, nodes []dkek.NodeID) []string {
	names := make([]string, 0, len(nodes))
	for _, id := range nodes {
		names = append(names, local.MemberName(view, id))
	}
	return names
}

// BestBlobKind returns the one of blobKinds that makes the most members eligible for a key of the
// given type, together with those members. In a tie, the earlier kind wins. If blobKinds is empty,
// so are the results.
func BestBlobKind(view *fsm.View, keyType hsm.KeyType, blobKinds []string) (best string, eligible []dkek.NodeID) {
	for _, kind := range blobKinds {
		if members := EligibleMembers(view, keyType, kind); best == "" || len(members) > len(eligible) {
			best, eligible = kind, members
		}
	}
	return best, eligible
}

// BlobKindForPlaintext returns the first of blobKinds that software can produce from a plaintext key
// and the DKEK, as is needed to import such a key. It returns "" if there is none.
func BlobKindForPlaintext(blobKinds []string) string {
	for _, kind := range blobKinds {
		if kind == hsm.BlobSmartCardHSM || kind == hsm.BlobPKCS11 {
			return kind
		}
	}
	return ""
}

// membersSupportingType returns the names of the members whose devices can hold and wrap keys of the
// given type.
func membersSupportingType(view *fsm.View, keyType hsm.KeyType) []string {
	return MembersThatCanGenerate(view, keyType, 1 /* minEligible */)
}

// MembersThatCanGenerate returns the names of the members whose devices support the given key type, and
// can wrap such a key so that at least minEligible members are eligible for it.
//
// The result can include a member whose device can hold the type but not generate it, because members'
// reports do not distinguish the two.
func MembersThatCanGenerate(view *fsm.View, keyType hsm.KeyType, minEligible int) []string {
	var names []string
	for _, m := range local.SortedMembers(view) {
		if m.Device == nil || !slices.Contains(m.Device.Types, keyType) {
			continue
		}
		if _, eligible := BestBlobKind(view, keyType, m.Device.BlobKinds); len(eligible) >= minEligible {
			names = append(names, m.Name)
		}
	}
	return names
}

// DescribeEligibility returns a phrase for an error message that lists the members whose devices
// are eligible for a key of the given type and blob kind, and explains why the others are not. For
// example:
//
//	of node-a, node-b, not of node-c (no device reported)
func DescribeEligibility(view *fsm.View, keyType hsm.KeyType, blobKind string) string {
	eligibleNames := MemberNames(view, EligibleMembers(view, keyType, blobKind))
	phrase := "of " + strings.Join(eligibleNames, ", ")

	var ineligible []string
	for _, m := range local.SortedMembers(view) {
		switch {
		case m.Device == nil:
			ineligible = append(ineligible, m.Name+" (no device reported)")
		case !slices.Contains(m.Device.Types, keyType):
			ineligible = append(ineligible, fmt.Sprintf("%s (does not support %s)", m.Name, keyType))
		case !slices.Contains(m.Device.BlobKinds, blobKind):
			ineligible = append(ineligible, fmt.Sprintf("%s (unwraps only %q)", m.Name, m.Device.BlobKinds))
		}
	}
	if len(ineligible) == 0 {
		return phrase
	}
	return phrase + ", not of " + strings.Join(ineligible, ", ")
}

// RequiredCopies returns how many devices must hold each version of a key. The key's own setting takes
// precedence over the cluster's policy.
func RequiredCopies(view *fsm.View, key *fsm.Key) int {
	if key.Policy.Copies > 0 {
		return key.Policy.Copies
	}
	if cluster, ok := view.Cluster(); ok {
		return cluster.Policy.CopiesOrDefault()
	}
	return fsm.DefaultCopies
}
